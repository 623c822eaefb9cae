//! The control socket: what `mosixctl` asks, answered from the node's state.
//!
//! Peers are known by their credentials: root may do all. Another user sees all nodes and processes, but moves only their own, and
//! learns paths and errors only of those.

mod at_home;
mod doctor;
pub(crate) mod homes;
mod jobs;
mod procedures;
mod quota;
mod report;
mod troubles;

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};
pub(crate) use jobs::answer_peer;
use mosix_api::control::{MAX_LINE_BYTES, Reply, Request, Stance};
use mosix_api::events::{Reader, What};
use mosix_api::procedure::Return;
use mosix_api::rules::{RuleKind, RuleOrder};
use mosix_policy::Balancing;
use mosix_protocol::local::{Cause, MoveError};
use mosix_scheduler::birth::birthplace;
use mosix_scheduler::{Migrator as _, Recorder as _, capacity, explain, moves, writes};
use mosix_sys::job_namespace::JobNamespace;
pub(crate) use report::{stats, view};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::unix::UCred;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::mpsc;

use self::quota::{Quota, Quotas};
use crate::daemon::Daemon;
use crate::recorder::Found;
use crate::{checkpoints, membership, renewal, rules};

/// A client that says nothing, or does not read.
const PATIENCE: Duration = Duration::from_secs(10);

/// A child that a killed daemon was just starting has its sockets for a moment.
const CLOSING: Duration = Duration::from_secs(1);
const LOOK: Duration = Duration::from_millis(20);

/// A request fails because of the state or the owner of its process.
#[derive(Debug)]
struct ProcessError(String);

impl std::fmt::Display for ProcessError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

fn is_answered(path: &Path) -> bool {
    let begun = Instant::now();
    while std::os::unix::net::UnixStream::connect(path).is_ok() {
        if begun.elapsed() > CLOSING {
            return true;
        }
        std::thread::sleep(LOOK);
    }
    false
}

/// Makes the socket; an old one that nobody listens on is removed.
pub(crate) fn bind(path: &Path) -> Result<UnixListener> {
    if let Some(dir) = path.parent() {
        mosix_sys::modes::create_public_dirs(dir).with_context(|| format!("cannot create {}", dir.display()))?;
    }
    if path.exists() {
        if is_answered(path) {
            bail!("another mosixd answers at {}: stop it first", path.display());
        }
        std::fs::remove_file(path).with_context(|| format!("cannot remove the old socket {}", path.display()))?;
    }
    let listener = UnixListener::bind(path).with_context(|| format!("cannot create the control socket {}", path.display()))?;
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o666))?;
    Ok(listener)
}

/// Serves clients until the daemon ends.
pub(crate) async fn serve(daemon: Rc<Daemon>, listener: UnixListener) {
    let mut quotas = Quotas::default();
    loop {
        let stream = mosix_protocol::streams::accept(&listener).await;
        let Ok(peer) = stream.peer_cred() else { continue };
        let Some(quota) = quotas.connect(peer.uid()) else { continue };
        let daemon = daemon.clone();
        tokio::task::spawn_local(async move {
            if let Err(error) = client(&daemon, stream, peer, &quota).await {
                tracing::debug!("control: {error:#}");
            }
        });
    }
}

async fn client(daemon: &Rc<Daemon>, mut stream: UnixStream, client: UCred, quota: &Quota) -> Result<()> {
    let permit = quota.requests.acquire().await?;
    let (reader, mut writer) = stream.split();
    let mut line = Vec::new();
    let mut reader = BufReader::new(reader.take(MAX_LINE_BYTES as u64));
    tokio::time::timeout(PATIENCE, reader.read_until(b'\n', &mut line)).await.context("the client sent no request")??;
    if let Ok(invocation) = serde_json::from_slice(&line) {
        // Procedures have the same bound as calls about jobs.
        drop(permit);
        return match jobs::invoke(daemon, client, quota, invocation).await {
            Ok(output) => write(&mut writer, &Return::from(output)).await,
            Err(error) => write(&mut writer, &jobs::failure(error)).await,
        };
    }
    let request = serde_json::from_slice::<Request>(&line);
    if matches!(request, Ok(Request::Renew)) && client.uid() == 0 {
        return renewal::renew(daemon, Some(stream)).await;
    }
    let reply = match request {
        Ok(Request::Jobs { node, call }) => {
            // These wait for output, and have a bound of their own.
            drop(permit);
            Ok(jobs::answer_client(daemon, client, quota, node, call).await)
        }
        Ok(request) => answer(daemon, client, request, &mut writer).await,
        Err(error) => Err(anyhow!("not understood: {error}; are mosixctl and mosixd of the same version?")),
    };
    let reply = reply.unwrap_or_else(|error| Reply::Error {
        message: format!("{error:#}"),
        refused: false,
        passing: Some(false),
        about_process: Some(error.is::<ProcessError>()),
    });
    write(&mut writer, &reply).await
}

