//! Credits the ancestors of a moved process, such as its shell or time(1), while they run.

use std::collections::BTreeSet;
use std::io;
use std::sync::LazyLock;

use antidote::Mutex;
use mosix_protocol::agent::Usage;
use mosix_sys::partial::current_call;
use mosix_sys::procfs::{self, Stat, innermost_pid};
use rustix::net::sockopt::{Timeout, socket_timeout};
use rustix::termios::{SpecialCodeIndex, tcgetattr};

use super::{Ledger, MIN_CPU_US, counted};
use crate::cpu_time::is_filtered;
use crate::patch::Libraries;

/// Maximum number of ancestors that are credited.
const MAX_ANCESTORS: usize = 64;

/// One shim serves all processes of a session, so this gives each ledger a single writer.
static WRITER: LazyLock<Mutex<Writer>> = LazyLock::new(Mutex::default);
/// The writer's caches are emptied after this many credits.
const CREDITS_PER_CACHE: u32 = 4096;

#[derive(Default)]
struct Writer {
    libraries: Libraries,
    /// PIDs and start times. Each attempt can take seconds.
    failed: BTreeSet<(i32, Option<u64>)>,
    credits: u32,
}

impl Writer {
    fn credit(&mut self, ancestor: i32, child: i32, usage: Usage) -> io::Result<()> {
        self.credits += 1;
        if self.credits == CREDITS_PER_CACHE {
            *self = Self::default();
        }
        let key = (ancestor, Stat::read(ancestor)?.start_ticks());
        let Some(sites) = self.libraries.plan(ancestor).and_then(|plan| plan.usage) else { return Ok(()) };
        let ledger = match Ledger::find(ancestor, &sites) {
            Some(ledger) if ledger.is_connected(ancestor)? => ledger,
            _ if self.failed.contains(&key) || has_timeout_that_restarts(ancestor) => return Ok(()),
            found => Ledger::install(ancestor, &sites, found).inspect_err(|_| self.failed.extend([key]))?,
        };
        ledger.update(ancestor, |table| table.credit(child, usage))
    }
}

/// After a stop, a call on a socket or terminal begins again with its whole timeout, which is worse than a missing credit.
fn has_timeout_that_restarts(pid: i32) -> bool {
    let is_transfer = |number| {
        [libc::SYS_read, libc::SYS_readv, libc::SYS_write, libc::SYS_writev, libc::SYS_accept4].contains(&number)
            || (libc::SYS_connect..=libc::SYS_recvmsg).contains(&number)
    };
    let mut calls = procfs::threads(pid).unwrap_or_default().into_iter().filter_map(current_call);
    calls.any(|(number, [fd, ..])| is_transfer(number) && has_timeout(pid, fd as i32))
}

/// Whether a descriptor is a socket with a timeout, or a terminal with `VTIME`.
fn has_timeout(pid: i32, fd: i32) -> bool {
    let Ok(file) = mosix_sys::sys::fd_of(pid, fd) else { return false };
    [Timeout::Recv, Timeout::Send].into_iter().any(|kind| matches!(socket_timeout(&file, kind), Ok(Some(_))))
        || tcgetattr(&file).is_ok_and(|modes| modes.special_codes[SpecialCodeIndex::VTIME] > 0)
}

/// The ancestors of a process that belong to its user and its session. Servers such as sshd and tmux are thus left alone.
#[derive(Debug)]
pub struct Ancestors {
    pid: i32,
    /// The count of its stub before a rebuild.
    of_stub: Usage,
    /// Each with its child that leads to the process.
    line: Vec<(i32, i32)>,
}

impl Ancestors {
    /// Those of `pid` that `may_patch` accepts.
    pub fn of(pid: i32, may_patch: impl Fn(i32) -> bool) -> Self {
        let stat = |pid: i32| Stat::of_thread(pid, pid).ok();
        let user = |pid: i32| Some(procfs::field(&procfs::leader_text(pid, "status").ok()?, "Uid")?.to_owned());
        let (session, own) = (stat(pid).and_then(|stat| stat.session()), user(pid));
        let link = |child: i32| Some((stat(child)?.ppid().filter(|parent| *parent > 1)?, child));
        let line = std::iter::successors(link(pid), |(parent, _)| link(*parent)).take(MAX_ANCESTORS);
        // The kernel counts no child of a process that ignores SIGCHLD. A stub only does so in place of its process.
        let discards = |pid: i32| may_patch(pid) && procfs::status(pid).is_ok_and(|status| status.ignored >> (libc::SIGCHLD - 1) & 1 == 1);
        let in_session = line
            .take_while(|(parent, _)| !discards(*parent))
            .take_while(|(parent, _)| stat(*parent).is_some_and(|stat| stat.session() == session));
        let is_native = |pid: i32| innermost_pid(pid) == Some(pid) && !is_filtered(pid);
        Self {
            pid,
            of_stub: counted(pid),
            line: in_session.filter(|&(parent, _)| may_patch(parent) && user(parent) == own && is_native(parent)).collect(),
        }
    }

    /// Whether `pid` is one of them.
    #[must_use]
    pub fn contains(&self, pid: i32) -> bool {
        self.line.iter().any(|(ancestor, _)| *ancestor == pid)
    }

    /// Adds `usage` to what each gets when it reaps its child. Returns the failures.
    #[must_use]
    pub fn credit(&self, usage: Usage) -> Vec<String> {
        if usage.cpu_us() < MIN_CPU_US {
            return Vec::new();
        }
        let mut writer = WRITER.lock();
        let failure = |&(ancestor, child): &(i32, i32)| {
            let error =
                writer.credit(ancestor, child, usage).err().filter(|_| Stat::read(ancestor).is_ok_and(|stat| !stat.is_exiting()))?;
            Some(format!("process {ancestor} misses the CPU time that process {} has used on other nodes: {error}", self.pid))
        };
        self.line.iter().filter_map(failure).collect()
    }

    /// The same for a process that was rebuilt in its stub. The restore has taken the stub's count for its own cost, and subtracted it.
    #[must_use]
    pub fn credit_rebuilt(&self, usage: Usage) -> Vec<String> {
        if usage == Usage::default() { Vec::new() } else { self.credit(usage + self.of_stub) }
    }
}

/// Whether the results of wait4(2) can be corrected in this process, and not only the sums for its children.
#[must_use]
pub fn can_correct_wait4(pid: i32) -> bool {
    !is_filtered(pid) && Libraries::default().plan(pid).and_then(|plan| plan.usage).is_some_and(|sites| !sites.waits.is_empty())
}
