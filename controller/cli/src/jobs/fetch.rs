//! `mosixctl fetch`: copies the directories of `handover --take` back.

use std::io::{Seek, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use mosix_keeper::archive;
use mosix_wire::format::clean;
use mosix_wire::jobs::{Action, Answer, Bytes, JobState, Taken};
use nix::unistd::{Uid, User};

use super::remote::{Remote, misfit};
use crate::output::Output;

const NOGROUP: u32 = 65534;

pub(super) fn execute(mut job: Remote, below: Option<&Path>, output: Output) -> Result<()> {
    let row = job.describe()?;
    ensure!(!row.taken.is_empty(), "job {} has taken no directory along", job.name);
    let has_ended = [JobState::Ended, JobState::Lost].contains(&row.state);
    ensure!(has_ended || below.is_some(), "job {} has not ended: wait for it, or make a copy with --to", job.name);
    let (owner, mut places) = ((row.uid, User::from_uid(Uid::from_raw(row.uid))?.map_or(NOGROUP, |user| user.gid.as_raw())), Vec::new());
    for Taken { dir, time_ms } in &row.taken {
        let place = below.map_or_else(|| dir.clone(), |below| below.join(dir.file_name().unwrap_or_default()));
        ensure!(below.is_none() || !place.exists(), "{} exists: name another directory", place.display());
        let parts = download(&mut job, dir)?;
        if !place.exists() {
            std::fs::create_dir_all(&place).with_context(|| format!("cannot create {}", place.display()))?;
            std::os::unix::fs::lchown(&place, Some(row.uid), None)?;
        } else if let Some(file) = changed_file(&place, *time_ms)? {
            bail!("{} has changed here since the handover, or was fetched before: name another directory with --to", file.display());
        }
        let mut tar = archive::tar(owner, &place);
        tar.args(["--extract", "--preserve-permissions"]).stdin(parts);
        archive::finish(tar).with_context(|| format!("cannot unpack {}", place.display()))?;
        places.push(place);
    }
    output.print(&places, || places.iter().map(|place| clean(&format!("fetched {} from {}", place.display(), row.home)) + "\n").collect())
}

/// Nothing is unpacked unless the archive is complete.
fn download(job: &mut Remote, dir: &Path) -> Result<std::fs::File> {
    let spool = std::env::var_os("TMPDIR").map_or("/var/tmp".into(), PathBuf::from);
    let no_room = || format!("cannot write to {}: set TMPDIR", spool.display());
    let (mut file, token) = (tempfile::tempfile_in(&spool).with_context(no_room)?, super::attach::token());
    loop {
        match job.act(&Action::Fetch { dir: dir.to_owned(), offset: file.stream_position()?, token })? {
            Answer::Archive(Bytes(part)) if part.is_empty() => return Ok(file.rewind().map(|()| file)?),
            Answer::Archive(Bytes(part)) => file.write_all(&part).with_context(no_room)?,
            other => return Err(misfit(other)),
        }
    }
}

fn changed_file(top: &Path, since_ms: u64) -> Result<Option<PathBuf>> {
    let mut dirs = vec![top.to_owned()];
    while let Some(dir) = dirs.pop() {
        for entry in std::fs::read_dir(&dir).with_context(|| format!("cannot read {}", dir.display()))? {
            let (path, found) = entry.and_then(|entry| Ok((entry.path(), entry.metadata()?)))?;
            if found.is_dir() {
                dirs.push(path);
            } else if found.ctime() * 1000 + found.ctime_nsec() / 1_000_000 > since_ms.cast_signed() {
                return Ok(Some(path));
            }
        }
    }
    Ok(None)
}
