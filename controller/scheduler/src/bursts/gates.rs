//! Starts and ends the gates: processes that hold the new jobs of a burst before their first instruction, so that a destination can execute them.
//!
//! A burst gets one for its program. It gets a second one if each job has a *driver*: a parent that was started only to run it, as `gcc` is for `cc1`.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io::Write;
use std::net::Shutdown;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::Result;
use mosix_sys::procfs::{self, Stat, TICKS_PER_S};
use tokio::io::AsyncReadExt;
use tokio::sync::Notify;
use tokio::task::{spawn_blocking, spawn_local};

use super::jobs::Kind;
use crate::programs::Program;

/// Interval of [`Gates::beat`]. A gate dies after one second without it.
pub(super) const HEARTBEAT: Duration = Duration::from_millis(200);
/// Maximum number of bursts with gates.
const MAX_BURSTS: usize = 8;
/// Pause before a gate that has failed is started again.
const RETRY: Duration = Duration::from_secs(5);

/// What the gates of a burst watch.
pub(super) struct Programs {
    job: PathBuf,
    driver: Option<(PathBuf, Program)>,
}

enum Entry {
    /// It has failed, or its programs are being looked for.
    Closed {
        until: Instant,
    },
    Open {
        gates: Vec<Gate>,
        driver: Option<Program>,
    },
}

/// The sending half of a gate's socket. The gate exits when this is dropped.
struct Gate(UnixStream);

impl Drop for Gate {
    fn drop(&mut self) {
        let _ = self.0.shutdown(Shutdown::Write);
    }
}

pub(super) struct Gates {
    /// `None` if this node can have no gates.
    shim: Option<PathBuf>,
    bursts: BTreeMap<Kind, Entry>,
    /// Processes that the gates have held.
    caught: Rc<RefCell<Vec<i32>>>,
    wake: Rc<Notify>,
    beaten: Instant,
}

impl Gates {
    /// `wake` is notified of each held process.
    pub(super) fn new(shim: Option<PathBuf>, wake: Rc<Notify>) -> Self {
        Self { shim, bursts: BTreeMap::new(), caught: Rc::default(), wake, beaten: Instant::now() }
    }

    pub(super) fn is_any_open(&self) -> bool {
        self.bursts.values().any(|entry| matches!(entry, Entry::Open { .. }))
    }

    pub(super) fn take_caught(&self) -> Vec<i32> {
        self.caught.take()
    }

    /// The burst whose jobs have drivers of this kind.
    pub(super) fn driven_by(&self, own: &Kind) -> Option<&Kind> {
        let drives = |kind: &Kind, driver: &Program| (kind.uid, kind.session, driver) == (own.uid, own.session, &own.program);
        self.bursts
            .iter()
            .find(|(kind, entry)| matches!(entry, Entry::Open { driver: Some(driver), .. } if drives(kind, driver)))
            .map(|(kind, _)| kind)
    }

    /// Ends the gates of all bursts but the `wanted` ones, and keeps the others alive.
    pub(super) fn beat(&mut self, now: Instant, wanted: impl Fn(&Kind) -> bool) {
        let is_due = now >= self.beaten + HEARTBEAT;
        if is_due {
            self.beaten = now;
        }
        self.bursts.retain(|kind, entry| match entry {
            Entry::Closed { until } => now < *until,
            Entry::Open { gates, .. } => {
                if is_due && gates.iter().any(|gate| (&gate.0).write(&[0]).is_err()) {
                    *entry = Entry::Closed { until: now + RETRY };
                }
                wanted(kind)
            }
        });
    }

    /// Returns whether the caller should look for the programs of this burst, and [open](Self::open) its gates.
    pub(super) fn claim(&mut self, kind: &Kind, now: Instant) -> bool {
        let is_free = self.shim.is_some() && self.bursts.len() < MAX_BURSTS && !self.bursts.contains_key(kind);
        self.bursts.extend(is_free.then(|| (kind.clone(), Entry::Closed { until: now + RETRY })));
        is_free
    }

