//! The hooks: which there are, which this kernel takes, and attaching them.
//!
//! Each is tried when the probe is opened: loaded (there the verifier checks every field that it reads), attached and, unless it
//! stays, detached. One that does not work takes nothing else with it; [`HookState`] says what is missing then.
//!
//! Pipes are counted by the exits of their functions, else with all system calls: never both, or messages would count twice ([`try_ipc`]).

use crate::ProbeError;
use aya::{
    Btf, Ebpf,
    programs::{BtfTracePoint, FExit, Program, ProgramError},
};
use mosix_sys::bpf;
use std::{
    io,
    os::fd::{AsFd as _, OwnedFd},
};

/// Whether something is measured.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HookState {
    /// Where in the kernel: `iter/task`, the name of a tracepoint, or `fexit/` and that of a function.
    pub hook: &'static str,
    /// What it measures.
    pub measures: &'static str,
    /// Why it does not work; `None` if it does.
    pub why_not: Option<String>,
    /// What is measured instead, or missing, if it does not.
    pub instead: &'static str,
}

/// What is known of a hook before it is tried.
pub(super) struct Description {
    hook: &'static str,
    program: &'static str,
    place: Place,
    measures: &'static str,
    instead: &'static str,
}

/// Where a program is attached.
enum Place {
    /// The tracepoint that the hook is named after.
    Tracepoint,
    /// The exit of a function: the first of these names that the kernel has.
    Exit(&'static [&'static str]),
}

/// Always attached.
pub(super) const EXIT: Description = tracepoint(
    "sched_process_exit",
    "mosix_exit",
    "processes that exited between two samples",
    "their final CPU time is missing from the load, and their counters are removed late",
);

/// Attached while bursts are placed.
pub(super) const EXEC: Description =
    tracepoint("sched_process_exec", "mosix_exec", "starts of programs", "nothing: the jobs of a burst move only after a second or more");

const SOCKETS: [Description; 2] = [
    tracepoint("sock_send_length", "mosix_socket_send", "bytes and messages sent through Unix, TCP and UDP sockets", UNKNOWN),
    tracepoint("sock_recv_length", "mosix_socket_receive", "bytes and messages received through sockets, and their senders", UNKNOWN),
];
const UNKNOWN: &str = "nothing: this traffic is not measured";

const DATAGRAM: Description = tracepoint(
    "skb_copy_datagram_iovec",
    "mosix_datagram",
    "the sender of a Unix datagram",
    "Unix datagrams are counted without their senders",
);

/// Since Linux 6.16 or so pipes without a name have functions of their own, which those with a name call.
const PIPES: [Description; 2] = [
    function(
        "fexit/pipe_read",
        "mosix_pipe_read",
        &["anon_pipe_read", "pipe_read"],
        "reads from pipes, and the writers of the data",
        BY_CALLS,
    ),
    function("fexit/pipe_write", "mosix_pipe_write", &["anon_pipe_write", "pipe_write"], "writes to pipes", BY_CALLS),
];
const BY_CALLS: &str = "sys_exit: every system call is inspected";

const CALLS: Description = tracepoint(
    "sys_exit",
    "mosix_syscall",
    "pipes, SysV queues, peers of unconnected UDP sockets",
    "nothing: traffic over pipes and queues is not known",
);
const CALLS_BUT_PIPES: Description = tracepoint(
    "sys_exit",
    "mosix_syscall_but_pipes",
    "SysV queues, splices of pipes, peers of unconnected UDP sockets",
    "nothing: traffic over queues is not known",
);

const fn tracepoint(hook: &'static str, program: &'static str, measures: &'static str, instead: &'static str) -> Description {
    Description { hook, program, place: Place::Tracepoint, measures, instead }
}

const fn function(
    hook: &'static str,
    program: &'static str,
    names: &'static [&'static str],
    measures: &'static str,
    instead: &'static str,
) -> Description {
    Description { hook, program, place: Place::Exit(names), measures, instead }
}

/// What `iter/task` does and what takes its place.
pub(crate) fn iterator(why_not: Option<String>) -> HookState {
    HookState {
        hook: "iter/task",
        measures: "CPU, waiting, switches, faults and memory of every process, in one pass",
        why_not,
        instead: "the same from /proc at more than ten times the cost, without the wait times and context switches of exited threads",
    }
}

