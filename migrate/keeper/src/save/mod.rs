//! Freezes a job and writes its checkpoint. It stays frozen until [`settle`], which follows the record on disk, and so can run after any crash.

mod dump;
mod settle;

use std::fs::{self, File};
use std::io::Read;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use mosix_api::checkpoint::{self, Checkpoint};
use mosix_api::jobs::Stream;
use mosix_api::stored::job::Frozen;
use mosix_api::stored::layout::Layout;
use mosix_attributes::Cpus;
use mosix_attributes::carried::Group;
use mosix_criu::freezer::{Freezer, JOB_PREFIX, enter_or_gone};
use mosix_criu::images::{external, terminals};
use mosix_eligibility::facts::descendants;
use mosix_protocol::local::MoveError;
use mosix_sys::cgroup::Cgroup;
use mosix_sys::procfs::{self, Stat};
use serde::{Deserialize, Serialize};
use settle::set_frozen;
pub(crate) use settle::settle;
pub use settle::{expect_untouched, frozen};

use self::dump::JobDumper;
use crate::archive;
use crate::joint::Pace;
use crate::layout;
use crate::links::{self, Examination};
use crate::store::output::{self, Log};
use crate::store::{Folder, store};
use crate::{Site, keep};

/// For CRIU to write or read all memory.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(3600);
/// In the image directory: what the job has not read of its standard input.
pub(crate) const INPUT: &str = "input";
/// The same for its terminal.
pub(crate) const TYPED: &str = "typed";

/// A job to save.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Order {
    /// Its processes whose parents stay behind.
    pub roots: Vec<i32>,
    /// The directories to take along; `None`: those that a reboot would delete.
    pub take: Option<Vec<PathBuf>>,
    /// The disk space that it may use.
    pub limit_bytes: u64,
}

/// Fails if the job has links to other processes.
pub(crate) fn expect_alone(job: &Examination) -> Result<()> {
    job.broken_links(&[job]).into_iter().next().map_or(Ok(()), |why| bail!(why))
}

