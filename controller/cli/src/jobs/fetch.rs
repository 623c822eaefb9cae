//! `mosixctl fetch`: copies the directories of `handover --take` back.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs::File;
use std::io::{Seek, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use mosix_keeper::archive::{self, Owner};
use mosix_wire::jobs::{Action, Answer, Bytes, JobState, Taken};
use nix::unistd::{Uid, User};

use super::remote::{Remote, misfit};

const NOGROUP: u32 = 65534;

/// Returns the local directories.
pub(super) fn fetch(job: &mut Remote, below: Option<&Path>) -> Result<Vec<PathBuf>> {
    let row = job.describe()?;
    ensure!(!row.taken.is_empty(), "job {} has taken no directory along", job.name);
    let has_ended = [JobState::Ended, JobState::Lost].contains(&row.state);
    ensure!(has_ended || below.is_some(), "job {} has not ended: wait for it, or make a copy with --to", job.name);
    let (owner, mut places) = ((row.uid, User::from_uid(Uid::from_raw(row.uid))?.map_or(NOGROUP, |user| user.gid.as_raw())), Vec::new());
    for Taken { dir, time_ms, node } in &row.taken {
        let place = below.map_or_else(|| dir.clone(), |below| below.join(dir.file_name().unwrap_or_default()));
        ensure!(below.is_none() || !place.exists(), "{} exists: name another directory", place.display());
        let parts = download(job, dir)?;
        if !place.exists() {
            std::fs::create_dir_all(&place).with_context(|| format!("cannot create {}", place.display()))?;
            std::os::unix::fs::lchown(&place, Some(row.uid), None)?;
        }
        let (changed, unchanged) = local_files(&place, time_ms.cast_signed())?;
        ensure!(
            unchanged.is_empty() || node.is_empty() || *node == job.local_node()?,
            "{} has files of this node, but the job took the directory of {node}: fetch there, or use `fetch --to`",
            place.display()
        );
        let edits = local_edits(&parts, owner, &place, changed, time_ms.cast_signed())?;
        unpack(&parts, owner, &place, &edits)?;
        let bin = place.join(format!("deleted-by-{}.tar", job.name));
        let removed = remove_deleted(&parts, owner, &place, &unchanged, &bin);
        removed.with_context(|| format!("cannot move the files that the job has deleted into {}", bin.display()))?;
        places.push(place);
    }
    Ok(places)
}

fn unpack(mut parts: &File, owner: Owner, place: &Path, except: &[PathBuf]) -> Result<()> {
    parts.rewind()?;
    let mut tar = archive::tar(owner, place);
    tar.args(["--extract", "--preserve-permissions", "--anchored", "--no-wildcards"]).stdin(parts.try_clone()?);
    except.iter().for_each(|name| _ = tar.arg("--exclude").arg(name));
    archive::finish(tar).with_context(|| format!("cannot unpack {}", place.display()))
}

/// Moves the `unchanged` files that the archive lacks into the new archive `bin`. An old journal would make SQLite undo the job's transaction.
fn remove_deleted(mut parts: &File, owner: Owner, place: &Path, unchanged: &[PathBuf], bin: &Path) -> Result<()> {
    parts.rewind()?;
    let listed = archive::tar(owner, place).args(["--list", "--quoting-style=literal"]).stdin(parts.try_clone()?).output()?;
    ensure!(listed.status.success(), "{}", String::from_utf8_lossy(&listed.stderr).trim_end());
    let kept: BTreeSet<&[u8]> = listed.stdout.split(|byte| *byte == b'\n').map(|name| name.strip_suffix(b"/").unwrap_or(name)).collect();
    // A directory that the archive lacks may have been moved here, which does not change the ctime of its files.
    let is_in_known_dir = |name: &&PathBuf| name.parent().is_some_and(|dir| kept.contains(dir.as_os_str().as_bytes()));
    let names = unchanged.iter().filter(is_in_known_dir).map(|name| name.as_os_str().as_bytes());
    // The job may have replaced a directory, too.
    let exists = |name: &[u8]| place.join(OsStr::from_bytes(name)).symlink_metadata().is_ok();
    let deleted: Vec<&[u8]> = names.filter(|name| !kept.contains(name) && !name.contains(&b'\n') && exists(name)).collect();
    if deleted.is_empty() {
        return Ok(());
    }
    let (mut list, bin) = (tempfile::tempfile_in(spool())?, File::options().write(true).create_new(true).mode(0o600).open(bin)?);
    std::os::unix::fs::fchown(&bin, Some(owner.0), None)?;
    list.write_all(&deleted.join(&0)).and_then(|()| list.rewind())?;
    let mut tar = archive::tar(owner, place);
    tar.args(["--create", "--sparse", "--remove-files", "--no-recursion", "--null", "--files-from=-"]).stdin(list).stdout(bin);
    archive::finish(tar)
}

/// The files of the archive that have changed only here. Fails if one has changed on both sides.
fn local_edits(parts: &File, owner: Owner, place: &Path, changed: Vec<PathBuf>, since_ms: i64) -> Result<Vec<PathBuf>> {
    let mut edits = Vec::new();
    if changed.is_empty() {
        return Ok(edits);
    }
    let private = tempfile::Builder::new().permissions(PermissionsExt::from_mode(0o700)).tempdir_in(spool())?;
    let copy = private.path().join("copy");
    std::fs::create_dir(&copy)?;
    [&copy, private.path()].iter().try_for_each(|dir| std::os::unix::fs::lchown(dir, Some(owner.0), None))?;
    unpack(parts, owner, &copy, &[])?;
    for name in changed {
        let version = |dir: &Path| dir.join(&name).symlink_metadata().ok().map(|it| (ms(it.mtime(), it.mtime_nsec()), it.len()));
        match version(&copy).filter(|theirs| Some(*theirs) != version(place)) {
            Some((time, _)) if time > since_ms => bail!("{} has changed here and in the job: use `fetch --to`", place.join(name).display()),
            Some(_) => edits.push(name),
            None => {}
        }
    }
    Ok(edits)
}

fn ms(seconds: i64, ns: i64) -> i64 {
    seconds.saturating_mul(1000).saturating_add(ns / 1_000_000)
}

fn spool() -> PathBuf {
    std::env::var_os("TMPDIR").map_or("/var/tmp".into(), PathBuf::from)
}

/// Nothing is unpacked unless the archive is complete.
fn download(job: &mut Remote, dir: &Path) -> Result<File> {
    let spool = spool();
    let no_room = || format!("cannot write to {}: set TMPDIR", spool.display());
    let (mut file, token) = (tempfile::tempfile_in(&spool).with_context(no_room)?, super::attach::token());
    loop {
        match job.act(&Action::Fetch { dir: dir.to_owned(), offset: file.stream_position()?, token })? {
            Answer::Archive(Bytes(part)) if part.is_empty() => return Ok(file),
            Answer::Archive(Bytes(part)) => file.write_all(&part).with_context(no_room)?,
            other => return Err(misfit(other)),
        }
    }
}

/// The files that have changed, and the others, by their names in an archive of `top`.
fn local_files(top: &Path, since_ms: i64) -> Result<(Vec<PathBuf>, Vec<PathBuf>)> {
    let (mut dirs, mut changed, mut unchanged) = (vec![PathBuf::from(".")], Vec::new(), Vec::new());
    while let Some(dir) = dirs.pop() {
        for entry in std::fs::read_dir(top.join(&dir)).with_context(|| format!("cannot read {}", top.join(&dir).display()))? {
            let (name, found) = entry.and_then(|entry| Ok((dir.join(entry.file_name()), entry.metadata()?)))?;
            if found.is_dir() {
                dirs.push(name);
            } else if ms(found.ctime(), found.ctime_nsec()) > since_ms {
                changed.push(name);
            } else if found.is_file() || found.is_symlink() {
                unchanged.push(name);
            }
        }
    }
    Ok((changed, unchanged))
}
