//! Two copies of a process must never run.

use std::fs::File;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::os::unix::fs::OpenOptionsExt;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, bail};
use mosix_api::checkpoint::Checkpoint;
use mosix_api::control::{Reply, Request};
use mosix_sys::job_namespace::JobNamespace;
use mosix_sys::procfs::{self, Stat};
use nix::errno::Errno;
use nix::fcntl::{FcntlArg, fcntl};
use nix::libc;
use nix::time::ClockId;

use crate::client::Client;
use crate::format::clean;

/// Each running `restore` of this machine locks one byte of this file.
const LOCKS: &str = "/run/mosix-restored.lock";
/// The `restore` of a process that has just ended needs a moment to end, too.
const LOCK_PATIENCE: Duration = Duration::from_secs(2);

/// Claims the saved process for this `restore`, until the returned file is closed. A copy in a namespace does not show by its number.
pub(super) fn claim(saved: &Checkpoint) -> Result<File> {
    let file = File::options().append(true).create(true).mode(0o600).open(LOCKS).with_context(|| format!("cannot open {LOCKS}"))?;
    let mut place = DefaultHasher::new();
    (&saved.home, saved.pid, saved.uid).hash(&mut place);
    let l_start = (place.finish() >> 2).cast_signed();
    let (lock, began) = (libc::flock { l_type: libc::F_WRLCK as i16, l_whence: 0, l_start, l_len: 1, l_pid: 0 }, Instant::now());
    loop {
        match fcntl(&file, FcntlArg::F_OFD_SETLK(&lock)) {
            Ok(_) => return Ok(file),
            Err(Errno::EAGAIN) if began.elapsed() < LOCK_PATIENCE => std::thread::sleep(LOCK_PATIENCE / 100),
            Err(Errno::EAGAIN) => {
                bail!("process {} of {} was restored here already, and still runs: terminate it first", saved.pid, clean(&saved.home))
            }
            Err(errno) => bail!("cannot lock {LOCKS}: {errno}"),
        }
    }
}

/// Fails if the process may run on another node. Returns whether this node is its home, or may be.
pub(super) fn expect_gone(client: &Client, saved: &Checkpoint) -> Result<bool> {
    let Checkpoint { pid, home, lease_ms, .. } = saved;
    if let Some(outer) = resumed_as(saved) {
        bail!("process {pid} runs here in a resumed job, with the PID {outer}: terminate it first");
    }
    let status = match client.ask(&Request::Status) {
        Ok(Reply::Status(status)) => status,
        _ => {
            eprintln!("mosixctl: no mosixd can report whether process {pid} of {} still runs: make sure that it does not", clean(home));
            return Ok(true);
        }
    };
    let Some(row) = status.nodes.iter().find(|row| row.name == *home && row.name != status.this_node) else {
        return Ok(*home == status.this_node);
    };
    if ["up", "closed", "incompatible"].contains(&row.state.as_str()) {
        bail!("{home} is up, where process {pid} may still run, or be known: restore it there, or terminate it and add --force");
    }
    // Those of a lost home run on for so long where they are guests.
    let left_s = (*lease_ms as f64 * 1.25 / 1000.0) - row.age_s.unwrap_or(f64::INFINITY);
    if left_s > 0.0 {
        bail!("{home} has just been lost, and process {pid} may keep running elsewhere for {left_s:.0} s: try again then");
    }
    Ok(false)
}

/// This node's PID of the saved process, if that runs in the PID namespace of a job.
fn resumed_as(saved: &Checkpoint) -> Option<i32> {
    let uid = |pid: i32| procfs::number(&procfs::text(pid, "status").ok()?, "Uid");
    let is_same = |pid: &i32| procfs::innermost_pid(*pid) == Some(saved.pid) && uid(*pid) == Some(saved.uid);
    procfs::pids().ok()?.into_iter().filter(is_same).find(|pid| JobNamespace::of(*pid).is_some())
}

/// A process that has a number of the saved ones.
pub(super) struct Taken {
    pub(super) pid: i32,
    pub(super) name: String,
    /// It may be one of the saved processes, or a copy of one.
    pub(super) is_same: bool,
}

/// The first process that may be a saved one, or else the first that has its number.
pub(super) fn taken(saved: &Checkpoint, is_home: bool) -> Option<Taken> {
    let now_s = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64();
    let boot_s = now_s - ClockId::CLOCK_BOOTTIME.now().map_or(0.0, |since| Duration::from(since).as_secs_f64());
    let look = |pid: &i32| {
        let stat = Stat::read(pid).ok()?;
        let (name, started_s) = (stat.name().to_owned(), boot_s + stat.start_ticks()? as f64 / procfs::TICKS_PER_S as f64);
        // It had this number at the time of the checkpoint, whatever it is called now.
        let is_original = is_home && started_s * 1000.0 <= saved.time_ms as f64;
        let is_same = !stat.has_exited() && (is_original || *pid == saved.pid && name == saved.command);
        Some(Taken { pid: *pid, name, is_same })
    };
    saved.processes.iter().filter_map(look).min_by_key(|taken| !taken.is_same)
}
