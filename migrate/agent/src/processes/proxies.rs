//! Proxy processes: each stands for a process at home that is no part of the guest, and has its number. So `kill -0`, `/proc/PID`, pidfd_open(2) and pgrep(1) say
//! of that what they say at home.
//!
//! A proxy has the other's user, so that the kernel allows the guest the same, and its name and program. Only on home itself does it show the arguments. It does nothing but to pass on the signals that it gets
//! ([`super::minimal_process`]). SIGKILL and SIGSTOP are not passed on: nobody learns who has sent them, and somebody who ends all processes of a user on this node does not mean those
//! elsewhere. Such a proxy comes back. The guest's own reach home as held calls ([`crate::recall::kills`]).
//!
//! What a proxy reports is taken on trust, so the guest may not look into one (`PR_SET_DUMPABLE` is 0 for who has changed its user).

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::io;
use std::ops::Range;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Result;
use mosix_protocol::agent::paths::{Class, class_of};
use mosix_protocol::agent::{COMMAND_LINE_BYTES, HomeProcess, MAX_HOME_PROCESSES, PROGRAM_BYTES, ProcessNews, SentSignal};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{SigSet, SigmaskHow, Signal, kill};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::sys::socket::{AddressFamily, MsgFlags, SockFlag, SockType, recv, socketpair};
use nix::unistd::{Pid, Uid, setresuid};

use super::minimal_process::{Calls, Nursery};
use crate::sys;

/// What a proxy writes: its number, and the `struct signalfd_siginfo` of a signal.
const NUMBER_BYTES: usize = 8;
const REPORT_BYTES: usize = NUMBER_BYTES + size_of::<libc::signalfd_siginfo>();
/// Its descriptors: where it reads its signals, and where it writes them. The next one that it opens gets the number behind.
const SIGNALS: u64 = 0;
const REPORTS: u64 = 1;
const NEXT: u64 = 2;
/// Senders whose signals are for nobody at home: those outside of the guest's pid namespace, and init.
const STRANGERS: [u32; 2] = [0, 1];

/// All proxies of a guest.
#[derive(Default)]
pub(crate) struct Proxies {
    /// `None` until there is something to show.
    tools: Option<Tools>,
    shown: BTreeMap<i32, HomeProcess>,
    /// Those whose numbers are not free here: they are tried again.
    missing: BTreeMap<i32, HomeProcess>,
    /// Numbers that the guest is about to get.
    reserved: BTreeSet<i32>,
    /// Those that have no name yet.
    nameless: BTreeSet<i32>,
}

struct Tools {
    nursery: Nursery,
    signals: SignalFd,
    reports: OwnedFd,
    /// The proxies' end.
    to_init: OwnedFd,
}

impl Tools {
    fn open() -> Result<Self> {
        let (reports, to_init) = socketpair(AddressFamily::Unix, SockType::SeqPacket, None, SockFlag::SOCK_CLOEXEC)?;
        let signals = SignalFd::with_flags(&SigSet::all(), SfdFlags::SFD_CLOEXEC)?;
        Ok(Self { nursery: Nursery::open()?, signals, reports, to_init })
    }

    fn start(&mut self, process: &HomeProcess) -> io::Result<()> {
        const ROOT: Uid = Uid::from_raw(0);
        let calls = calls_of(process, [self.signals.as_fd().as_raw_fd(), self.to_init.as_raw_fd()]);
        // From its first moment on it takes signals, and has the real user by whom the kernel judges who may send them.
        let mask = SigSet::all().thread_swap_mask(SigmaskHow::SIG_SETMASK)?;
        let started = setresuid(Uid::from_raw(process.uids[0]), ROOT, ROOT)
            .map_err(io::Error::from)
            .and_then(|()| self.nursery.start(process.pid, calls));
        setresuid(ROOT, ROOT, ROOT)?;
        mask.thread_set_mask()?;
        started
    }
}