async fn write(writer: &mut (impl AsyncWriteExt + Unpin), reply: &impl serde::Serialize) -> Result<()> {
    let mut line = serde_json::to_vec(reply)?;
    line.push(b'\n');
    Ok(tokio::time::timeout(PATIENCE, writer.write_all(&line)).await.context("the client does not read")??)
}

async fn answer(daemon: &Rc<Daemon>, client: UCred, request: Request, writer: &mut (impl AsyncWriteExt + Unpin)) -> Result<Reply> {
    let uid = client.uid();
    match request {
        Request::Status => Ok(Reply::Status(report::status_with_jobs(daemon).await)),
        Request::Ps { all } => Ok(Reply::Ps { processes: report::processes(daemon, all) }),
        Request::Guests => Ok(Reply::Guests { guests: report::guests_with_jobs(daemon).await? }),
        Request::Explain { pid, cases } => explain(daemon, uid, pid, cases).await,
        Request::Stats => Ok(Reply::Stats(report::stats(daemon))),
        Request::Events(query) => {
            let Found { events, has_more, last } = daemon.recorder.find(query, Reader::User(uid)).await;
            Ok(Reply::Events { events, has_more, last })
        }
        Request::Doctor => Ok(Reply::Diagnosis { checks: doctor::examine(daemon).await? }),
        Request::Pairs { node: other } => Ok(Reply::Diagnosis { checks: doctor::examine_pairs(daemon, other.as_deref()).await? }),
        Request::Place { pid } => Ok(Reply::Placed {
            node: daemon.node.name_of(birthplace(&daemon.scheduler, pid, || rules::of_new_program(&daemon.rules, pid, None)).await),
        }),
        Request::Nproc { program } => {
            let affinity = rules::of_new_program(&daemon.rules, client.pid().unwrap_or(0), program.as_deref());
            Ok(Reply::Nproc(capacity::offered(&daemon.scheduler, uid, &affinity)))
        }
        Request::Borrow { pid } => borrow(daemon, uid, pid).await.map(|()| Reply::Done),
        Request::Balance { on, observe } => {
            if uid != 0 {
                bail!("only root may switch balancing");
            }
            let state = match (on, observe) {
                (true, _) => Balancing::On,
                (false, true) => Balancing::Observe,
                (false, false) => Balancing::Off,
            };
            if daemon.scheduler.switch_balancing(state) {
                daemon.recorder.note(What::Balance { on, observe: state == Balancing::Observe, uid });
            }
            daemon.save_orders();
            Ok(Reply::Done)
        }
        Request::Stance { stance } => set_stance(daemon, uid, stance).map(|()| Reply::Done),
        Request::Jobs { .. } => bail!("a call about jobs needs a connection of its own"),
        Request::Rules => rules::list(&daemon.rules),
        Request::SetRule(order) => rules::set(&daemon.rules, uid, order).await,
        Request::RemoveRules { ids } => rules::remove(&daemon.rules, uid, &ids).await,
        Request::SetGuestTerms { terms, reset } => rules::set_terms(&daemon.rules, uid, terms, reset).await,
        Request::Bring => {
            let (progress, stages) = mpsc::unbounded_channel();
            with_progress(rules::bring(&daemon.rules, uid, progress), stages, writer).await?
        }
        Request::Checkpoint { pid, dir } => {
            if uid != 0 {
                bail!(
                    "only root may name a directory: a user who can modify a checkpoint could gain root privileges. Use --every without a directory"
                );
            }
            if !dir.is_absolute() {
                bail!("{} is not an absolute path", dir.display());
            }
            daemon.shims.owner(pid).with_context(|| format!("there is no process {pid} here"))?;
            let saved = daemon.shims.checkpoint(pid, dir, moves::copy(&daemon.scheduler, pid)).await;
            let not_saved = |error: MoveError| Reply::Error {
                message: format!("process {pid} was not saved and runs on: {error}"),
                refused: false,
                passing: Some(error.is_transient),
                about_process: Some(true),
            };
            Ok(saved.map_or_else(not_saved, Reply::Saved))
        }
        Request::SetCheckpoints(plan) => checkpoints::begin(&daemon.checkpoints, uid, plan).await.inspect(|_| daemon.jobs.watch()),
        Request::Checkpoints => Ok(checkpoints::list(&daemon.checkpoints, uid)),
        Request::EndCheckpoints { pid } => checkpoints::end(&daemon.checkpoints, uid, pid).await,
        // The client's connection is needed for it.
        Request::Renew => bail!("only root may replace the daemon"),
        Request::TakeOver { .. } => bail!("another mosixd runs here: stop it first"),
        Request::Leave { check } => {
            if uid != 0 {
                bail!("only root may take a node out of the cluster");
            }
            if check {
                membership::authority(&daemon.membership).await?;
            } else {
                membership::leave(&daemon.membership).await?;
                daemon.membership.left.notify_one();
            }
            Ok(Reply::Done)
        }
        Request::Migrate { pid, target } => migrate(daemon, uid, pid, &target, writer).await,
    }
}

