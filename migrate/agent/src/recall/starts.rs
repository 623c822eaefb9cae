//! The held call with which a new program sets its thread pointer: see [`mosix_attributes::file_identity::started`].

use std::io::ErrorKind;
use std::path::Path;
use std::time::Instant;

use mosix_attributes::command_line::CommandLine;
use mosix_attributes::cpu;
use mosix_attributes::file_identity::started::{Patcher, Started};
use mosix_eligibility::calls::filter::is_program_address;
use mosix_protocol::agent::{HeldCall, Stay};

use super::direct_stat::devices;
use super::notifier::{Held, Notifier};
use super::{register, relocation, terms};
use crate::processes::LEAST_PAUSE;
use crate::workshop::WORKSHOP;

/// glibc's own static program, which Python's `ctypes` runs. It compares no device numbers with home's.
const LDCONFIG: [&str; 2] = ["ldconfig", "ldconfig.real"];
/// These call ptrace(2) between vfork(2) and execve(2), when no process can be recalled.
const DEBUGGERS: [&str; 2] = ["gdb", "gdbserver"];

pub(super) struct Starts {
    patcher: Patcher,
    /// They are loaded at the first start, when init has saved them.
    has_credits: bool,
    relocations: relocation::Attempts,
    /// When init was last woken.
    woken: Option<Instant>,
}

impl Starts {
    pub(super) fn new(patcher: Patcher) -> Self {
        Self { patcher, has_credits: false, relocations: relocation::Attempts::default(), woken: None }
    }

    /// Answers the call, or returns it as a recall.
    pub(super) fn answer(&mut self, notifier: &Notifier, call: &Held, is_home: bool) -> Option<HeldCall> {
        let program = std::fs::read_link(format!("/proc/{}/exe", call.tid)).unwrap_or_default();
        let is_among = |names: &[&str]| names.iter().any(|name| program.ends_with(name));
        let recall = |stay| Some(HeldCall { stay, ..HeldCall::new("execve(2)", &program.to_string_lossy(), false) });
        // Home would serve a privileged program's files with the permissions of the group's user.
        let needs_home = !is_home
            && (is_privileged(call.tid)
                || is_among(&DEBUGGERS)
                || compiles_for_another_cpu(call.tid)
                || terms::code_beyond_baseline(call.tid, "exe".into()).is_some());
        if let Some(allowed) = terms::published().allowed.filter(|_| !is_home) {
            // After a failure the shim finds out what the program has chosen.
            let _ = cpu::limit(call.tid, allowed);
        }
        if !std::mem::replace(&mut self.has_credits, true) {
            self.patcher = std::mem::take(&mut self.patcher).and_credits(Path::new(WORKSHOP));
        }
        let is_repeated = self.relocations.take(call.tid);
        let patcher = &mut self.patcher;
        let mut has_run = false;
        let started = if needs_home {
            patcher.prepare(call.tid, devices())
        } else {
            patcher.prepare_all(call.tid, devices(), || {
                has_run = true;
                notifier.run(call);
            })
        };
        match started {
            Ok(_) if is_home => {}
            Ok(_) if needs_home => return recall(Stay::ForAWhile),
            // The filter misses the `stat` calls of a program that lies among the libraries. After a recall, the next move gives it that
            // program's addresses.
            Ok(Started::WithoutLibrary) if !is_program_address(call.address) && !is_among(&LDCONFIG) => {
                return if !is_repeated && self.relocations.start_again(notifier, call) { None } else { recall(Stay::IfRepeated) };
            }
            // Other errors mean that the process was killed meanwhile.
            Err(error) if error.kind() == ErrorKind::Other => {
                if !is_home && !has_run {
                    return recall(Stay::ForAWhile);
                }
                eprintln!("mosix-agent: cannot patch process {}, so it may see the device numbers of this node: {error}", call.tid);
            }
            _ => {}
        }
        if !has_run {
            notifier.run(call);
        }
        // Init may be in its longest pause between scans, and the process needs a stub.
        if self.woken.is_none_or(|woken| woken.elapsed() >= LEAST_PAUSE) {
            self.woken = Some(Instant::now());
            register::ring();
        }
        None
    }
}

fn compiles_for_another_cpu(pid: i32) -> bool {
    CommandLine::of(pid).compiles_for_own_cpu() && terms::published().cpu_model.is_some_and(|homes| homes != cpu::model())
}

/// Whether execve(2) has given the process another user, group or capabilities: see `AT_SECURE` in getauxval(3).
fn is_privileged(pid: i32) -> bool {
    mosix_sys::procfs::auxiliary(pid, libc::AT_SECURE).is_ok_and(|value| value == 1)
}