    /// `None`: the sibling that should show the programs has ended, and another one may be asked.
    pub(super) fn open(&mut self, kind: Kind, programs: Option<Programs>) {
        let Some(Programs { job, driver }) = programs else { return drop(self.bursts.remove(&kind)) };
        let (path, driver) = driver.unzip();
        match [job].iter().chain(&path).map(|path| self.start(&kind, path)).collect() {
            Ok(gates) => drop(self.bursts.insert(kind, Entry::Open { gates, driver })),
            Err(error) => tracing::warn!("cannot start a gate, so CRIU moves the jobs of a burst: {error:#}"),
        }
    }

    fn start(&self, kind: &Kind, program: &Path) -> Result<Gate> {
        let (ours, theirs) = UnixStream::pair()?;
        ours.set_nonblocking(true)?;
        let mut reports = tokio::net::UnixStream::from_std(ours.try_clone()?)?;
        let mut child = Command::new(self.shim.as_deref().unwrap_or(Path::new("")))
            .arg("--gate")
            .arg(program)
            .args(["--uid", &kind.uid.to_string(), "--session", &kind.session.to_string()])
            .stdin(Stdio::from(OwnedFd::from(theirs.try_clone()?)))
            .stdout(Stdio::from(OwnedFd::from(theirs)))
            .spawn()?;
        let (caught, wake) = (self.caught.clone(), self.wake.clone());
        spawn_local(async move {
            let mut pid = [0; 4];
            while reports.read_exact(&mut pid).await.is_ok() {
                caught.borrow_mut().push(i32::from_ne_bytes(pid));
                wake.notify_one();
            }
            spawn_blocking(move || child.wait());
        });
        Ok(Gate(ours))
    }
}

impl Programs {
    /// Those of a running job. `may_leave` says whether its driver could. Can block. `None`: the job has ended.
    pub(super) fn of(pid: i32, may_leave: impl FnOnce(i32) -> bool) -> Option<Self> {
        let (job, own) = (executed_file(pid)?, Stat::read(pid).ok()?);
        let driver = || {
            let parent = Stat::read(own.ppid()?).ok()?;
            let ppid = parent.pid()?;
            let is_driver = procfs::threads(ppid).ok()? == [ppid]
                && procfs::children(ppid, ppid).ok()? == [pid]
                && parent.session() == own.session()
                && own.start_ticks()? <= parent.start_ticks()? + TICKS_PER_S;
            (is_driver && may_leave(ppid)).then_some(())?;
            Some((executed_file(ppid).filter(|file| *file != job)?, Program::of(ppid.cast_unsigned(), parent.name())))
        };
        Some(Self { driver: driver(), job })
    }
}

/// The file that a process has passed to execve(2): its program, or its script.
fn executed_file(pid: i32) -> Option<PathBuf> {
    let executed = mosix_sys::procfs::executed_path(pid).ok().map(|path| Path::new(&format!("/proc/{pid}/cwd")).join(path));
    // The process may have left the directory to which that path is relative.
    executed.and_then(|path| path.canonicalize().ok()).or_else(|| std::fs::read_link(format!("/proc/{pid}/exe")).ok())
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;

    #[test]
    fn a_parent_with_one_child_is_its_driver() {
        let mut parent = Command::new("timeout").args(["100", "cat"]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let (ppid, mut input) = (parent.id().cast_signed(), parent.stdin.take().unwrap());
        input.write_all(b"x").and_then(|()| parent.stdout.as_mut().unwrap().read_exact(&mut [0])).unwrap();
        let pid = procfs::children(ppid, ppid).unwrap()[0];
        let found = Programs::of(pid, |asked| asked == ppid).unwrap();
        assert!(found.job.ends_with("cat") && found.driver.unwrap().0.ends_with("timeout"));
        assert!(Programs::of(pid, |_| false).unwrap().driver.is_none());
        assert!(Programs::of(ppid, |_| true).unwrap().driver.is_none(), "the test has several threads");
        drop(input);
        parent.wait().unwrap();
    }
}