impl Proxies {
    /// Where they report signals.
    pub(crate) fn reports(&self) -> Option<BorrowedFd<'_>> {
        self.tools.as_ref().map(|tools| tools.reports.as_fd())
    }

    /// Whether this PID is that of a proxy.
    pub(crate) fn has(&self, pid: i32) -> bool {
        self.shown.contains_key(&pid)
    }

    /// Follows the processes that have exited and started at home.
    pub(crate) fn update(&mut self, mut news: ProcessNews) -> Result<()> {
        news.ended.into_iter().for_each(|pid| self.end(pid));
        self.try_again()?;
        // Group leaders come first, so that the others can join their groups.
        news.begun.sort_by_key(|process| process.pgid != process.pid);
        news.begun.into_iter().try_for_each(|process| self.show(process))
    }

    /// Shows a process as soon as its number is free.
    fn show(&mut self, process: HomeProcess) -> Result<()> {
        if self.shown.contains_key(&process.pid) || self.shown.len() + self.missing.len() >= MAX_HOME_PROCESSES {
            return Ok(());
        }
        let tools = match &mut self.tools {
            Some(tools) => tools,
            None => self.tools.insert(Tools::open()?),
        };
        let is_shown = !self.reserved.contains(&process.pid) && tools.start(&process).is_ok();
        self.nameless.extend(is_shown.then_some(process.pid));
        let place = if is_shown { &mut self.shown } else { &mut self.missing };
        place.insert(process.pid, process);
        Ok(())
    }

    /// Tries those again that could not be shown.
    fn try_again(&mut self) -> Result<()> {
        std::mem::take(&mut self.missing).into_values().try_for_each(|process| self.show(process))
    }

    /// A process has ended at home.
    fn end(&mut self, pid: i32) {
        self.missing.remove(&pid);
        self.nameless.remove(&pid);
        if self.shown.remove(&pid).is_some() {
            let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
        }
    }

    /// The guest needs these numbers for itself, until [`Self::guest_is_here`]. They are free when this returns.
    pub(crate) fn make_room(&mut self, numbers: BTreeSet<i32>) {
        for pid in &numbers {
            if let Some(process) = self.shown.get(pid).cloned() {
                self.end(*pid);
                while sys::wait_child(*pid, true).is_some_and(|news| !libc::WIFSIGNALED(news.status)) {}
                self.missing.insert(*pid, process);
            }
        }
        self.reserved = numbers;
    }

    /// It has all its numbers.
    pub(crate) fn guest_is_here(&mut self) -> Result<()> {
        self.reserved.clear();
        self.try_again()
    }

    /// What became of a child of init: a proxy lives as long as its process at home.
    pub(crate) fn bring_back(&mut self, pid: i32, status: i32) -> Result<()> {
        if libc::WIFSTOPPED(status) && self.shown.contains_key(&pid) {
            let _ = kill(Pid::from_raw(pid), Signal::SIGCONT);
        }
        if !libc::WIFSIGNALED(status) && !libc::WIFEXITED(status) {
            return Ok(());
        }
        let Some(process) = self.shown.remove(&pid) else { return Ok(()) };
        if self.nameless.remove(&pid) {
            // It would end again and again.
            self.missing.insert(pid, process);
            return Ok(());
        }
        self.show(process)
    }

    /// Waits until pgrep(1) would find all of them.
    pub(crate) fn await_names(&mut self) -> Result<()> {
        /// They need some microseconds, on a busy machine some milliseconds.
        const PATIENCE: Duration = Duration::from_secs(1);
        let begun = Instant::now();
        while !self.nameless.is_empty() && begun.elapsed() < PATIENCE {
            let Some(reports) = self.reports() else { break };
            poll(&mut [PollFd::new(reports, PollFlags::POLLIN)], PollTimeout::from(100_u8))?;
            // The guest does not run, so nobody sends signals.
            while self.next_signal().is_some() {}
        }
        Ok(())
    }

    /// The next signal that one of them has got from the guest.
    pub(crate) fn next_signal(&mut self) -> Option<SentSignal> {
        let reports = self.tools.as_ref()?.reports.as_raw_fd();
        let mut report = [0; REPORT_BYTES];
        while recv(reports, &mut report, MsgFlags::MSG_DONTWAIT) == Ok(REPORT_BYTES) {
            let number = i32::from_ne_bytes([report[0], report[1], report[2], report[3]]);
            let Some(info) = sys::signal_info(&report[NUMBER_BYTES..]) else { continue };
            // The first report is of no signal.
            if info.ssi_signo == 0 {
                self.nameless.remove(&number);
            } else if let Some(signal) = sent_signal(number, &info) {
                return Some(signal);
            }
        }
        None
    }
}