/// A guest cannot borrow, so a rule keeps balancing from moving the job to a node that it would outgrow.
async fn borrow(daemon: &Daemon, uid: u32, pid: i32) -> Result<()> {
    let owner = daemon.shims.owner(pid).with_context(|| format!("there is no process {pid} here"))?;
    ensure!(uid == 0 || uid == owner, "process {pid} belongs to user {owner}: only that user and root may let it borrow memory");
    ensure!(
        !daemon.shims.processes().contains_key(&pid),
        "process {pid} has moved, and can borrow memory only as an ordinary process at home"
    );
    ensure!(JobNamespace::of(pid).is_none(), "process {pid} cannot borrow memory: its job has resumed in a PID namespace");
    daemon.memory.cover(pid, owner, false).await.context("cannot borrow memory")?;
    rules::set(&daemon.rules, uid, RuleOrder { kind: RuleKind::Stay, who: vec![pid.to_string()], nodes: Vec::new() }).await.map(drop)
}

fn set_stance(daemon: &Daemon, uid: u32, stance: Stance) -> Result<()> {
    if uid != 0 {
        bail!("only root may open, evict or drain a node");
    }
    let new = match stance {
        Stance::Open => mosix_policy::Stance::Open,
        Stance::Evict => mosix_policy::Stance::Evict,
        Stance::Drain => mosix_policy::Stance::Drain,
    };
    if rules::order(&daemon.rules, new) {
        daemon.recorder.note(What::Stance { stance, uid });
    }
    daemon.save_orders();
    daemon.scheduler.wake();
    daemon.sleep.wake();
    if stance == Stance::Open {
        daemon.jobs.node_has_opened();
    }
    Ok(())
}

fn may_move(daemon: &Daemon, uid: u32, pid: i32) -> Result<()> {
    let owner = daemon.shims.owner(pid).with_context(|| ProcessError(format!("there is no process {pid} here")))?;
    if uid != 0 && uid != owner {
        bail!(ProcessError(format!("process {pid} belongs to user {owner}: only that user and root may move it")));
    }
    Ok(())
}

/// The reasons name files, and finding them stops the process for a moment.
async fn explain(daemon: &Rc<Daemon>, uid: u32, pid: i32, with_cases: bool) -> Result<Reply> {
    if uid != 0 {
        let owner = daemon.shims.owner(pid).with_context(|| ProcessError(format!("there is no process {pid} here")))?;
        ensure!(uid == owner, ProcessError(format!("process {pid} belongs to user {owner}: only that user and root may examine it")));
    }
    let mut explained = explain::explain(&daemon.scheduler, pid, Reader::User(uid), with_cases).await?;
    explained.rules = rules::in_words(&daemon.rules, pid);
    if explained.node == daemon.node.identity.name() {
        explained.memory = writes::row(&daemon.scheduler, pid).await;
    }
    Ok(Reply::Explained(explained))
}

async fn migrate(daemon: &Rc<Daemon>, uid: u32, pid: i32, target: &str, writer: &mut (impl AsyncWriteExt + Unpin)) -> Result<Reply> {
    may_move(daemon, uid, pid)?;
    let target = match target {
        "home" => daemon.node.id(),
        name => daemon.node.id_of(name).with_context(|| format!("there is no node {name}: `mosixctl status` lists them"))?,
    };
    let is_native = !daemon.shims.processes().contains_key(&pid);
    if is_native && target == daemon.node.id() {
        bail!(ProcessError(format!("process {pid} is at home")));
    }
    let request = moves::request(&daemon.scheduler, pid);
    daemon.recorder.because(request.id, if uid == 0 { "root asked for it".to_owned() } else { format!("user {uid} asked for it") });
    let (progress, stages) = mpsc::unbounded_channel();
    let moved = with_progress(moves::migrate(&daemon.scheduler, pid, target, request, Some(progress)), stages, writer).await?;
    Ok(moved.map_or_else(|error| not_moved(pid, &error), Reply::Moved))
}

fn not_moved(pid: i32, error: &MoveError) -> Reply {
    let outcome = if error.cause == Cause::Gone { "was not moved" } else { "was not moved and runs on" };
    let message = format!("process {pid} {outcome}: {error}");
    Reply::Error { message, refused: error.cause == Cause::Refused, passing: Some(error.is_transient), about_process: Some(true) }
}

/// Tells the client each stage of something until that is done.
async fn with_progress<T>(
    work: impl Future<Output = T>,
    mut stages: mpsc::UnboundedReceiver<String>,
    writer: &mut (impl AsyncWriteExt + Unpin),
) -> Result<T> {
    tokio::pin!(work);
    loop {
        tokio::select! {
            done = &mut work => return Ok(done),
            Some(stage) = stages.recv() => write(writer, &Reply::Progress { stage }).await?,
        }
    }
}
