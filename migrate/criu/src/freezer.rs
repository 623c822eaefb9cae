//! A cgroup-v2 group that can hold still what is in it, and the dump that ends with the tree held there.
//!
//! Why the freezer and not SIGSTOP: it is invisible to the parent's wait(2) and to the program. Why in CRIU's `post-dump`
//! stage: CRIU's own stop ends when the dump ends; freezing while CRIU still holds the tasks means that the original executes
//! not one instruction after the state that was dumped.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use mosix_sys::cgroup::Cgroup;
use mosix_sys::modes;
use mosix_sys::waits::{DumpedWaits, repeat_waits};
use rustix::fs::{XattrFlags, getxattr, removexattr, setxattr};
use rustix::io::Errno;

use crate::descriptors::RaisedLimits;
use crate::images::calls::change_waits;
use crate::images::partial::PartialCalls;
use crate::swrk::{CriuError, Reply, Stage};
use crate::{Criu, DumpOptions, DumpRequest};

/// Start of the name of the cgroup in which a job is frozen while it is parked or handed over.
pub const JOB_PREFIX: &str = "mosix-saving-";

/// Extended attribute of a freezer's folder: see [`Freezer::set_committed`].
const COMMITTED: &str = "user.mosix.committed";

/// One cgroup-v2 folder used as a freezer.
#[derive(Debug, Clone)]
pub struct Freezer {
    cgroup: Cgroup,
}

impl Freezer {
    /// A freezer at an existing or new cgroup folder; makes it if it is missing.
    ///
    /// # Errors
    /// From mkdir(2).
    pub fn create(dir: impl Into<PathBuf>) -> io::Result<Self> {
        let dir = dir.into();
        match modes::create_public_dirs(&dir) {
            Ok(()) => Ok(Self::known(dir)),
            Err(error) => Err(io::Error::new(error.kind(), format!("cannot create the cgroup {}: {error}", dir.display()))),
        }
    }

    /// Like [`Self::create`], but never creates the parent: a guest's cgroup that has just been removed must not reappear.
    ///
    /// # Errors
    /// From mkdir(2).
    pub fn create_child(dir: impl Into<PathBuf>) -> io::Result<Self> {
        let dir = dir.into();
        match modes::create_public_dir(&dir) {
            Ok(()) => Ok(Self::known(dir)),
            Err(error) => Err(io::Error::new(error.kind(), format!("cannot create the cgroup {}: {error}", dir.display()))),
        }
    }

    /// One that was made before, and may be gone by now: then it stays so.
    pub fn known(dir: impl Into<PathBuf>) -> Self {
        Self { cgroup: Cgroup::new(dir) }
    }

    /// The cgroup folder.
    pub fn dir(&self) -> &Path {
        self.cgroup.dir()
    }

    /// Moves a process with all its threads into the group.
    ///
    /// # Errors
    /// From the kernel; the process stays where it was.
    pub fn enter(&self, pid: i32) -> io::Result<()> {
        enter_cgroup(self.dir(), pid)
    }

    /// Holds everything in the group; returns at once, the hold takes effect as each task leaves the kernel (or CRIU's stop).
    ///
    /// # Errors
    /// From the kernel.
    pub fn freeze(&self) -> io::Result<()> {
        self.cgroup.freeze().map_err(|error| self.unwritten("1", &error))
    }

    /// Thaws the cgroup; blocked system calls resume. A cgroup that is gone held nobody.
    ///
    /// # Errors
    /// From the kernel: processes may still be frozen.
    pub fn thaw(&self) -> io::Result<()> {
        /// For each process. One that does not stand still yet in spite of its freezer learns of it.
        const LIMIT: Duration = Duration::from_millis(100);
        if self.cgroup.is_freezing().unwrap_or(false) {
            self.members().into_iter().for_each(|pid| drop(repeat_waits(pid, LIMIT)));
        }
        self.thaw_killed()
    }

    /// Thaws the cgroup without tracing its processes, whose system calls no longer matter.
    ///
    /// # Errors
    /// As [`Self::thaw`].
    pub fn thaw_killed(&self) -> io::Result<()> {
        match self.cgroup.thaw() {
            Err(error) if is_gone(&error) => Ok(()),
            result => result.map_err(|error| self.unwritten("0", &error)),
        }
    }

    /// Records whether a copy of the frozen processes may be running elsewhere. The mark is an attribute of the cgroup: it survives a crash of
    /// the caller, needs no disk space, and disappears with the freezer.
    ///
    /// # Errors
    /// From the kernel; the mark is unchanged.
    pub fn set_committed(&self, is_committed: bool) -> io::Result<()> {
        if is_committed {
            return Ok(setxattr(self.dir(), COMMITTED, b"1", XattrFlags::empty())?);
        }
        match removexattr(self.dir(), COMMITTED) {
            Err(Errno::NODATA | Errno::NOENT) => Ok(()),
            result => Ok(result?),
        }
    }