/// A signal for the process `pid` at home, if it is one of the guest's.
pub(crate) fn sent_signal(pid: i32, info: &libc::signalfd_siginfo) -> Option<SentSignal> {
    // Not from the kernel.
    let is_of_process = info.ssi_code <= 0 && info.ssi_code != libc::SI_TIMER && !STRANGERS.contains(&info.ssi_pid);
    let value = (info.ssi_code == libc::SI_QUEUE).then_some(info.ssi_ptr);
    is_of_process.then_some(SentSignal { sender: info.ssi_pid as i32, pid, signo: info.ssi_signo as i32, value })
}

/// What a proxy does; `ends` are init's descriptors for its signals and reports.
fn calls_of(process: &HomeProcess, [signals, reports]: [i32; 2]) -> Calls {
    const EVERYTHING: u64 = u32::MAX as u64;
    let mut calls = Calls::new();
    calls.once(libc::SYS_dup3, &[signals as u64, SIGNALS, 0]);
    calls.once(libc::SYS_dup3, &[reports as u64, REPORTS, 0]);
    calls.once(libc::SYS_close_range, &[NEXT, EVERYTHING, 0]);
    let name: Vec<u8> = process.comm.iter().copied().take(15).chain([0]).collect();
    let name = calls.keep(&name);
    calls.once(libc::SYS_prctl, &[libc::PR_SET_NAME as u64, name]);
    let mut text: Vec<u8> = process.command_line.iter().copied().take(COMMAND_LINE_BYTES).collect();
    if text.last().is_some_and(|last| *last != 0) {
        text.push(0);
    }
    let start = calls.keep(&text);
    let arguments = start..start + text.len() as u64;
    show_memory(&mut calls, &arguments, -1);
    // Who is in another's group stays in init's if that is not here.
    calls.once(libc::SYS_setpgid, &[0, process.pgid as u64]);
    let mut report = [0; REPORT_BYTES];
    report[..4].copy_from_slice(&process.pid.to_ne_bytes());
    let report = calls.keep(&report);
    let tell = [REPORTS, report, REPORT_BYTES as u64];
    calls.once(libc::SYS_write, &tell);
    // A proxy outlives its process for a moment, and a write to its program would fail with ETXTBSY. The system's programs are replaced by rename(2).
    let is_of_system = class_of(Path::new(OsStr::from_bytes(&process.program)), libc::S_IFREG) == Class::Identical;
    // Comes last: a file system may not answer. If this node lacks the program, it stays the agent's.
    if is_of_system && process.program.len() < PROGRAM_BYTES {
        let path = calls.keep(&[process.program.as_slice(), &[0]].concat());
        calls.once(libc::SYS_open, &[path, (libc::O_RDONLY | libc::O_NONBLOCK | libc::O_NOCTTY) as u64]);
        show_memory(&mut calls, &arguments, NEXT as i32);
        calls.once(libc::SYS_close, &[NEXT]);
    }
    calls.once(libc::SYS_setgroups, &[0, 0]);
    calls.once(libc::SYS_setresgid, &process.gids.map(u64::from));
    calls.once(libc::SYS_setresuid, &process.uids.map(u64::from));
    let info = report + NUMBER_BYTES as u64;
    calls.repeat(libc::SYS_read, &[SIGNALS, info, (REPORT_BYTES - NUMBER_BYTES) as u64]);
    calls.repeat(libc::SYS_write, &tell);
    calls
}

/// Tells the kernel where the arguments are, and the program by a descriptor (-1: as it is). Of all other places it only wants that they are in order.
fn show_memory(calls: &mut Calls, arguments: &Range<u64>, program: i32) {
    let Range { start, end } = *arguments;
    let heap = start + 0x1_0000;
    // `struct prctl_mm_map`: code, data, heap, stack, arguments, environment, no auxiliary vector.
    let places = [start, start + 8, start, start + 8, heap, heap, start, start, end, end, end, 0];
    let rest = [0, program as u32];
    let map: Vec<u8> =
        places.iter().flat_map(|place: &u64| place.to_ne_bytes()).chain(rest.iter().flat_map(|word: &u32| word.to_ne_bytes())).collect();
    let place = calls.keep(&map);
    calls.once(libc::SYS_prctl, &[libc::PR_SET_MM as u64, libc::PR_SET_MM_MAP as u64, place, map.len() as u64]);
}
