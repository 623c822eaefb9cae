//! The keeper of a job: [`restore`]s it as its child, and [`serve`]s it until its last process has exited, or it has been saved again.

mod restore;
mod serve;
mod signals;
mod streams;

use std::io::{BufRead, BufReader, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use mosix_api::jobs::{Input, Stream};
use mosix_criu::freezer::{Freezer, enter_cgroup};
use mosix_criu::images::numbers_in;
use nix::sys::signal::SigSet;
use serde::{Deserialize, Serialize};

use crate::Site;
use crate::joint::Pace;
use crate::launch;
use crate::links::Examination;
use crate::store::Folder;
use crate::store::output::Log;

/// A job to resume. If its PIDs are in use, the keeper is started in new PID and mount namespaces.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Order {
    /// The epoch in which it is to run.
    pub epoch: u32,
    /// Its files may have changed.
    pub force: bool,
}

/// A line of JSON to the keeper's socket. Each has a connection of its own, and is answered by a [`Reply`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Request {
    /// Closes the connection when the log ends behind this offset, or the number of roots that have ended is not this one.
    Await(u64, usize),
    /// Writes as much input as fits, and answers with that length.
    Write(Input),
    /// Sets the rows and columns of the terminal.
    Resize(u16, u16),
    /// The job is frozen: writes all its output to disk.
    Flush,
}

/// The keeper's answer.
pub type Reply = Result<Option<usize>, String>;

/// Sends a request to the keeper of a job.
pub fn send(folder: &Folder, request: &Request) -> Result<UnixStream> {
    let mut keeper = folder.with_socket(UnixStream::connect).context("the job's keeper has exited")?;
    keeper.write_all(format!("{}\n", serde_json::to_string(request)?).as_bytes())?;
    Ok(keeper)
}

/// The same, and waits for the answer.
pub fn ask(folder: &Folder, request: &Request) -> Result<Option<usize>> {
    let mut line = String::new();
    BufReader::new(send(folder, request)?).read_line(&mut line)?;
    serde_json::from_str::<Reply>(&line).context("the job's keeper has exited")?.map_err(anyhow::Error::msg)
}

/// `sockets` are the job's Unix connections to other jobs.
pub(crate) fn keep(site: &Site, folder: &Folder, order: &Order, pace: Pace, sockets: Vec<OwnedFd>) -> Result<()> {
    let _lock = folder.lock("keeper")?;
    let job = Examination::load(folder)?;
    // `provide_files` reports damaged images.
    detach(site, numbers_in(&folder.images()).unwrap_or_default().pop_last().unwrap_or(1))?;
    let _cgroup = OwnCgroup::enter(site, folder)?;
    let mut streams = streams::Streams::create(folder, &job.layout, sockets)?;
    let keeper = serve::Keeper::new(site, folder, order.epoch)?;
    let manifest = restore::provide_files(site, folder, order, &job)?;
    // From here on, other jobs take their locks.
    pace.barrier(Ok(()))?;
    // The saved versions of upgraded libraries live as long as this.
    let _images = restore::restore(site, folder, order, &job, &manifest, &mut streams)?;
    crate::answer(Ok(()));
    let has_lost_terminal = job.has_shell() && job.links.boot != crate::store::boot();
    keeper.serve(streams, has_lost_terminal.then_some(manifest.checkpoint.pid));
    Ok(())
}

/// The keeper of a job that has no images.
pub(crate) fn start(site: &Site, folder: &Folder) -> Result<()> {
    let _lock = folder.lock("keeper")?;
    detach(site, 1)?;
    let _cgroup = OwnCgroup::enter(site, folder)?;
    let mut launch = launch::load(folder)?.context("the job has been removed")?;
    let has_run = folder.record()?.is_some_and(|record| !record.roots.is_empty());
    let (pid, outputs) = launch::spawn(&launch, &site.limits)?;
    let commit = || {
        if has_run {
            let why = if launch::has_rebooted(&launch) { "its home went down" } else { "its keeper was killed" };
            Log::open(folder)?.append(Stream::Stderr, launch::take_retry(&mut launch, folder, why)?.as_bytes())?;
        }
        let streams = streams::Streams::of_outputs(outputs)?;
        crate::answer(Ok(pid));
        std::io::copy(&mut std::io::stdin(), &mut std::io::sink())?;
        let record = folder.record()?.filter(|record| record.roots == [pid]).context("mosixd has not committed the job")?;
        anyhow::Ok((serve::Keeper::new(site, folder, record.ledger.epoch)?, streams))
    };
    let (keeper, streams) = commit().inspect_err(|_| kill_descendants())?;
    crate::answer(Ok(()));
    keeper.serve(streams, None);
    Ok(())
}

/// The cgroup of a job with retries. It holds what is left of an attempt whose keeper was killed.
struct OwnCgroup(Freezer);

impl OwnCgroup {
    /// Ends the processes of the last attempt first.
    fn enter(site: &Site, folder: &Folder) -> Result<Option<Self>> {
        const EXIT_TIMEOUT: Duration = Duration::from_secs(60);
        if launch::load(folder)?.is_none_or(|launch| launch.start.retries == 0) {
            return Ok(None);
        }
        let dir = site.cgroups[2].join(folder.0.file_name().context("the job has no name")?);
        let left = Freezer::known(&dir);
        left.kill()?;
        ensure!(left.remove_within(EXIT_TIMEOUT) || !left.holds_anybody(), "the processes of its last attempt do not exit");
        let own = Freezer::create(dir)?;
        own.enter(0)?;
        Ok(Some(Self(own)))
    }
}

impl Drop for OwnCgroup {
    fn drop(&mut self) {
        if self.0.dir().parent().is_some_and(|parent| enter_cgroup(parent, 0).is_ok()) {
            self.0.remove();
        }
    }
}

/// A keeper adopts the children of each process that it kills.
fn kill_descendants() {
    let own = std::process::id().cast_signed();
    loop {
        for child in mosix_sys::procfs::children(own, own).unwrap_or_default() {
            // It cannot have been reaped.
            let _ = nix::sys::signal::kill(nix::unistd::Pid::from_raw(child), nix::sys::signal::SIGKILL);
        }
        if nix::sys::wait::wait() == Err(nix::Error::ECHILD) {
            return;
        }
    }
}

/// Runs as PID 1 of a namespace that several jobs share.
pub(crate) fn hold_namespace(site: &Site, highest_pid: i32) -> Result<()> {
    let outer_pid: i32 = std::fs::read_link("/proc/self")?.to_string_lossy().parse()?;
    detach(site, highest_pid)?;
    crate::answer(Ok(outer_pid));
    std::io::copy(&mut std::io::stdin(), &mut std::io::sink())?;
    while nix::sys::wait::wait() != Err(nix::Error::ECHILD) {}
    Ok(())
}

/// Leaves the daemon's session and cgroup. Signals are blocked: those of the terminal and of a shutdown are for the job.
fn detach(site: &Site, highest: i32) -> Result<()> {
    if std::process::id() == 1 {
        crate::restorer::prepare_namespaces(highest)?;
    }
    nix::sys::prctl::set_name(&std::ffi::CString::new(crate::NAME)?)?;
    nix::sys::prctl::set_child_subreaper(true)?;
    nix::unistd::setsid()?;
    SigSet::all().thread_block()?;
    Freezer::create(&site.cgroups[2])?.enter(0)?;
    Ok(mosix_attributes::oom::unprotect_self()?)
}
