//! `mosixctl fetch` copies the directories of `handover --take` back, and `jobs --remove` gives them up.

use std::fs::{self, File};
use std::io::{Seek, Write};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow, ensure};
use mosix_api::format::clean;
use mosix_api::job_calls::{Fetched, ForceRemove};
use mosix_api::jobs::{Action, Answer, Bytes, JobState, Taken};
use mosix_api::stored::archive::Owner;
use mosix_keeper::archive;
use mosix_keeper::copy::{Bundle, Conflict, Rule, Tree, User};

use super::remote::{Remote, misfit};

const NOGROUP: u32 = 65534;

/// Returns the local directories.
pub(super) fn fetch(job: &mut Remote, below: Option<&Path>) -> Result<Vec<PathBuf>> {
    let row = job.describe()?;
    ensure!(!row.taken.is_empty(), "job {} has taken no directory along", job.name);
    let has_ended = [JobState::Ended, JobState::Lost].contains(&row.state);
    ensure!(has_ended || below.is_some(), "job {} has not ended: wait for it, or make a copy with --to", job.name);
    let owner = (row.uid, nix::unistd::User::from_uid(row.uid.into())?.map_or(NOGROUP, |user| user.gid.as_raw()));
    let node = job.local_node()?;
    let mut report = Fetched { job: job.name.clone(), token: super::attach::token(), directories: Vec::new() };
    let places = places(&row.taken, below);
    for (taken, place) in row.taken.iter().zip(&places) {
        if below.is_none() && row.home == node && place.exists() {
            continue;
        }
        let file = download(job, &taken.dir, report.token)?;
        let indexed = Bundle::open(&file)?;
        let expects_report = has_ended && indexed.is_some();
        let bundle = indexed.map_or_else(|| archive::convert(owner, file, None), Ok)?;
        let destination = match below {
            Some(_) => Destination::Chosen,
            None if taken.node.is_empty() || taken.node == node => Destination::Original,
            None => Destination::OtherNode,
        };
        let is_second_copy = unpack(&bundle, owner, &job.name, taken, place, destination)?;
        if expects_report && is_second_copy {
            report.directories.push((taken.dir.clone(), destination != Destination::Original || bundle.history().is_exact()));
        }
    }
    if !report.directories.is_empty()
        && let Err(error) = job.invoke(&report)
    {
        warn(&format!("the files are here, but {} still counts them as unfetched: {error:#}", row.home));
    }
    Ok(places)
}

/// Below `--to`, directories with the same name get their whole paths.
fn places(all: &[Taken], below: Option<&Path>) -> Vec<PathBuf> {
    let is_unique = |dir: &Path| all.iter().filter(|other| other.dir.file_name() == dir.file_name()).count() == 1;
    let place = |Taken { dir, .. }: &Taken| match below {
        None => dir.clone(),
        Some(below) if is_unique(dir) => below.join(dir.file_name().unwrap_or_default()),
        Some(below) => below.join(dir.strip_prefix("/").unwrap_or(dir)),
    };
    all.iter().map(place).collect()
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Destination {
    /// The directory that the job has taken.
    Original,
    /// The same path on a third node.
    OtherNode,
    /// Below `--to`.
    Chosen,
}

/// Returns false if `place` may be the job's own directory, which this node shares.
fn unpack(bundle: &Bundle, owner: Owner, job: &str, taken: &Taken, place: &Path, destination: Destination) -> Result<bool> {
    let is_new = !place.exists();
    if is_new {
        let created = fs::create_dir_all(place).and_then(|()| std::os::unix::fs::lchown(place, Some(owner.0), None));
        created.with_context(|| format!("cannot create {}", place.display()))?;
    }
    let tree = Tree::directory(place);
    let unpacked = User::new(owner, bundle.history().groups.as_deref()).run(|| {
        let rule = match destination {
            Destination::Original => Rule::Merge { taken_ms: taken.time_ms, job },
            Destination::OtherNode => {
                ensure!(
                    !tree.has_files_from_before(taken.time_ms)?,
                    "{} has files of this node, but the job took the directory of {}: fetch there, or use `fetch --to`",
                    place.display(),
                    taken.node
                );
                Rule::Add
            }
            Destination::Chosen => {
                ensure!(tree.is_covered_by(bundle.manifest())?, "{} exists: name another directory", place.display());
                Rule::Add
            }
        };
        mosix_keeper::copy::unpack(bundle, &tree, rule)
    });
    let outcome = unpacked.map_err(|error| match error.downcast::<Conflict>() {
        Ok(conflict) => anyhow!("cannot fetch {}: {conflict}: rename the local version, or use `fetch --to`", place.display()),
        Err(error) => error,
    })?;
    outcome.warnings.iter().for_each(|warning| warn(warning));
    Ok(is_new || outcome.written > 0 || !tree.may_be_source_of(bundle.manifest()))
}

fn download(job: &mut Remote, dir: &Path, token: u64) -> Result<File> {
    let spool = archive::spool();
    let no_room = || format!("cannot write to {}: set TMPDIR", spool.display());
    let mut file = tempfile::tempfile_in(&spool).with_context(no_room)?;
    loop {
        match job.act(&Action::Fetch { dir: dir.to_owned(), offset: file.stream_position()?, token })? {
            Answer::Archive(Bytes(part)) if part.is_empty() => return Ok(file),
            Answer::Archive(Bytes(part)) => file.write_all(&part).with_context(no_room)?,
            other => return Err(misfit(other)),
        }
    }
}

pub(super) fn remove(job: &mut Remote, force: bool) -> Result<()> {
    let Err(refusal) = job.act(&Action::Remove) else { return Ok(()) };
    if !force {
        return Err(refusal);
    }
    let row = job.describe()?;
    if ![JobState::Ended, JobState::Lost].contains(&row.state) {
        return Err(refusal);
    }
    for dir in job.invoke(&ForceRemove::new(&job.name))? {
        warn(&format!("the results of job {} stay in {} on {}", job.name, dir.display(), row.home));
    }
    Ok(())
}

/// The terminal of a stand-in may be gone.
fn warn(text: &str) {
    let _ = writeln!(std::io::stderr(), "mosixctl: {}", clean(text));
}
