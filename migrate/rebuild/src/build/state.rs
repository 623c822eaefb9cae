//! The small attributes of a process and its threads. The stub has those with which the process, or an ancestor, left home.

use anyhow::{Result, ensure};
use mosix_attributes::{Attribute, Cpus, Limit, Scheduling};
use mosix_sys::procfs::{Stat, TICKS_PER_S};

use super::calls::{Thread, syscall};
use super::descriptors::Table;
use super::registers;
use crate::files::Key;
use crate::images::Process;
use crate::images::messages::Core;

/// Size of `struct robust_list_head`.
const ROBUST_LIST_BYTES: u64 = 24;

/// What new threads inherit, and what affects the memory.
pub(super) fn set_first(leader: &mut Thread, process: &Process) -> Result<()> {
    leader.queue(syscall!(SYS_prctl, libc::PR_SET_DUMPABLE, process.mm.dumpable == Some(1)))?;
    leader.queue(syscall!(SYS_prctl, libc::PR_SET_THP_DISABLE, process.mm.thp_disabled == Some(true)))?;
    leader.queue(syscall!(SYS_personality, process.leader.task.personality.unwrap_or(0)))?;
    let bits = leader.call(syscall!(SYS_prctl, libc::PR_GET_SECUREBITS))?;
    ensure!(process.cores().all(|core| u64::from(core.thread.credentials.secure_bits) == bits), "it has changed its securebits");
    Ok(())
}

pub(super) fn set_process(leader: &mut Thread, process: &Process, table: &Table) -> Result<()> {
    leader.queue(syscall!(SYS_fchdir, table.fd(Key::cwd(process))?))?;
    leader.queue(syscall!(SYS_umask, process.fs.umask))?;
    leader.queue(syscall!(SYS_prctl, libc::PR_SET_CHILD_SUBREAPER, process.leader.task.is_subreaper))?;
    if process.leader.task.mdwe != 0 {
        leader.queue(syscall!(SYS_prctl, libc::PR_SET_MDWE, process.leader.task.mdwe, 0, 0, 0))?;
    }
    let mut commands = (0..u32::BITS).map(|bit| process.leader.task.membarriers & 1 << bit).filter(|command| *command != 0);
    commands.try_for_each(|command| leader.queue(syscall!(SYS_membarrier, command, 0, 0)))
}

pub(super) fn set_thread(thread: &mut Thread, core: &Core) -> Result<()> {
    let wanted = &core.thread;
    registers::general(&core.cpu.registers)?;
    thread.queue(syscall!(SYS_set_tid_address, core.cpu.clear_tid))?;
    thread.queue(syscall!(SYS_set_robust_list, wanted.robust_list, ROBUST_LIST_BYTES))?;
    let name = thread.buffer(&[if core.task.name.is_empty() { &wanted.name } else { &core.task.name }, &[0][..]].concat());
    thread.queue(syscall!(SYS_prctl, libc::PR_SET_NAME, name))?;
    let stack = &wanted.signal_stack;
    let stack = thread.words(&[stack.address, u64::from(stack.flags) & !(libc::SS_ONSTACK as u64), stack.bytes]);
    thread.queue(syscall!(SYS_sigaltstack, stack, 0))?;
    thread.queue(syscall!(SYS_prctl, libc::PR_SET_PDEATHSIG, wanted.death_signal))?;
    if wanted.credentials.no_new_privs != 0 {
        thread.queue(syscall!(SYS_prctl, libc::PR_SET_NO_NEW_PRIVS, 1))?;
    }
    if wanted.rseq.address != 0 {
        thread.queue(syscall!(SYS_rseq, wanted.rseq.address, wanted.rseq.bytes, 0, wanted.rseq.signature))?;
    }
    thread.flush()?;
    registers::set_fpu(thread.tid(), &core.cpu.fpu)
}

/// Limits and priorities, which could have hindered the build. One that the kernel refuses was lowered at home, and stays so.
pub(super) fn set_last(leader: &mut Thread, process: &Process) -> Result<()> {
    let (pid, task, free) = (process.pid, &process.leader.task, Cpus::of(0)?);
    let now = mosix_attributes::settings(pid, &free)?;
    let stat = Stat::of_thread(pid, pid)?;
    let used_s = (stat.user_ticks().unwrap_or(0) + stat.system_ticks().unwrap_or(0)) / TICKS_PER_S;
    for (resource, limit) in (0..).zip(&task.limits.all) {
        // The images have the CPU time that is left.
        let [soft, hard] =
            [limit.soft, limit.hard].map(|value| value.saturating_add(if resource == libc::RLIMIT_CPU { used_s } else { 0 }));
        if !now.contains(&Attribute::Limit(Limit { resource, soft, hard })) {
            let new = leader.words(&[soft, hard]);
            let _ = leader.try_call(syscall!(SYS_setrlimit, resource, new))?;
        }
    }
    let path = format!("/proc/{pid}/oom_score_adj");
    if std::fs::read_to_string(&path)?.trim() != task.oom_score_adj.to_string() {
        let _ = std::fs::write(path, task.oom_score_adj.to_string());
    }
    let others = process.other_threads.iter().map(|(tid, core)| (*tid, core));
    for (tid, Core { thread, .. }) in others.chain([(pid, &process.leader)]) {
        let resets = libc::SCHED_RESET_ON_FORK.cast_unsigned();
        let (policy, flags) = (thread.policy & !resets, (thread.policy & resets != 0).into());
        // Other values of the last two come with the attributes beside the images.
        let scheduling = Attribute::Scheduling(Scheduling { policy, flags, nice: thread.nice, priority: thread.priority });
        for attribute in [scheduling, Attribute::Cpus(None), Attribute::IoPriority(0)].iter().filter(|attribute| !now.contains(attribute)) {
            let _ = mosix_attributes::set(tid, attribute, &free);
        }
    }
    Ok(())
}
