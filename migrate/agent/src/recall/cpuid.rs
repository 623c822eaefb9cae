//! On a CPU with more features than home's, keeps the guest from finding them: sets [`breakpoints`] in the code that it loads here.

use std::sync::OnceLock;

use mosix_attributes::cpu::breakpoints;
use mosix_model::Features;
use mosix_protocol::agent::{HeldCall, Stay};

use super::notifier::Held;
use super::terms;

static OWN: OnceLock<Features> = OnceLock::new();

/// For the supervisor, when it starts.
pub(super) fn set_own(cpu: Features) {
    OWN.get_or_init(|| cpu);
}

fn hidden() -> Option<Features> {
    terms::published().hidden_on(*OWN.get()?)
}

pub(super) fn are_hidden() -> bool {
    hidden().is_some()
}

/// For the tracer.
pub(super) fn answer(leaf: u32, subleaf: u32) -> Option<[u32; 4]> {
    Some(hidden().and(terms::published().home_cpu.as_ref())?.answer(leaf, subleaf))
}

fn makes_executable(call: &Held) -> bool {
    let is_it = [libc::SYS_mmap, libc::SYS_mprotect, libc::SYS_pkey_mprotect].contains(&call.number.into());
    is_it && call.arguments[2] as i32 & libc::PROT_EXEC != 0 && are_hidden()
}

/// Whether the result of this call needs [`set_breakpoints`].
pub(super) fn maps_code(call: &Held) -> bool {
    let is_private_file = call.arguments[3] as i32 & (libc::MAP_ANONYMOUS | libc::MAP_SHARED) == 0;
    i64::from(call.number) == libc::SYS_mmap && is_private_file && makes_executable(call)
}

/// The JVM executes CPUID in the first code that it generates. So that code is generated at home.
pub(super) fn as_recall(call: &Held) -> Option<HeldCall> {
    let is_first = makes_executable(call) && !maps_code(call) && !breakpoints::has_generated_code(call.tid);
    is_first.then(|| recall("the first generation of code"))
}

/// `address` is the result of the call; `None` after execve(2). Returns the recall if the code must not run here.
pub(super) fn set_breakpoints(tid: i32, address: Option<u64>) -> Option<HeldCall> {
    let result = address.map_or_else(|| breakpoints::set_in_program(tid), |address| breakpoints::set_in_mapping(tid, address));
    result.inspect_err(|error| eprintln!("mosix-agent: {error}")).err().map(|_| recall("the loading of code that can have no breakpoints"))
}

fn recall(what: &str) -> HeldCall {
    HeldCall { stay: Stay::IfRepeated, ..HeldCall::new(&format!("{what} on a CPU with more features"), "", false) }
}
