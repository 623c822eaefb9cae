//! Signals that had been sent to processes and not been taken when they were dumped: CRIU's images have them, and so the copies get them.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use prost::Message;

use super::ImageError;
use super::file::{Image, Kind};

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

#[derive(Clone, PartialEq, Message)]
struct Signal {
    #[prost(bytes = "vec", required, tag = "1")]
    siginfo: Vec<u8>,
}

#[derive(Clone, PartialEq, Message)]
struct Queue {
    #[prost(message, repeated, tag = "1")]
    signals: Vec<Signal>,
}

#[derive(Clone, PartialEq, Message)]
struct Handler {
    #[prost(uint64, required, tag = "1")]
    function: u64,
    #[prost(uint64, required, tag = "2")]
    flags: u64,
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
}

/// `itimer_entry`: what is left of it, if it is set.
#[derive(Clone, PartialEq, Message)]
struct Timer {
    #[prost(uint64, required, tag = "3")]
    left_s: u64,
    #[prost(uint64, required, tag = "4")]
    left_us: u64,
}

#[derive(Clone, PartialEq, Message)]
struct Timers {
    #[prost(message, required, tag = "1")]
    real: Timer,
}

/// `task_core_entry`, which only the first thread of a process has.
#[derive(Clone, PartialEq, Message)]
struct Process {
    #[prost(uint32, required, tag = "1")]
    state: u32,
    #[prost(uint64, optional, tag = "5")]
    blocked: Option<u64>,
    #[prost(message, optional, tag = "7")]
    timers: Option<Timers>,
    #[prost(message, optional, tag = "10")]
    pending: Option<Queue>,
    #[prost(message, repeated, tag = "15")]
    handlers: Vec<Handler>,
}

/// `thread_core_entry`
#[derive(Clone, PartialEq, Message)]
struct Thread {
    #[prost(uint64, optional, tag = "6")]
    blocked: Option<u64>,
    #[prost(message, optional, tag = "9")]
    pending: Option<Queue>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct Core {
    #[prost(message, optional, tag = "3")]
    process: Option<Process>,
    #[prost(message, optional, tag = "5")]
    thread: Option<Thread>,
}

impl Core {
    pub(super) fn blocked(&self) -> u64 {
        self.thread.as_ref().and_then(|thread| thread.blocked).or_else(|| self.process.as_ref()?.blocked).unwrap_or(0)
    }

    fn handlers(&self) -> impl Iterator<Item = (i32, &Handler)> {
        // There are none for the two that cannot be handled.
        let signals = (1..=MAX).filter(|signal| ![libc::SIGKILL, libc::SIGSTOP].contains(signal));
        signals.zip(self.process.iter().flat_map(|process| &process.handlers))
    }

    pub(super) fn has_nodefer_handler(&self) -> bool {
        const CRASHES: [i32; 5] = [libc::SIGABRT, libc::SIGBUS, libc::SIGFPE, libc::SIGILL, libc::SIGSEGV];
        self.handlers().any(|(signal, handler)| !CRASHES.contains(&signal) && handler.flags & libc::SA_NODEFER as u64 != 0)
    }

    /// For the process and for its first thread.
    fn pending(&self) -> Vec<Pending> {
        let queues = [self.process.as_ref().and_then(|of| of.pending.as_ref()), self.thread.as_ref().and_then(|of| of.pending.as_ref())];
        let signals = queues.into_iter().flatten().flat_map(|queue| &queue.signals);
        // si_signo, si_errno, si_code
        let number = |info: &[u8], at: usize| Some(i32::from_ne_bytes(*info.get(at..)?.first_chunk()?));
        signals.filter_map(|signal| Some(Pending { signo: number(&signal.siginfo, 0)?, code: number(&signal.siginfo, 8)? })).collect()
    }
}

/// The signals in the images of a folder, by process.
///
/// # Errors
/// An image cannot be read.
pub fn signals(dir: &Path) -> Result<BTreeMap<i32, Signals>, ImageError> {
    let mut all = BTreeMap::new();
    let entries = fs::read_dir(dir).map_err(|source| ImageError::Io { path: dir.to_owned(), source })?;
    for path in entries.flatten().map(|entry| entry.path()) {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let Some(pid) = name.strip_prefix("core-").and_then(|name| name.strip_suffix(".img")?.parse::<i32>().ok()) else { continue };
        let core = Image::open(&path, Kind::Core)?.record::<Core>()?.unwrap_or_default();
        if let Some(process) = &core.process {
            let has_alarm = process.timers.as_ref().is_some_and(|timers| (timers.real.left_s, timers.real.left_us) != (0, 0));
            all.insert(pid, Signals { pending: core.pending(), is_stopped: process.state == STOPPED, has_alarm });
        }
    }
    Ok(all)
}

/// What a signal does that the copy takes before anything else.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Interruption {
    /// Calls that can be made again after it are (`SA_RESTART`).
    pub(super) restarts: bool,
}

