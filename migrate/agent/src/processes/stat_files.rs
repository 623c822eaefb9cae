//! Covers `/proc/PID/stat` of each restored process with a file that has its [times](mosix_attributes::stat_times) from before the move.
//! That of a process which was started here is covered when the guest opens it, and has the start time of its stub.
//! `/proc/PID/status` is covered when the guest opens it, by a file that does not show the tracer: some programs would take that for a debugger.
//!
//! A child of init serves these files through FUSE. It learns the times from the name by which init looks a file up. The kernel removes each
//! mount when its process is reaped.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};
use std::{fs, io};

use antidote::{Mutex, MutexGuard};
use anyhow::{Context, Result};
use fuser::{
    Config, Errno, FileAttr, FileHandle, FileType, Filesystem, FopenFlags, Generation, INodeNo, LockOwner, OpenFlags, ReplyAttr, ReplyData,
    ReplyEmpty, ReplyEntry, ReplyOpen, Request, Session, SessionACL,
};
use mosix_attributes::stat_times::{self, Times};
use mosix_files::Mount;
use mosix_protocol::agent::Setup;
use mosix_sys::{guest_tracer, procfs};
use nix::mount::{MsFlags, mount};
use nix::sys::statfs::{PROC_SUPER_MAGIC, statfs};
use rustix::process::{Gid, Uid};
use rustix::thread::{set_thread_res_gid, set_thread_res_uid};

use super::ancestors::{ignore_terminal_signals, reserve_numbers};
use crate::sys::{self, Fork};
use crate::workshop;

/// Names and attributes never change.
const FOREVER: Duration = Duration::from_secs(1 << 30);
/// Inode number of the first file; 1 is the directory's.
const FIRST_INODE: u64 = 2;
/// Inode number of the status of process 0.
const FIRST_STATUS: u64 = 1 << 32;
/// The inode number of the stat file of a process that was started here has this bit, then its start time, then its PID.
const STARTED: u64 = 1 << 63;
const PID_BITS: u32 = 22;
const NONE: Option<&str> = None;

fn directory() -> PathBuf {
    workshop::path("stat")
}

/// Forks the server. The caller must have one thread. A node without FUSE shows the kernel's files.
pub(crate) fn start(setup: &Setup) -> Result<()> {
    let Ok((system, device)) = Mount::make() else { return Ok(()) };
    reserve_numbers(setup, setup.pid).context("cannot reserve the guest's PIDs")?;
    if let Fork::Child = sys::fork()? {
        std::process::exit(i32::from(serve(device).inspect_err(|error| eprintln!("mosix-agent: {error:#}")).is_err()));
    }
    drop(device);
    workshop::create(&directory())?;
    Ok(system.attach(&directory())?)
}

/// The guest is restored, and does not run yet.
pub(crate) fn cover(images_dir: &Path) -> Result<()> {
    for (pid, Times { start, cpu: [a, b, c, d] }) in stat_times::stored(images_dir)? {
        let file = directory().join(format!("{pid}-{start}-{a}-{b}-{c}-{d}"));
        match mount(Some(&file), format!("/proc/{pid}/stat").as_str(), NONE, MsFlags::MS_BIND, NONE) {
            // The parent has exited, or there is no server.
            Ok(()) | Err(nix::errno::Errno::ENOENT) => {}
            Err(errno) => return Err(errno).with_context(|| format!("cannot give process {pid} its start time")),
        }
    }
    Ok(())
}

/// Does nothing for a process in a user namespace, for which the kernel translates the IDs in that file.
pub(crate) fn cover_status(pid: i32) {
    let users = |pid: &str| fs::read_link(format!("/proc/{pid}/ns/user")).ok();
    if users(&pid.to_string()) == users("self") {
        cover_once(&format!("/proc/{pid}/status"), &pid.to_string());
    }
}

/// For a process that was started here.
pub(crate) fn cover_start(pid: i32, start_ticks: u64) {
    cover_once(&format!("/proc/{pid}/stat"), &format!("{pid}-{start_ticks}"));
}

/// Does nothing if the process has been reaped, or there is no server.
fn cover_once(path: &str, name: &str) {
    if statfs(path).is_ok_and(|found| found.filesystem_type() == PROC_SUPER_MAGIC) {
        let _ = mount(Some(&directory().join(name)), path, NONE, MsFlags::MS_BIND, NONE);
    }
}

fn serve(device: OwnedFd) -> Result<()> {
    sys::close_all_but(&[device.as_raw_fd()])?;
    // What the guest sends to its own group or session is not for us.
    nix::unistd::setsid()?;
    ignore_terminal_signals()?;
    Ok(Session::from_fd(StatFiles::default(), device, SessionACL::All, Config::default())?.run()?)
}

#[derive(Default)]
struct StatFiles(Mutex<State>);

#[derive(Default)]
struct State {
    /// One for each covered process, in the order of their inode numbers.
    files: Vec<(u64, Times)>,
    /// For each open file, the line of its last read at offset 0.
    lines: BTreeMap<u64, Vec<u8>>,
    handles: u64,
}

