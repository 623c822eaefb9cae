//! The held call with which a new program sets its thread pointer: see [`mosix_attributes::started`].

use std::io::ErrorKind;
use std::path::Path;
use std::time::Instant;

use mosix_attributes::command_line::CommandLine;
use mosix_attributes::cpu;
use mosix_attributes::patch::falling_clocks;
use mosix_attributes::started::Patcher;
use mosix_protocol::agent::HeldCall;
use mosix_sys::programs::DEBUGGERS;

use super::notifier::{Held, Notifier};
use super::{register, terms};
use crate::processes::LEAST_PAUSE;
use crate::workshop::WORKSHOP;

#[derive(Default)]
pub(super) struct Starts {
    /// It is made at the first start, when init has saved the credits.
    patcher: Option<Patcher>,
    /// When init was last woken.
    woken: Option<Instant>,
}

impl Starts {
    /// Answers the call, or returns it as a recall.
    pub(super) fn answer(&mut self, notifier: &Notifier, call: &Held, is_home: bool) -> Option<HeldCall> {
        let program = std::fs::read_link(format!("/proc/{}/exe", call.tid)).unwrap_or_default();
        let recall = || Some(HeldCall::new("execve(2)", &program.to_string_lossy(), false));
        // Home would serve a privileged program's files with the permissions of the group's user.
        let needs_home = !is_home
            && (is_privileged(call.tid)
                || DEBUGGERS.iter().any(|name| program.ends_with(name))
                || compiles_for_another_cpu(call.tid)
                || terms::published().keeps_cpu_clocks && !has_loader(call.tid) && may_read_clocks(call.tid)
                || terms::code_beyond_baseline(call.tid, "exe".into()).is_some());
        if let Some(allowed) = terms::published().allowed.filter(|_| !is_home) {
            // After a failure the shim finds out what the program has chosen.
            let _ = cpu::limit(call.tid, allowed);
        }
        let (patcher, mut has_run) = (self.patcher.get_or_insert_with(|| Patcher::with_credits(Path::new(WORKSHOP))), false);
        let mut run = || {
            has_run = true;
            notifier.run(call);
        };
        match patcher.patch(call.tid, if needs_home { None } else { Some(&mut run) }) {
            _ if needs_home => return recall(),
            // Other errors mean that the process was killed meanwhile.
            Err(error) if error.kind() == ErrorKind::Other => {
                if !is_home && !has_run {
                    return recall();
                }
                eprintln!("mosix-agent: cannot patch process {}, so its CPU clocks restart: {error}", call.tid);
            }
            _ => {}
        }
        if !has_run {
            notifier.run(call);
        }
        // Init may be in its longest pause between scans, and the stub needs the new name.
        if self.woken.is_none_or(|woken| woken.elapsed() >= LEAST_PAUSE) {
            self.woken = Some(Instant::now());
            register::ring();
        }
        None
    }
}

/// Spares the usual program a look at its file, which home would have to serve.
fn has_loader(pid: i32) -> bool {
    mosix_sys::procfs::text(pid, "maps").is_ok_and(|maps| maps.contains("/ld-linux-x86-64.so.2"))
}

/// Home examines the libraries when they have been mapped.
fn may_read_clocks(pid: i32) -> bool {
    falling_clocks(pid).is_some() || cpu::Code::behind(pid, "exe".into()).is_some_and(|program| program.needs_libraries())
}

fn compiles_for_another_cpu(pid: i32) -> bool {
    CommandLine::of(pid).compiles_for_own_cpu() && terms::published().cpu_model.is_some_and(|homes| homes != cpu::model())
}

/// Whether execve(2) has given the process another user, group or capabilities: see `AT_SECURE` in getauxval(3).
fn is_privileged(pid: i32) -> bool {
    mosix_sys::procfs::auxiliary(pid, libc::AT_SECURE).is_ok_and(|value| value == 1)
}
