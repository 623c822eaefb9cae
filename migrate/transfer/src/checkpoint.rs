//! Images that stay on disk, with all memory, copies of the mapped programs, and checksums.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;

use anyhow::{Context, Result, bail};
use mosix_api::checkpoint::{Checkpoint, MAPPED_PREFIX, Manifest, SavedFile, written_by_others};
use mosix_attributes::carried::Group;
use mosix_criu::images::cores::Cores;
use mosix_criu::images::written::{self, path_of};
use mosix_criu::images::{Records, calls, mapped, processes_in, unnamed};
use mosix_sys::durable::publish;
use mosix_sys::fail_point::FailPoint;
use mosix_sys::job_namespace::{CHECKPOINT_MARK, outsiders};
use mosix_sys::procfs::innermost_pid;
use nix::unistd::{Gid, Uid, User, setfsgid, setfsuid};

use crate::live_state::inspect_running;
use crate::mappings::{self, Purpose};
use crate::send::{DumpStage, Dumper, options};
use crate::{local_flush, remote_flush};

/// Dumps the local processes that `members` lists into `dir`, and leaves them frozen, which they may also be after an error.
pub fn dump(dir: &Path, members: &dyn Fn() -> Vec<i32>, attributes: &Group, dumper: &mut dyn Dumper) -> Result<()> {
    let live_state = inspect_running(&members(), attributes, || ())?;
    let mut twins = None;
    dumper.dump(&options(), &mut |stage| {
        if !matches!(stage, DumpStage::Stopped) {
            return Ok(());
        }
        FailPoint::Stopped.reach();
        twins = Some(attributes.start_twins(&members(), dir).map_err(|error| error.to_string())?);
        members().into_iter().try_for_each(|pid| mappings::check(pid, None, Purpose::Checkpoint)).map_err(|error| error.to_string())
    })?;
    drop(twins);
    FailPoint::Dumped.reach();
    remote_flush::flush(&members())?;
    attributes.store(&members(), dir).context("cannot store the attributes of the process")?;
    live_state.update_images(dir)
}

/// Makes the images in `staged` a checkpoint. The user's directory appears complete or not at all.
pub fn complete(staged: &Path, dir: &Path, known: Checkpoint) -> Result<Checkpoint> {
    // Written last before the process resumed.
    let frozen = fs::metadata(staged.join("files.img"))?;
    let mut cores = Cores::read(staged)?;
    calls::repeat_waits(&mut cores);
    cores.save()?;
    // The images of a guest have that state, too. Those of other processes lack the file.
    let _ = fs::remove_file(staged.join(mosix_sys::guest_tracer::RECORD));
    // Deleted files are in the images. Their names may belong to other files.
    let deleted = unnamed::ids(staged)?;
    let files = written::written(staged)?.into_iter().filter(|file| !deleted.contains(&file.id));
    let checkpoint = Checkpoint {
        time_ms: u64::try_from(frozen.mtime() * 1000 + frozen.mtime_nsec() / 1_000_000).unwrap_or(0),
        processes: processes_in(staged)?,
        shell_job: is_shell_job(staged, known.pid)?,
        files: files.map(|file| SavedFile { path: path_of(&file), bytes: file.size.unwrap_or(0) }).collect(),
        ..known
    };
    for file in mapped::programs(staged)? {
        // Without a copy, the restore needs the file itself.
        let is_whole = |opened: &File| opened.metadata().is_ok_and(|now| Some(now.len()) == file.size);
        if let Some(mut original) = open_as(checkpoint.uid, &path_of(&file)).filter(is_whole) {
            io::copy(&mut original, &mut File::create_new(staged.join(format!("{MAPPED_PREFIX}{}", file.id)))?)?;
        }
    }
    // A process that has come home is a guest here, and its agent has copies of some descriptors.
    let is_agent = |pid| mosix_sys::procfs::text(pid, "comm").is_ok_and(|name| mosix_eligibility::judging::is_ours(name.trim_end()));
    let is_own = |pid| innermost_pid(pid).is_none_or(|pid| checkpoint.processes.contains(&pid)) || is_agent(pid);
    let mut shared_files = written_by_others(&checkpoint.files, is_own);
    if outsiders::exist() {
        shared_files.extend(written_by_outsiders(&checkpoint.files));
        File::create_new(staged.join(CHECKPOINT_MARK))?;
    }
    let outputs = checkpoint.files.iter().filter_map(|file| open_as(checkpoint.uid, &file.path));
    local_flush::flush(outputs).context("cannot write the files of the process to disk")?;
    let manifest = Manifest::write(staged, checkpoint, shared_files)?;
    publish(staged, dir)?;
    Ok(manifest.checkpoint)
}

/// The indexes of those `files` that a process outside the job's PID namespace has open for writing.
fn written_by_outsiders(files: &[SavedFile]) -> Vec<usize> {
    let ids: Vec<_> = files.iter().map(|file| fs::metadata(&file.path).ok().map(|found| (found.dev(), found.ino()))).collect();
    let uses = outsiders::uses(ids.iter().flatten().copied());
    (0..files.len()).filter(|index| uses.iter().any(|used| used.writes && Some(used.file) == ids[*index])).collect()
}

/// Opens a regular file with the rights of the process's owner, who may have put a link in its place meanwhile.
fn open_as(uid: u32, path: &Path) -> Option<File> {
    const NOGROUP: Gid = Gid::from_raw(65534);
    let uid = Uid::from_raw(uid);
    let own = (setfsgid(User::from_uid(uid).ok().flatten().map_or(NOGROUP, |user| user.gid)), setfsuid(uid));
    let opened = File::options().read(true).custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK).open(path);
    setfsuid(own.1);
    setfsgid(own.0);
    opened.ok().filter(|opened| opened.metadata().is_ok_and(|now| now.is_file()))
}

/// Whether the root process is not the leader of its session.
fn is_shell_job(images: &Path, pid: i32) -> Result<bool> {
    for item in Records::tree(images)? {
        if item.pid == pid.unsigned_abs() {
            return Ok(item.sid != item.pid);
        }
    }
    bail!("process {pid} is not in its images")
}
