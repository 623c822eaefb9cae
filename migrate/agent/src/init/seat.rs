//! A *seat* is the part of a guest's surroundings that can serve several jobs, one after the other: the namespaces, the mounts, and the servers of
//! files.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::io::{self, ErrorKind};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::{Duration, Instant};
use std::{fs, iter};

use anyhow::{Context, Result, ensure};
use mosix_protocol::agent::{ClockOffsets, ProtocolError, Setup, Site, ToAgent, Trees};
use mosix_sys::procfs;
use nix::mount::{MsFlags, mount};
use nix::poll::{PollFd, PollFlags, poll};
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};

use crate::control::Control;
use crate::files::{Files, Home, Replacements};
use crate::migration::clocks;
use crate::network::resolver;
use crate::processes::stat_files;
use crate::sys;
use crate::workshop::WORKSHOP;

/// Time limit for the helpers of a job to exit.
const EXIT_LIMIT: Duration = Duration::from_secs(5);
/// The helper of a split is no child of init, so its exit sends no signal.
const POLL_MS: u8 = 50;

pub(super) struct Seat {
    pub(super) control: Control,
    pub(super) sigchld: SignalFd,
    pub(super) files: Files,
    pub(super) fixtures: Fixtures,
}

/// What a seat has without a job.
pub(super) struct Fixtures {
    pids: Vec<i32>,
    /// In the workshop.
    names: BTreeSet<OsString>,
    /// Those of the last job.
    clocks: ClockOffsets,
}

impl Seat {
    /// Makes the seat for the first job, and returns the ends of that job's served files. The caller must have one thread.
    pub(super) fn create(control: UnixStream, home: Home, setup: &mut Setup, trees: Trees, is_home: bool) -> Result<(Self, Replacements)> {
        let criu = fs::File::open(&setup.criu).with_context(|| format!("cannot open {}", setup.criu))?;
        prepare_namespaces(setup)?;
        crate::files::node_files::keep_criu(criu).context("cannot keep CRIU reachable")?;
        let sigchld = watch_children()?;
        stat_files::start(setup).context("cannot start the server of /proc/PID/stat")?;
        // Before any path in home's directories is looked up.
        let (files, ends) = Files::start(setup, trees, home, is_home)?;
        let fixtures = Fixtures { pids: procfs::pids()?, names: names_in(Path::new(WORKSHOP))?, clocks: setup.clocks };
        Ok((Self { control: Control::new(control), sigchld, files, fixtures }, ends))
    }

    /// Removes the helpers and files of the job that has ended.
    pub(super) fn clear(&mut self) -> Result<()> {
        self.files.end_job(self.control.outputs());
        let deadline = Instant::now() + EXIT_LIMIT;
        loop {
            while let Ok(Some(_)) = self.sigchld.read_signal() {}
            // The children of a killed helper become ours.
            iter::from_fn(|| sys::wait_child(-1, false)).for_each(drop);
            let helpers: Vec<i32> = procfs::pids()?.into_iter().filter(|pid| !self.fixtures.pids.contains(pid)).collect();
            if helpers.is_empty() {
                break;
            }
            ensure!(Instant::now() < deadline, "the processes {helpers:?} of the last job do not end");
            helpers.iter().for_each(|pid| drop(mosix_sys::sys::kill(*pid, libc::SIGKILL)));
            poll(&mut [PollFd::new(self.sigchld.as_fd(), PollFlags::POLLIN)], POLL_MS)?;
        }
        remove_others(Path::new(WORKSHOP), &self.fixtures.names).context("cannot remove the files of the last job")
    }

    /// Waits for the first orders of the next job. `None`: the shim has none.
    pub(super) fn await_job(&mut self) -> Result<Option<(Site, Setup, Trees)>> {
        let mut site = None;
        loop {
            match (self.control.hear(), site) {
                (Ok(ToAgent::Site(next)), _) => site = Some(next),
                (Ok(ToAgent::Setup(setup, trees)), Some(site)) => return Ok(Some((site, *setup, trees))),
                (Ok(other), _) => self.files.note_job(&other),
                (Err(ProtocolError::Io(error)), _) if error.kind() == ErrorKind::UnexpectedEof => return Ok(None),
                (Err(error), _) => return Err(error).context("mosix-shim has disconnected"),
            }
        }
    }

    /// Adapts the seat to that job, and returns the ends of its served files.
    pub(super) fn admit(&mut self, setup: &mut Setup) -> Result<Replacements> {
        let last = std::mem::replace(&mut self.fixtures.clocks, setup.clocks);
        clocks::change(last, setup.clocks).context("cannot set the guest's clocks")?;
        nix::unistd::sethostname(&setup.hostname).context("cannot set the host name")?;
        self.files.begin_job(setup)
    }
}

fn prepare_namespaces(setup: &Setup) -> Result<()> {
    const NONE: Option<&str> = None;
    // Not private: what the node mounts later must be seen here, or an automounted folder ends in ELOOP.
    mount(NONE, "/", NONE, MsFlags::MS_REC | MsFlags::MS_SLAVE, NONE).context("cannot isolate the guest's mounts from the node")?;
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
    mount(Some("proc"), "/proc", Some("proc"), flags, NONE).context("cannot mount /proc")?;
    crate::channels::devpts::mount()?;
    crate::workshop::make()?;
    resolver::show(setup).context("cannot show home's resolver to the guest")?;
    nix::unistd::sethostname(&setup.hostname).context("cannot set the host name")
}

fn watch_children() -> Result<SignalFd> {
    let mut mask = SigSet::empty();
    mask.add(Signal::SIGCHLD);
    mask.thread_block()?;
    Ok(SignalFd::with_flags(&mask, SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC)?)
}

fn names_in(directory: &Path) -> io::Result<BTreeSet<OsString>> {
    fs::read_dir(directory)?.map(|entry| Ok(entry?.file_name())).collect()
}

fn remove_others(directory: &Path, kept: &BTreeSet<OsString>) -> io::Result<()> {
    for path in names_in(directory)?.difference(kept).map(|name| directory.join(name)) {
        if fs::symlink_metadata(&path)?.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) }?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_files_of_the_job_are_removed() {
        let workshop = tempfile::tempdir().unwrap();
        let path = |name: &str| workshop.path().join(name);
        fs::create_dir(path("node")).and_then(|()| fs::write(path("node/criu"), "")).unwrap();
        let kept = names_in(workshop.path()).unwrap();
        fs::create_dir(path("parked")).and_then(|()| fs::write(path("parked/open"), "")).unwrap();
        std::os::unix::fs::symlink("node", path("link")).unwrap();
        remove_others(workshop.path(), &kept).unwrap();
        assert!(names_in(workshop.path()).unwrap() == kept && path("node/criu").exists());
    }
}