/// A job of a `batch` waits for the others at each barrier.
pub(crate) fn save(site: &Site, folder: &Folder, order: &Order, batch: Option<u64>) -> Result<Layout> {
    let pace = if batch.is_some() { Pace::Joint } else { Pace::Alone };
    let _lock = folder.lock("save")?;
    let record = folder.record()?.context("the job has been removed")?;
    let (before, root) = (Examination::of(&order.roots, false)?, *order.roots.first().context("the job has just ended")?);
    let mut room = order.room_after(&before.layout)?;
    let dir = folder.partial_images();
    folder.remove_images()?;
    fs::DirBuilder::new().mode(0o700).create(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
    let own = cgroup_of(site, root)?;
    // Containers can share a cgroup, and have jobs of the same name.
    let freezer = Freezer::known(own.join(format!("{JOB_PREFIX}{}-{:x}", record.name, std::time::UNIX_EPOCH.elapsed()?.as_nanos())));
    let mut frozen = Frozen { epoch: record.ledger.epoch, freezer: freezer.dir().to_owned(), processes: 0 };
    set_frozen(&frozen, folder)?;
    gather(site, &order.roots, &own, &freezer)?;
    let attributes = Group::at_home(Cpus::of(0)?).with_cpu_clocks(site.cpu_clocks);
    let mut dumper = JobDumper { site, roots: &order.roots, dir: &dir, freezer: &freezer, pace, job: before };
    mosix_transfer::checkpoint::dump(&dir, &|| freezer.members(), &attributes, &mut dumper)?;
    match pace {
        Pace::Alone => links::reconcile(&[(folder.clone(), dumper.job.clone())])?,
        Pace::Joint => drop(pace.barrier(Ok(()))?),
    }
    let mut layout = Layout { features: site.features, ..dumper.job.layout };
    let mut members = freezer.members();
    members.sort_by_key(|pid| *pid != root);
    layout::add_temporary_files(&mut layout, &members);
    let mut links = dumper.job.links;
    links.batch = batch;
    links::capture_sockets(&mut links, &dir)?;
    store(&dir.join(links::FILE), &links)?;
    if layout.ends.iter().any(|end| end.stream == Stream::Terminal) {
        terminals::dissolve_session(&dir, root)?;
    }
    terminals::prepare(&dir, true)?;
    external::prepare(&dir, &layout.external())?;
    save_streams(folder, &dir, &layout, order.take.is_some())?;
    let paths = order.take.clone().map_or_else(|| crate::results::with_taken(layout::volatile(&layout), folder), Ok)?;
    for (index, path) in paths.iter().enumerate() {
        expect_no_walk(&members, path)?;
        let archive = archive::with_groups_of(archive::describe(path)?, root)?;
        room -= archive::pack(&archive, (layout.uid, layout.gid), &archive::file_in(&dir, index), room)?;
        layout.archives.push(archive);
    }
    store(&dir.join(layout::FILE), &layout)?;
    let known = Checkpoint {
        version: checkpoint::VERSION,
        pid: root,
        command: record.command,
        uid: layout.uid,
        home: site.name.clone(),
        criu: site.criu.clone(),
        ..Checkpoint::default()
    };
    frozen.processes = mosix_transfer::checkpoint::complete(&dir, &folder.images(), known)?.processes.len();
    set_frozen(&frozen, folder)?;
    Ok(layout)
}

/// Fails if a process has begun to read a directory below `top`. A copy has other offsets and another order, so it would skip or repeat names.
fn expect_no_walk(pids: &[i32], top: &Path) -> Result<()> {
    for (pid, fd) in pids.iter().flat_map(|pid| procfs::fds(pid).unwrap_or_default().into_iter().map(move |fd| (pid, fd))) {
        let Some(dir) = fs::read_link(format!("/proc/{pid}/fd/{fd}")).ok().filter(|path| path.starts_with(top) && path.is_dir()) else {
            continue;
        };
        let has_begun = procfs::field(&procfs::fdinfo(pid, fd)?, "pos") != Some("0");
        ensure!(!has_begun, "it is reading the directory {}, and could not continue in a copy: try again later", dir.display());
    }
    Ok(())
}

impl Order {
    /// The disk space that the job's memory leaves.
    pub fn room_after(&self, layout: &Layout) -> Result<u64> {
        let (needed, left) = (layout.memory_bytes >> 20, self.limit_bytes >> 20);
        let why = || {
            format!(
                "it needs {needed} MiB, and {left} MiB are left on the disk of `jobs.dir` besides its reserve, or within `checkpoints.user_mib`"
            )
        };
        self.limit_bytes.checked_sub(layout.memory_bytes).with_context(why)
    }
}

/// The cgroup-v2 directory of a process.
fn cgroup_of(site: &Site, pid: i32) -> Result<PathBuf> {
    let is_cgroup = |dir: &&Path| dir.join("cgroup.controllers").exists();
    let path = site.cgroups[0].ancestors().filter(is_cgroup).last().zip(procfs::cgroup(pid));
    path.map(|(mount, path)| mount.join(path)).with_context(|| format!("process {pid} is in no cgroup v2"))
}

/// Moves the job into a freezer below its `own` cgroup, whose limits so still apply.
fn gather(site: &Site, roots: &[i32], own: &Path, freezer: &Freezer) -> Result<()> {
    const MAX_ROUNDS: usize = 16;
    // A shim takes this lock when it freezes a process for a move.
    let _turn = Cgroup::new(&site.cgroups[0]).lock_file().and_then(|file| file.lock().map(|()| file))?;
    let is_moving = |dir: &Path| site.cgroups[..2].iter().any(|root| dir.starts_with(root)) || dir.to_string_lossy().contains(JOB_PREFIX);
    for _ in 0..MAX_ROUNDS {
        let all = roots.iter().map(|root| descendants(*root)).collect::<Result<Vec<_>, _>>()?.concat();
        let living = all.into_iter().filter(|pid| Stat::read(pid).is_ok_and(|stat| !stat.has_exited() && !stat.is_exiting()));
        let outside: Vec<_> = living.filter_map(|pid| Some((pid, cgroup_of(site, pid).ok().filter(|dir| dir != freezer.dir())?))).collect();
        if outside.is_empty() {
            return Ok(());
        }
        for (pid, dir) in outside {
            ensure!(!is_moving(&dir), MoveError::transient(format!("process {pid} is being moved or saved already")));
            ensure!(dir == own, "process {pid} is in another cgroup than the rest of the job");
            enter_or_gone(Freezer::create(freezer.dir())?.dir(), pid)?;
        }
    }
    bail!(MoveError::transient("the job starts processes faster than they can be frozen"))
}

/// Saves what is in the job's streams, and leaves it there in case the job is thawed.
fn save_streams(folder: &Folder, dir: &Path, layout: &Layout, is_handover: bool) -> Result<()> {
    let has_keeper = folder.has_keeper();
    if has_keeper {
        keep::ask(folder, &keep::Request::Flush)?;
    }
    for (end, link) in layout.ends.iter().filter_map(|end| Some((end, end.link()?))) {
        let open = || File::options().read(true).custom_flags(libc::O_NONBLOCK).open(&link);
        if end.stream == Stream::Stdin && has_keeper {
            let (pipe, (mut reader, writer)) = (open()?, std::io::pipe()?);
            let size = rustix::pipe::fcntl_setpipe_size(&writer, rustix::pipe::fcntl_getpipe_size(&pipe)?)?;
            if rustix::io::ioctl_fionread(&pipe)? > 0 {
                rustix::pipe::tee(&pipe, &writer, size, rustix::pipe::SpliceFlags::NONBLOCK)?;
            }
            drop(writer);
            std::io::copy(&mut reader, &mut File::create(dir.join(INPUT))?)?;
        } else if let Some(at) = end.fds.first().filter(|_| end.stream == Stream::Terminal && has_keeper && is_handover) {
            // Typed lines can be taken only after the commit, when the images have been sent.
            let unread = rustix::io::ioctl_fionread(mosix_sys::sys::fd_of(at.pid, at.fd)?)?;
            ensure!(unread == 0, MoveError::transient("it has not read the input that was typed on its terminal"));
        } else if end.is_file() {
            // Its reader looks at it only when the job has ended, and may be gone by then.
            let (mut file, mut log, mut bytes) = (open()?, Log::open(folder)?, vec![0; output::RECORD_BYTES]);
            while let length @ 1.. = file.read(&mut bytes)? {
                log.append(end.stream, &bytes[..length])?;
            }
            log.sync().and_then(|()| output::set_delivered(folder, log.end))?;
        }
    }
    Ok(())
}