/// Whether the first thread of a process, of which this is the core record, begins with a function for a signal. Of other threads it is not looked for.
pub(super) fn interruption(core: &[u8]) -> Option<Interruption> {
    let core = Core::decode(core).ok()?;
    let blocked = core.blocked();
    let by_signal: BTreeMap<i32, &Handler> = core.handlers().collect();
    let taken = core
        .pending()
        .into_iter()
        .map(|pending| pending.signo)
        .filter(|signal| (1..=MAX).contains(signal) && blocked >> (signal - 1) & 1 == 0);
    let functions: Vec<&Handler> =
        taken.filter_map(|signal| by_signal.get(&signal).copied()).filter(|handler| !NO_FUNCTIONS.contains(&handler.function)).collect();
    let restarts = functions.iter().all(|handler| handler.flags & libc::SA_RESTART as u64 != 0);
    (!functions.is_empty()).then_some(Interruption { restarts })
}

#[cfg(test)]
mod tests {
    use super::super::file::Builder;
    use super::*;

    fn queue(signals: &[i32]) -> Option<Queue> {
        let info = |signal: i32| [signal, 0, -signal].into_iter().flat_map(i32::to_ne_bytes).chain([0; 116]).collect();
        let signal = |signal: &i32| Signal { siginfo: info(*signal) };
        Some(Queue { signals: signals.iter().map(signal).collect() })
    }

    /// SIGUSR1 has a function, SIGUSR2 one with SA_RESTART.
    fn core(shared: &[i32], own: &[i32], blocked: u64) -> Core {
        let handler = |signal: i32| match signal {
            libc::SIGUSR1 => Handler { function: 0x4000, flags: 0 },
            libc::SIGUSR2 => Handler { function: 0x4000, flags: libc::SA_RESTART as u64 },
            _ => Handler { function: 0, flags: 0 },
        };
        let handlers = (1..=MAX).filter(|signal| ![libc::SIGKILL, libc::SIGSTOP].contains(signal)).map(handler).collect();
        let timers = Timers { real: Timer { left_s: 0, left_us: u64::from(shared.is_empty()) } };
        let process = Process {
            state: if shared.is_empty() { STOPPED } else { 1 },
            timers: Some(timers),
            blocked: Some(blocked),
            pending: queue(shared),
            handlers,
        };
        Core { process: Some(process), thread: Some(Thread { blocked: Some(blocked), pending: queue(own) }) }
    }

    #[test]
    fn all_that_a_process_has_not_taken_is_found() {
        let dir = tempfile::tempdir().unwrap();
        let of_thread = Core { process: None, ..core(&[], &[libc::SIGUSR1], 0) };
        for (pid, core) in [(7, core(&[35, 35], &[libc::SIGTERM], 0)), (8, of_thread), (9, core(&[], &[], 0))] {
            let mut image = Builder::new(Kind::Core);
            image.add(&core);
            image.write(&dir.path().join(format!("core-{pid}.img"))).unwrap();
        }
        let wanted = [35, 35, libc::SIGTERM].map(|signo| Pending { signo, code: -signo });
        let wanted = [
            (7, Signals { pending: wanted.to_vec(), ..Signals::default() }),
            (9, Signals { pending: Vec::new(), is_stopped: true, has_alarm: true }),
        ];
        assert_eq!(signals(dir.path()).unwrap(), BTreeMap::from(wanted));
    }

    #[test]
    fn only_functions_of_signals_that_are_not_blocked_interrupt() {
        let of = |shared: &[i32], blocked| interruption(&core(shared, &[], blocked).encode_to_vec());
        assert_eq!(of(&[libc::SIGUSR1, libc::SIGUSR2], 0), Some(Interruption { restarts: false }));
        assert_eq!(of(&[libc::SIGUSR2], 0), Some(Interruption { restarts: true }));
        assert_eq!(of(&[libc::SIGUSR1], 1 << (libc::SIGUSR1 - 1)), None);
        assert_eq!(of(&[libc::SIGCHLD, 77], 0), None);
    }
}
