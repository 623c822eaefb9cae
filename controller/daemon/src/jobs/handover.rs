//! The old home's side of a handover. [`mosix_api::stored::ledger`] has the protocol.

use std::collections::BTreeMap;
use std::path::PathBuf;

use anyhow::{Context, Result, bail, ensure};
use mosix_api::control::NodeRow;
use mosix_api::stored::layout::Layout;
use mosix_api::stored::ledger::{State, Verdict};
use mosix_keeper::store::{Folder, HISTORY};
use mosix_wire::tls::Stream;

use super::disk::Job;
use super::peers::{self, Message, Offer};
use super::{Jobs, blocking, directories, resumption, upkeep};
use crate::peer_stream::{ListedFile, list_files, say, send_files};

/// Nodes that are asked.
const MAX_CANDIDATES: usize = 16;
/// Refusals in an error.
const MAX_REASONS: usize = 3;

/// The least loaded node that accepts the job. One on which its PIDs are free comes first, because it can move from there.
pub(super) async fn choose(jobs: &Jobs, wanted: Option<&str>, layout: &Layout, take: &[PathBuf]) -> Result<String> {
    let (own, mut nodes) = (jobs.node.config.name.as_str(), jobs.scheduler.members());
    ensure!(wanted != Some(own), "{own} is the job's home already");
    let cost = |node: &NodeRow| (node.load + 1.0) / (f64::from(node.cpus) * node.speed);
    nodes.retain(|node| node.name != own && node.state != "silent");
    nodes.sort_by(|one, other| cost(one).total_cmp(&cost(other)));
    let names = wanted.map_or_else(|| nodes.iter().take(MAX_CANDIDATES).map(|node| node.name.as_str()).collect(), |name| vec![name]);
    ensure!(!names.is_empty(), "no other node is up");
    let mut second_best = None;
    let mut reasons = BTreeMap::<String, Vec<&str>>::new();
    for name in names {
        if let Err(why) = jobs.node.identity.members().permit(own, name, layout.uid) {
            reasons.entry(why.to_string()).or_default().push(name);
            continue;
        }
        let originals = directories::originals_on(jobs, name, take).await?;
        let question = Message::Check { layout: layout.clone().into(), take: take.to_vec(), originals };
        match peers::ask(&jobs.node, name, &question).await {
            Ok(true) => return Ok(name.to_owned()),
            Ok(false) => second_best = second_best.or(Some(name.to_owned())),
            Err(error) => reasons.entry(error.to_string()).or_default().push(name),
        }
    }
    let reasons: Vec<_> =
        reasons.iter().take(MAX_REASONS).map(|(why, nodes)| format!("{} cannot take the job: {why}", nodes.join(", "))).collect();
    second_best.with_context(|| reasons.join("; "))
}

fn files_of(folder: Folder) -> Result<Vec<ListedFile>> {
    let images = list_files(&folder.images())?.into_iter().map(|(name, size)| (format!("images/{name}"), size));
    let mut files: Vec<ListedFile> = images.collect();
    for name in HISTORY.into_iter().filter(|name| folder.0.join(name).exists()) {
        files.push((name.to_owned(), folder.0.join(name).metadata()?.len()));
    }
    Ok(files)
}

/// Returns when the target has restored the job, and holds it.
pub(super) async fn offer(jobs: &Jobs, job: &Job, target: &str) -> Result<Stream> {
    let offering = async {
        let destination = target.to_owned();
        blocking(job, move |job| directories::send(&job, &destination)).await?;
        let files = blocking(&job.folder, files_of).await?;
        let offer = Offer { record: job.record.clone(), files: files.clone() };
        let mut stream = peers::open(&jobs.node, target, &Message::Offer(offer.into())).await?;
        peers::answer::<()>(&mut stream, target).await?;
        send_files(&mut stream, &job.folder.0, &files).await?;
        peers::answer::<()>(&mut stream, target).await.map(|()| stream)
    };
    offering.await.with_context(|| format!("{target} has not taken the job, which stays here"))
}

/// Sends the commit.
pub(super) async fn complete(jobs: &Jobs, job: &mut Job, target: &str, mut stream: Stream) -> Result<()> {
    let started = async move {
        say(&mut stream, &true).await?;
        peers::answer::<()>(&mut stream, target).await
    };
    let Err(error) = started.await else { return resolve(jobs, job, Verdict::Taken).await };
    let name = job.record.name.clone();
    let _ = ask_verdict(jobs, job, target).await;
    match job.state() {
        State::Left(_) if peers::is_transient(&error) => Ok(()),
        State::Left(_) => bail!("{target} has job {name}, but could not start it: {error:#}"),
        State::Parked => {
            if job.record.resumes_after == Some(upkeep::at_once()) {
                resumption::resume(jobs, job, false).await?;
            }
            bail!("{target} has not taken job {name}, which stays here: {error:#}")
        }
        _ => bail!(
            "{target} has not confirmed job {name}. It is safe on disk here, and resumes if {target} reports that it has not started it"
        ),
    }
}

pub(super) async fn ask_verdict(jobs: &Jobs, job: &mut Job, target: &str) -> Result<()> {
    let verdict =
        peers::ask(&jobs.node, target, &Message::Verdict { job: job.record.name.clone(), epoch: job.record.ledger.epoch }).await?;
    ensure!(verdict != Verdict::Unknown, "{target} does not know what has become of the job");
    resolve(jobs, job, verdict).await
}

async fn resolve(jobs: &Jobs, job: &mut Job, verdict: Verdict) -> Result<()> {
    if verdict == Verdict::Taken {
        directories::mark_sent(job).await;
    }
    job.enter(job.record.ledger.resolve(verdict)).await?;
    if let State::Left(node) = job.state() {
        jobs.note(&job.record, &format!("was handed over to {node}"));
    }
    Ok(())
}