impl StatFiles {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }
}

impl Filesystem for StatFiles {
    fn lookup(&self, request: &Request, _parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let numbers: Vec<u64> = name.to_string_lossy().split('-').map_while(|number| number.parse().ok()).collect();
        if let [pid @ ..FIRST_STATUS] = numbers[..] {
            return reply.entry(&FOREVER, &attributes(INodeNo(FIRST_STATUS + pid)), Generation(0));
        }
        if let [pid, start] = numbers[..] {
            return reply.entry(&FOREVER, &attributes(INodeNo(STARTED | start << PID_BITS | pid)), Generation(0));
        }
        let (1, &[pid, start, a, b, c, d]) = (request.pid(), &numbers[..]) else { return reply.error(Errno::ENOENT) };
        let files = &mut self.state().files;
        reply.entry(&FOREVER, &attributes(INodeNo(FIRST_INODE + files.len() as u64)), Generation(0));
        files.push((pid, Times { start, cpu: [a, b, c, d] }));
    }

    fn getattr(&self, _request: &Request, node: INodeNo, _handle: Option<FileHandle>, reply: ReplyAttr) {
        reply.attr(&FOREVER, &attributes(node));
    }

    fn open(&self, _request: &Request, _node: INodeNo, flags: OpenFlags, _kill_suid_gid: bool, reply: ReplyOpen) {
        if flags.0 & libc::O_ACCMODE != libc::O_RDONLY {
            return reply.error(Errno::EACCES);
        }
        let mut state = self.state();
        state.handles += 1;
        // execve(2) closes files under a lock for which a read of the kernel's file waits.
        reply.opened(FileHandle(state.handles), FopenFlags::FOPEN_DIRECT_IO | FopenFlags::FOPEN_NOFLUSH);
    }

    fn read(
        &self,
        request: &Request,
        node: INodeNo,
        handle: FileHandle,
        offset: u64,
        size: u32,
        _flags: OpenFlags,
        _owner: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let State { files, lines, .. } = &mut *self.state();
        let line = lines.entry(handle.0).or_default();
        if offset == 0 || line.is_empty() {
            let started =
                (node.0 & STARTED != 0).then(|| (node.0 % (1 << PID_BITS), Times { start: (node.0 - STARTED) >> PID_BITS, cpu: [0; 4] }));
            let new = match started.or_else(|| files.get(node.0.wrapping_sub(FIRST_INODE) as usize).copied()) {
                Some((pid, times)) => original(pid, "stat", request).ok().map(|line| times.apply(&line)),
                None => original(node.0.wrapping_sub(FIRST_STATUS), "status", request).ok().map(without_tracer),
            };
            let Some(new) = new else { return reply.error(Errno::ESRCH) };
            *line = new;
        }
        let rest = line.get(offset as usize..).unwrap_or_default();
        reply.data(&rest[..rest.len().min(size as usize)]);
    }

    fn release(
        &self,
        _request: &Request,
        _node: INodeNo,
        handle: FileHandle,
        _flags: OpenFlags,
        _owner: Option<LockOwner>,
        _flush: bool,
        reply: ReplyEmpty,
    ) {
        self.state().lines.remove(&handle.0);
        reply.ok();
    }
}

/// The kernel's file, read as the requester: it shows addresses only to those who may trace the process.
fn original(pid: u64, name: &str, request: &Request) -> io::Result<Vec<u8>> {
    let (uid, gid) = request.uid().zip(request.gid()).ok_or(io::ErrorKind::PermissionDenied)?;
    set_thread_res_uid(None::<Uid>, Uid::ROOT, None::<Uid>)?;
    set_thread_res_gid(None::<Gid>, Gid::from_raw(gid), None::<Gid>)?;
    set_thread_res_uid(None::<Uid>, Uid::from_raw(uid), None::<Uid>)?;
    fs::read(workshop::plain_proc().join(format!("{pid}/{name}")))
}

/// CRIU reads this file, too, and sees its own tracing.
fn without_tracer(status: Vec<u8>) -> Vec<u8> {
    let tracer = procfs::number(&String::from_utf8_lossy(&status), "TracerPid");
    if !tracer.is_some_and(guest_tracer::is_one) {
        return status;
    }
    let lines = status.split_inclusive(|byte| *byte == b'\n');
    lines.flat_map(|line| if line.starts_with(b"TracerPid:") { b"TracerPid:\t0\n" } else { line }).copied().collect()
}

fn attributes(ino: INodeNo) -> FileAttr {
    let (kind, perm) = if ino.0 < FIRST_INODE { (FileType::Directory, 0o111) } else { (FileType::RegularFile, 0o444) };
    let [atime, mtime, ctime, crtime] = [UNIX_EPOCH; 4];
    FileAttr {
        ino,
        size: 0,
        blocks: 0,
        atime,
        mtime,
        ctime,
        crtime,
        kind,
        perm,
        nlink: 1,
        uid: 0,
        gid: 0,
        rdev: 0,
        blksize: 1024,
        flags: 0,
    }
}
