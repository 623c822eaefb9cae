//! Sends home's signals so that `si_pid` and `si_uid` name their senders.
//!
//! Only sigqueue(3) lets a process name another sender. So kill(2) is called by a new process with the sender's PID, or by the proxy or ancestor
//! that has this PID. If neither is possible, init sends the signal itself, and the guest's tracer names the sender when it is delivered.

use std::collections::VecDeque;
use std::path::Path;
use std::time::{Duration, Instant};

use mosix_sys::Threads;
use mosix_sys::guest_tracer::{Connection, DIRECTORY, Request};
use mosix_sys::sys::{SigInfo, kill, queue_signal};
use mosix_sys::visit::visit;
use nix::unistd::{Uid, setresuid};

use crate::sys;

/// Time limit for a call by a proxy or an ancestor.
const LIMIT: Duration = Duration::from_secs(1);
/// Such calls take at most 1/N of the time, because a flood of signals would delay all later orders.
const TIME_DIVISOR: u32 = 10;
/// The time over which that is averaged.
const WINDOW: Duration = Duration::from_secs(10);
/// Maximum number of remembered senders of signals to process groups.
const MAX_GROUP_SENDERS: usize = 256;

#[derive(Clone, Copy)]
struct Sender {
    pid: i32,
    uid: u32,
    /// A process of the agent may have its PID.
    has_stand_in: bool,
}

/// A signal from home.
#[derive(Clone, Copy)]
pub(super) struct Signal {
    pub(super) signo: i32,
    /// That of sigqueue(3).
    value: Option<i64>,
    sender: Option<Sender>,
}

#[derive(Default)]
pub(crate) struct Senders {
    next: Option<Sender>,
    /// The calls so far have used their share of the time until then.
    spent_until: Option<Instant>,
    of_groups: VecDeque<i32>,
}

impl Senders {
    /// Names the sender of the next signal.
    pub(crate) fn expect(&mut self, pid: i32, uid: u32, has_stand_in: bool) {
        self.next = Some(Sender { pid, uid, has_stand_in });
    }

    /// A signal to a process group also reaches the proxies in it, which must not return it to home.
    pub(crate) fn is_from_home(&self, sender: i32) -> bool {
        self.of_groups.contains(&sender)
    }

    /// The next signal, with the sender that has been named for it.
    pub(super) fn next(&mut self, signo: i32, value: Option<i64>) -> Signal {
        Signal { signo, value, sender: self.next.take() }
    }

    /// `target` is as for kill(2). An error means that it has exited.
    pub(super) fn send(&mut self, target: i32, Signal { signo, value, sender }: Signal) {
        if let Some(value) = value {
            let info = SigInfo::queued(signo, value.cast_unsigned());
            let _ = queue_signal(target, &sender.map_or(info, |sender| info.from_process(sender.pid, sender.uid)));
        } else if !sender.is_some_and(|sender| sender.pid > 1 && self.kill_as(sender, target, signo)) {
            let request = Request::SendsAs(signo, sender.map_or((1, 0), |sender| (sender.pid, sender.uid)));
            // A guest at home may have no tracer.
            let _ = Connection::open(Path::new(DIRECTORY)).and_then(|tracer| tracer.ask(&request));
            let _ = kill(target, signo);
        }
    }

    fn kill_as(&mut self, sender: Sender, target: i32, signo: i32) -> bool {
        let begun = Instant::now();
        let spent_until = self.spent_until.map_or(begun, |until| until.max(begun));
        if spent_until > begun + WINDOW {
            return false;
        }
        let is_sent = kill_by_child(sender, target, signo) || sender.has_stand_in && kill_by_stand_in(sender, target, signo);
        self.spent_until = Some(spent_until + begun.elapsed() * TIME_DIVISOR);
        if is_sent && target < 0 && !self.is_from_home(sender.pid) {
            self.of_groups.push_front(sender.pid);
            self.of_groups.truncate(MAX_GROUP_SENDERS);
        }
        is_sent
    }
}

fn kill_by_child(Sender { pid, uid, .. }: Sender, target: i32, signo: i32) -> bool {
    const ROOT: Uid = Uid::from_raw(0);
    let spawned = sys::spawn_as(pid, || {
        let _ = setresuid(Uid::from_raw(uid), ROOT, ROOT);
        let _ = kill(target, signo);
    });
    // The user may stop the child, which must not block init.
    let status = spawned.ok().and_then(|()| sys::wait_child(pid, true)).map(|child| child.status);
    if status.is_some_and(|status| libc::WIFSTOPPED(status)) {
        let _ = kill(pid, libc::SIGKILL);
    }
    status == Some(0)
}

fn kill_by_stand_in(Sender { pid, uid, .. }: Sender, target: i32, signo: i32) -> bool {
    const UNCHANGED: u64 = u32::MAX as u64;
    let mut is_sent = false;
    let _ = visit(pid, Threads::One, LIMIT, |stopped| {
        let own = stopped.call(libc::SYS_getuid, &[])?.unwrap_or(UNCHANGED);
        let _ = stopped.call(libc::SYS_setresuid, &[uid.into(), UNCHANGED, UNCHANGED])?;
        is_sent = stopped.call(libc::SYS_kill, &[target as u64, signo as u64])?.is_ok();
        stopped.call(libc::SYS_setresuid, &[own, UNCHANGED, UNCHANGED]).map(drop)
    });
    is_sent
}