    /// Reads the mark of [`Self::set_committed`].
    ///
    /// # Errors
    /// From the kernel: the processes must then stay frozen.
    pub fn is_committed(&self) -> io::Result<bool> {
        match getxattr(self.dir(), COMMITTED, &mut [0_u8; 1]) {
            Ok(_) => Ok(true),
            Err(Errno::NODATA | Errno::NOENT) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    /// Pids in the group; none if the kernel does not tell.
    pub fn members(&self) -> Vec<i32> {
        self.read_members().unwrap_or_default()
    }

    /// Pids in the group, for who takes it that the others have ended.
    ///
    /// # Errors
    /// From the kernel, e.g. for want of a descriptor. That the group is gone is none: nobody is in it.
    pub fn read_members(&self) -> io::Result<Vec<i32>> {
        self.cgroup.processes().or_else(|error| if is_gone(&error) { Ok(Vec::new()) } else { Err(error) })
    }

    /// Kills everybody in the group at once, frozen or not, with those that are just being started.
    ///
    /// # Errors
    /// From the kernel: some may live. That the group is gone is none.
    pub fn kill(&self) -> io::Result<()> {
        fs::write(self.dir().join("cgroup.kill"), "1").or_else(|error| if is_gone(&error) { Ok(()) } else { Err(error) })
    }

    /// Whether there are processes in it, or in groups below it.
    pub fn holds_anybody(&self) -> bool {
        self.cgroup.is_populated().unwrap_or_else(|_| !self.members().is_empty())
    }

    /// Removes the empty group; one that is still emptying is tried for a short time.
    pub fn remove(&self) {
        self.remove_within(Duration::from_millis(100));
    }

    /// The same with more patience: on a starved machine a process that was killed stays in the group for as long as the kernel takes to give back
    /// its memory. Returns whether the group is gone.
    pub fn remove_within(&self, patience: Duration) -> bool {
        let started = Instant::now();
        loop {
            let waited = started.elapsed();
            match fs::remove_dir(self.dir()) {
                Ok(()) => return true,
                Err(error) if error.raw_os_error() == Some(nix::errno::Errno::EBUSY as i32) && waited < patience => {
                    std::thread::sleep((waited / 20).clamp(Duration::from_millis(2), Duration::from_millis(100)));
                }
                Err(error) => return error.kind() == io::ErrorKind::NotFound,
            }
        }
    }

    fn unwritten(&self, value: &str, error: &io::Error) -> io::Error {
        io::Error::new(error.kind(), format!("cannot write {value} to {}/cgroup.freeze: {error}", self.dir().display()))
    }
}

/// Name of the cgroup below a guest's whose processes must not run when CRIU detaches from them. The agent freezes it, if it exists.
pub const WAITING_ROOM: &str = "waiting";

/// The cgroup was removed: before its file was opened, or after.
fn is_gone(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::ENOENT | libc::ENODEV))
}

/// Moves a process into a cgroup folder of either version.
///
/// # Errors
/// From the kernel, with the folder's name.
pub fn enter_cgroup(dir: &Path, pid: i32) -> io::Result<()> {
    fs::write(dir.join("cgroup.procs"), pid.to_string())
        .map_err(|error| io::Error::new(error.kind(), format!("cannot move process {pid} to {}: {error}", dir.display())))
}

/// The same, for one that may just end, and then needs no group any more.
///
/// # Errors
/// From the kernel, with the folder's name.
pub fn enter_or_gone(dir: &Path, pid: i32) -> io::Result<()> {
    enter_cgroup(dir, pid).or_else(|error| if Path::new(&format!("/proc/{pid}")).exists() { Err(error) } else { Ok(()) })
}

fn is_stopped(pid: i32) -> bool {
    mosix_sys::procfs::status(pid).is_ok_and(|status| status.state == 'T')
}

/// A tree that has been dumped and is held.
#[derive(Debug, Clone, Copy)]
pub struct Held {
    /// When CRIU had stopped it: nothing of it has run since.
    pub since: Instant,
}

/// Where a dump is, for whoever works beside it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Moment {
    /// CRIU has been started and has touched nothing.
    Before,
    /// All threads are stopped; CRIU waits for the answer, so it should come soon.
    Stopped,
    /// The images are complete and the tree is frozen. CRIU still holds it, and lets go after the answer.
    Held {
        /// When CRIU had stopped it.
        since: Instant,
    },
}