/// The same for overlays.
pub(super) fn overlays(why_not: Option<String>) -> HookState {
    HookState {
        hook: "iter/task of a stub",
        measures: "CPU time and memory of processes that are away, for top and ps",
        why_not,
        instead: "nothing: only mosixctl shows them",
    }
}

/// The hooks as they are without BPF.
pub(crate) fn all_missing(why: &str) -> Vec<HookState> {
    let nothing = |hook: &Description| hook.state(Some(why.to_owned()));
    let others = [&EXIT, &EXEC].into_iter().chain(&SOCKETS).chain([&DATAGRAM, &CALLS]).map(nothing);
    [iterator(Some(why.to_owned()))].into_iter().chain(others).chain([overlays(Some(why.to_owned()))]).collect()
}

/// Hooks that were tried: the states of all, and those that work and are to be used.
#[derive(Default)]
pub(super) struct Tried {
    pub(super) states: Vec<HookState>,
    pub(super) hooks: Vec<Hook>,
}

impl Tried {
    /// Tries each; true if all work.
    fn try_all(&mut self, descriptions: &[Description], ebpf: &mut Ebpf, btf: &Btf) -> bool {
        let mut all = true;
        for description in descriptions {
            let (state, hook) = description.try_out(ebpf, btf);
            self.states.push(state);
            all &= hook.is_some();
            self.hooks.extend(hook);
        }
        all
    }

    /// Tries them; those that work are used only if all do.
    fn try_together(&mut self, descriptions: &[Description], ebpf: &mut Ebpf, btf: &Btf) -> bool {
        let before = self.hooks.len();
        let all = self.try_all(descriptions, ebpf, btf);
        if !all {
            self.hooks.truncate(before);
        }
        all
    }
}

/// Tries the hooks for IPC, which are attached in windows.
pub(super) fn try_ipc(ebpf: &mut Ebpf, btf: &Btf) -> Tried {
    let mut tried = Tried::default();
    tried.try_together(&SOCKETS, ebpf, btf);
    tried.try_all(&[DATAGRAM], ebpf, btf);
    let calls = if tried.try_together(&PIPES, ebpf, btf) { CALLS_BUT_PIPES } else { CALLS };
    tried.try_all(&[calls], ebpf, btf);
    tried
}

impl Description {
    fn state(&self, why_not: Option<String>) -> HookState {
        HookState { hook: self.hook, measures: self.measures, why_not, instead: self.instead }
    }

    /// Loads it and attaches it once.
    pub(super) fn try_out(&self, ebpf: &mut Ebpf, btf: &Btf) -> (HookState, Option<Hook>) {
        match self.load(ebpf, btf) {
            Ok(hook) => (self.state(None), Some(hook)),
            Err(error) => (self.state(Some(error.to_string())), None),
        }
    }

    fn load(&self, ebpf: &mut Ebpf, btf: &Btf) -> Result<Hook, ProbeError> {
        let missing = || ProbeError::Bpf { step: "looking for it", why: format!("the object has no program {}", self.program) };
        let program = ebpf.program_mut(self.program).ok_or_else(missing)?;
        match &self.place {
            Place::Tracepoint => load_tracepoint(program, self.hook, btf),
            Place::Exit(names) => load_exit(program, names, btf),
        }
        .map_err(|error| ProbeError::bpf("loading it", &error))?;
        let fd = program.fd().map_err(|error| ProbeError::bpf("loading it", &error))?;
        let hook = Hook(fd.as_fd().try_clone_to_owned().map_err(|error| ProbeError::bpf("loading it", &error))?);
        hook.attach().map_err(|error| ProbeError::bpf("attaching it", &error))?;
        Ok(hook)
    }
}

fn load_tracepoint(program: &mut Program, name: &str, btf: &Btf) -> Result<(), ProgramError> {
    let program: &mut BtfTracePoint = program.try_into()?;
    program.load(name, btf)
}

/// For the first of the functions that the kernel has.
fn load_exit(program: &mut Program, names: &[&str], btf: &Btf) -> Result<(), ProgramError> {
    let program: &mut FExit = program.try_into()?;
    let mut result = Ok(());
    for name in names {
        result = program.load(name, btf);
        if !matches!(result, Err(ProgramError::Btf(_))) {
            break;
        }
    }
    result
}

/// A loaded program that works here.
pub(super) struct Hook(OwnedFd);

impl Hook {
    /// Attaches it for as long as the result lives.
    pub(super) fn attach(&self) -> io::Result<OwnedFd> {
        bpf::attach(self.0.as_fd())
    }
}
