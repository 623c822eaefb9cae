//! What signals tell a keeper: exits of its children, the news of [`mosix_sys::keeper`], and a shutdown.

use std::collections::BTreeMap;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use anyhow::Result;
use mosix_sys::keeper::{CARRY, LOSS, RELEASE};
use mosix_sys::procfs::{self, Stat};
use mosix_sys::sys::pidfd_open;
use nix::sys::signal::SigSet;
use nix::sys::signalfd::{SfdFlags, SignalFd};

pub(super) struct Signals {
    queue: SignalFd,
    /// The shims that carry processes of the job, by PID.
    carriers: BTreeMap<i32, Carrier>,
    /// SIGTERM has come: the machine shuts down.
    pub(super) is_shutdown: bool,
}

struct Carrier {
    groups: usize,
    /// `None` if it had exited when its signal was read.
    pidfd: Option<OwnedFd>,
}

impl Signals {
    /// The caller has blocked all signals.
    pub(super) fn new() -> Result<Self> {
        let queue = SignalFd::with_flags(&SigSet::all(), SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC)?;
        Ok(Self { queue, carriers: BTreeMap::new(), is_shutdown: false })
    }

    /// One of them is readable when there is news.
    pub(super) fn descriptors(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        self.carriers.values().filter_map(|carrier| carrier.pidfd.as_ref()).map(AsFd::as_fd).chain([self.queue.as_fd()])
    }

    /// Whether a process has been lost since the last call.
    pub(super) fn take_loss(&mut self) -> bool {
        let has_loss = self.read();
        let dead: Vec<i32> = self.carriers.iter().filter(|(pid, it)| it.pidfd.is_none() || is_dying(**pid)).map(|(pid, _)| *pid).collect();
        // A shim that exits in order has released its groups by now.
        let has_late_loss = self.read();
        dead.iter().filter_map(|pid| self.carriers.remove(pid)).count() > 0 || has_loss || has_late_loss
    }

    /// Empties the queue. Returns whether a loss was reported.
    fn read(&mut self) -> bool {
        let mut has_loss = false;
        while let Ok(Some(signal)) = self.queue.read_signal() {
            // 0 if the sender is in another PID namespace.
            let sender = signal.ssi_pid.cast_signed();
            match signal.ssi_signo.cast_signed() {
                LOSS => has_loss = true,
                libc::SIGTERM => self.is_shutdown = true,
                CARRY if sender > 0 => {
                    self.carriers.entry(sender).or_insert_with(|| Carrier { groups: 0, pidfd: pidfd_open(sender).ok() }).groups += 1;
                }
                RELEASE => self.carriers.retain(|pid, carrier| {
                    carrier.groups -= usize::from(*pid == sender);
                    carrier.groups > 0
                }),
                _ => {}
            }
        }
        has_loss
    }
}

/// The stubs die with the thread that traces them, which may exit before the others.
fn is_dying(pid: i32) -> bool {
    let pending = procfs::leader_text(pid, "status").ok().and_then(|status| procfs::hex(&status, "SigPnd"));
    let is_killed = pending.is_none_or(|mask| mask & 1 << (libc::SIGKILL - 1) != 0);
    is_killed || Stat::of_thread(pid, pid).ok().is_none_or(|stat| stat.is_signaled() || stat.is_exiting())
}
