//! Signals that had been sent to processes and not been taken when they were dumped: CRIU's images have them, and so the copies get them.

use std::collections::BTreeMap;
use std::path::Path;

use super::ImageError;
use super::cores::{self, Cores};
use super::messages::{Core, Sa};

/// The last signal.
const MAX: i32 = 64;
/// Of `sa_handler`: the default, and to ignore it. Others are functions.
const NO_FUNCTIONS: [u64; 2] = [0, 1];

/// One that has been sent and not taken.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Pending {
    /// Its number.
    pub signo: i32,
    /// `si_code`
    pub code: i32,
}

/// Of `task_state`.
const STOPPED: u32 = 3;

/// What the image of a process says about its signals.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Signals {
    /// A queued one as often as it was sent.
    pub pending: Vec<Pending>,
    /// By job control.
    pub is_stopped: bool,
    /// An alarm is set (`ITIMER_REAL`) that is still to come.
    pub has_alarm: bool,
    /// A periodic POSIX timer sends signals. The kernel does not show its overruns.
    pub counts_overruns: bool,
}

/// The signal mask of a thread.
pub(super) fn blocked(core: &Core) -> u64 {
    core.thread_core.as_ref().and_then(|thread| thread.blk_sigset).or_else(|| Some(core.tc.as_ref()?.blk_sigset)).unwrap_or(0)
}

/// Only the first thread of a process has them.
fn handlers(core: &Core) -> impl Iterator<Item = (i32, &Sa)> {
    // There are none for the two that cannot be handled.
    let signals = (1..=MAX).filter(|signal| ![libc::SIGKILL, libc::SIGSTOP].contains(signal));
    signals.zip(core.tc.iter().flat_map(|process| &process.sigactions))
}

pub(super) fn has_nodefer_handler(core: &Core) -> bool {
    const CRASHES: [i32; 5] = [libc::SIGABRT, libc::SIGBUS, libc::SIGFPE, libc::SIGILL, libc::SIGSEGV];
    handlers(core).any(|(signal, handler)| !CRASHES.contains(&signal) && handler.flags & libc::SA_NODEFER as u64 != 0)
}

/// For the process and for its first thread.
fn pending(core: &Core) -> Vec<Pending> {
    let queues = [core.tc.as_ref().and_then(|of| of.signals_s.as_ref()), core.thread_core.as_ref().and_then(|of| of.signals_p.as_ref())];
    let signals = queues.into_iter().flatten().flat_map(|queue| &queue.signals);
    // si_signo, si_errno, si_code
    let number = |info: &[u8], at: usize| Some(i32::from_ne_bytes(*info.get(at..)?.first_chunk()?));
    signals.filter_map(|signal| Some(Pending { signo: number(&signal.siginfo, 0)?, code: number(&signal.siginfo, 8)? })).collect()
}

/// The signals in the images of a folder, by process.
///
/// # Errors
/// An image cannot be read.
pub fn signals(dir: &Path) -> Result<BTreeMap<i32, Signals>, ImageError> {
    let mut all = BTreeMap::new();
    for (pid, core) in Cores::read(dir)?.iter() {
        if let Some(process) = &core.tc {
            let has_alarm = process.timers.as_ref().is_some_and(|timers| (timers.real.vsec, timers.real.vusec) != (0, 0));
            let mut timers = process.timers.iter().flat_map(|timers| &timers.posix);
            let counts_overruns = timers.any(|it| (it.isec, it.insec) != (0, 0) && it.it_sigev_notify != libc::SIGEV_NONE as u32);
            all.insert(pid, Signals { counts_overruns, pending: pending(core), is_stopped: process.task_state == STOPPED, has_alarm });
        }
    }
    Ok(all)
}

/// The mask of the signals that are pending for a process, and that its first thread blocks.
///
/// # Errors
/// Its image cannot be read.
pub fn pending_and_blocked(dir: &Path, pid: i32) -> Result<u64, ImageError> {
    let core = cores::of_thread(dir, pid.cast_unsigned())?;
    let numbers = pending(&core).into_iter().map(|signal| signal.signo).filter(|signo| (1..=MAX).contains(signo));
    Ok(numbers.fold(0, |all, signo| all | 1 << (signo - 1)) & blocked(&core))
}