/// Dumps the tree of `request.pid`, all of which must be in `freezer` already, and leaves it frozen there. `beside` is called at each
/// [`Moment`]; an error of it is a veto.
///
/// Once they are stopped the processes are in `dump_cgroups`, so that a CPU quota does not stretch the blackout while CRIU runs code of its own in them;
/// the caller moves them back if the move is given up. They never run code of their own there.
///
/// Once [`Moment::Held`] has been answered with yes the dump counts as done, whatever becomes of the rest of CRIU's run: others may have
/// started the copy by then, so the original must not run.
///
/// # Errors
/// The process runs on: the freezer is thawed. If CRIU is killed, it lets go of the threads before the freeze:
/// calls in which they waited may then end with EINTR or a short count.
pub fn dump_and_hold(
    criu: &Criu,
    request: &DumpRequest<'_>,
    options: &DumpOptions<'_>,
    freezer: &Freezer,
    dump_cgroups: &[PathBuf],
    deadline: Duration,
    beside: &mut dyn FnMut(Moment) -> Result<(), String>,
) -> Result<Held, CriuError> {
    let (mut since, mut is_held) = (Instant::now(), false);
    let (mut partial, mut waits, mut limits) = (PartialCalls::default(), DumpedWaits::default(), RaisedLimits::default());
    let mut passing = None;
    let mut text = |error: io::Error| {
        passing = (error.kind() == io::ErrorKind::WouldBlock).then(|| CriuError::Passing(error.to_string()));
        error.to_string()
    };
    let result = criu.dump(request, options, deadline, &mut |stage| {
        let done = match stage {
            Stage::PreDump => beside(Moment::Before).and_then(|()| {
                let members = freezer.members();
                for &pid in &members {
                    let _ = mosix_sys::visit::lasting_tracer(pid);
                    // CRIU knows no other stops than those by SIGSTOP and SIGTSTP. What cannot be helped it will refuse.
                    if is_stopped(pid) {
                        let _ = mosix_sys::forget_terminal_stop(pid, deadline);
                    }
                }
                DumpedWaits::before_stop(&members).map(|found| waits = found).map_err(&mut text)
            }),
            Stage::QueryExtFiles => {
                since = Instant::now();
                let enter = |dir: &PathBuf| freezer.members().into_iter().try_for_each(|pid| enter_or_gone(dir, pid));
                let entered = waits.at_stop(&freezer.members()).and_then(|()| dump_cgroups.iter().try_for_each(enter));
                partial = PartialCalls::prepare(&freezer.members());
                let agreed = entered.map_err(&mut text).and_then(|()| beside(Moment::Stopped));
                let mut raise = || freezer.members().into_iter().try_for_each(|pid| limits.raise(pid)).map_err(|error| error.to_string());
                let agreed = agreed.and_then(|()| raise());
                // The thaw repairs the calls that the stop has ended.
                agreed.inspect_err(|_| drop(freezer.freeze()))
            }
            Stage::PostDump => {
                let frozen = freezer.freeze().map_err(|error| error.to_string());
                let dir = request.images_dir;
                let updated =
                    partial.update_images(dir).and_then(|()| change_waits(dir, &waits.changes())).and_then(|()| limits.update_images(dir));
                limits.restore();
                let complete = frozen.and_then(|()| updated.map_err(|error| error.to_string()));
                let held = complete.and_then(|()| beside(Moment::Held { since }));
                is_held = held.is_ok();
                held
            }
            Stage::DumpFailed => {
                // CRIU's own reason is the one to report.
                let _ = freezer.freeze();
                Ok(())
            }
            _ => Ok(()),
        };
        match done {
            Ok(()) => Reply::Continue,
            Err(reason) => Reply::Veto(reason),
        }
    });
    limits.restore();
    if freezer.cgroup.is_freezing().unwrap_or(false) {
        waits.change_originals();
    }
    match result {
        Ok(()) => Ok(Held { since }),
        Err(_) if is_held => Ok(Held { since }),
        Err(error) => {
            // Best effort on the way out; if even this write fails the group has gone, and with it the hold.
            let _ = freezer.thaw();
            Err(passing.unwrap_or(error))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_that_is_gone_holds_nobody() {
        let dir = tempfile::tempdir().unwrap();
        let gone = Freezer::known(dir.path().join("gone"));
        gone.thaw().unwrap();
        gone.set_committed(false).unwrap();
        assert!(gone.set_committed(true).is_err() && !gone.is_committed().unwrap());
        assert!(gone.freeze().unwrap_err().to_string().contains("cannot write 1 to"));
        assert!(is_gone(&io::Error::from_raw_os_error(libc::ENODEV)) && !is_gone(&io::Error::from_raw_os_error(libc::EACCES)));
    }
}
