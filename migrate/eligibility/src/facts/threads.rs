//! The threads of a process, and what each of them has of its own.

use mosix_sys::procfs::Stat;
use nix::errno::Errno;
use nix::sched::{CpuSet, sched_getaffinity};
use nix::unistd::Pid;
use serde::{Deserialize, Serialize};

use super::sys::{Kcmp, kcmp};
use super::{FactsError, Namespaces, Proc, own, parse};

/// One thread.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Thread {
    /// Thread id.
    pub tid: i32,
    /// Who traces it; 0 is nobody, one of our own brief tracers, or that of a guest.
    pub tracer_pid: i32,
    /// That tracer is a program of MOSIX, or CRIU.
    pub is_tracer_ours: bool,
    /// 0 none, 1 strict, 2 filter.
    pub seccomp_mode: u32,
    /// It has left what its process shares: the descriptor table, the working directory, or a namespace (`unshare(2)`, `setns(2)`).
    pub apart: bool,
    /// On so many CPUs it may run.
    pub cpus: usize,
}

/// All threads; the leader's `status` is known already.
pub(super) fn read(proc: &Proc, leader_status: &str, namespaces: &Namespaces) -> Result<Vec<Thread>, FactsError> {
    let tids = proc.numbers("task")?;
    let mut threads = Vec::with_capacity(tids.len());
    for tid in tids {
        let mut thread = Thread { tid, ..Thread::default() };
        let text = if tid == proc.pid {
            leader_status.to_owned()
        } else {
            match proc.text(&format!("task/{tid}/status")) {
                Ok(text) => text,
                // A thread may end at any time; if the whole process did, the last read of stat says so.
                Err(FactsError::Gone { .. }) => continue,
                Err(error) => return Err(error),
            }
        };
        thread.cpus = usable_cpus(tid);
        parse::thread_status(&text, &mut thread);
        if thread.tracer_pid != 0 {
            let program = std::fs::read_link(format!("/proc/{}/exe", thread.tracer_pid)).unwrap_or_default();
            let name = program.file_name().unwrap_or_default().to_string_lossy();
            thread.is_tracer_ours = name.starts_with("mosix") || name.starts_with("criu");
            if mosix_sys::visit::is_brief_tracer(thread.tracer_pid) || mosix_sys::guest_tracer::is_one(thread.tracer_pid) {
                thread.tracer_pid = 0;
            }
        }
        if tid != proc.pid {
            let apart = is_apart(proc, tid, namespaces);
            // An exiting thread drops its descriptor table and namespaces, and the links of one that has exited give EACCES.
            let is_ordinary = matches!(apart, Ok(false)) && thread.cpus > 0;
            if !is_ordinary && is_exiting(proc, tid)? {
                continue;
            }
            thread.apart = apart?;
        }
        threads.push(thread);
    }
    Ok(threads)
}

fn is_exiting(proc: &Proc, tid: i32) -> Result<bool, FactsError> {
    match proc.text(&format!("task/{tid}/stat")) {
        Ok(text) => Ok(Stat::parse(text).is_none_or(|stat| stat.is_exiting())),
        Err(FactsError::Gone { .. }) => Ok(true),
        Err(error) => Err(error),
    }
}

/// Whether a thread has another descriptor table, working directory or namespace than its process, which has these `namespaces`.
fn is_apart(proc: &Proc, tid: i32, namespaces: &Namespaces) -> Result<bool, FactsError> {
    for kind in [Kcmp::Files, Kcmp::Fs] {
        match kcmp(proc.pid, tid, kind, 0, 0) {
            Ok(true) => {}
            Ok(false) => return Ok(true),
            Err(Errno::ESRCH) => return Ok(false),
            Err(errno) => return Err(proc.io("threads (kcmp)", errno.into())),
        }
    }
    match own::namespaces(&Proc { pid: tid }) {
        Ok(found) => Ok(found != *namespaces),
        Err(FactsError::Gone { .. }) => Ok(false),
        Err(error) => Err(error),
    }
}

/// On how many CPUs a thread may run (0: the caller's). One that has ended has none.
#[must_use]
pub fn usable_cpus(tid: i32) -> usize {
    let usable = |set: CpuSet| (0..CpuSet::count()).filter(|cpu| set.is_set(*cpu).unwrap_or(false)).count();
    sched_getaffinity(Pid::from_raw(tid)).map_or(0, usable)
}