/// What a signal does that the copy takes before anything else.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Interruption {
    /// Calls that can be made again after it are (`SA_RESTART`).
    pub(super) restarts: bool,
}

/// Whether the first thread of a process, of which this is the core record, begins with a function for a signal. Of other threads it is not looked for.
pub(super) fn interruption(core: &Core) -> Option<Interruption> {
    let blocked = blocked(core);
    let by_signal: BTreeMap<i32, &Sa> = handlers(core).collect();
    let taken = pending(core)
        .into_iter()
        .map(|pending| pending.signo)
        .filter(|signal| (1..=MAX).contains(signal) && blocked >> (signal - 1) & 1 == 0);
    let functions: Vec<&Sa> =
        taken.filter_map(|signal| by_signal.get(&signal).copied()).filter(|handler| !NO_FUNCTIONS.contains(&handler.sigaction)).collect();
    let restarts = functions.iter().all(|handler| handler.flags & libc::SA_RESTART as u64 != 0);
    (!functions.is_empty()).then_some(Interruption { restarts })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::images::cores;
    use crate::images::messages::{Itimer, Siginfo, SignalQueue, TaskCore, TaskTimers, ThreadCore};

    fn queue(signals: &[i32]) -> Option<SignalQueue> {
        let info = |signal: i32| [signal, 0, -signal].into_iter().flat_map(i32::to_ne_bytes).chain([0; 116]).collect();
        let signal = |signal: &i32| Siginfo { siginfo: info(*signal) };
        Some(SignalQueue { signals: signals.iter().map(signal).collect() })
    }

    /// SIGUSR1 has a function, SIGUSR2 one with SA_RESTART.
    fn core(shared: &[i32], own: &[i32], blocked: u64) -> Core {
        let handler = |signal: i32| match signal {
            libc::SIGUSR1 => Sa { sigaction: 0x4000, flags: 0, ..Sa::default() },
            libc::SIGUSR2 => Sa { sigaction: 0x4000, flags: libc::SA_RESTART as u64, ..Sa::default() },
            _ => Sa { sigaction: 0, flags: 0, ..Sa::default() },
        };
        let sigactions = (1..=MAX).filter(|signal| ![libc::SIGKILL, libc::SIGSTOP].contains(signal)).map(handler).collect();
        let timers = TaskTimers { real: Itimer { vusec: u64::from(shared.is_empty()), ..Itimer::default() }, ..TaskTimers::default() };
        let process = TaskCore {
            task_state: if shared.is_empty() { STOPPED } else { 1 },
            timers: Some(timers),
            blk_sigset: blocked,
            signals_s: queue(shared),
            sigactions,
            ..TaskCore::default()
        };
        let thread = ThreadCore { blk_sigset: Some(blocked), signals_p: queue(own), ..ThreadCore::default() };
        Core { tc: Some(process), thread_core: Some(thread), ..Core::default() }
    }

    #[test]
    fn all_that_a_process_has_not_taken_is_found() {
        let dir = tempfile::tempdir().unwrap();
        let of_thread = Core { tc: None, ..core(&[], &[libc::SIGUSR1], 0) };
        for (pid, core) in [(7, core(&[35, 35], &[libc::SIGTERM], 0)), (8, of_thread), (9, core(&[], &[], 0))] {
            cores::write(dir.path(), pid, core);
        }
        let wanted = [35, 35, libc::SIGTERM].map(|signo| Pending { signo, code: -signo });
        let wanted = [
            (7, Signals { pending: wanted.to_vec(), ..Signals::default() }),
            (9, Signals { pending: Vec::new(), is_stopped: true, has_alarm: true, counts_overruns: false }),
        ];
        assert_eq!(signals(dir.path()).unwrap(), BTreeMap::from(wanted));
    }

    #[test]
    fn only_functions_of_signals_that_are_not_blocked_interrupt() {
        let of = |shared: &[i32], blocked| interruption(&core(shared, &[], blocked));
        assert_eq!(of(&[libc::SIGUSR1, libc::SIGUSR2], 0), Some(Interruption { restarts: false }));
        assert_eq!(of(&[libc::SIGUSR2], 0), Some(Interruption { restarts: true }));
        assert_eq!(of(&[libc::SIGUSR1], 1 << (libc::SIGUSR1 - 1)), None);
        assert_eq!(of(&[libc::SIGCHLD, 77], 0), None);
    }
}
