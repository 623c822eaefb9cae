//! The small attributes of a process and its threads. The stub has those with which the process, or an ancestor, left home.

use anyhow::{Result, ensure};
use mosix_attributes::{Attribute, Cpus, Limit, Scheduling};

use super::calls::{Thread, syscall};
use super::descriptors::Table;
use super::registers;
use crate::files::Key;
use crate::images::{Core, Process};

/// Size of `struct robust_list_head`.
const ROBUST_LIST_BYTES: u64 = 24;

/// What affects the memory.
pub(super) fn set_first(leader: &mut Thread, process: &Process) -> Result<()> {
    leader.queue(syscall!(SYS_prctl, libc::PR_SET_DUMPABLE, process.mm.dumpable == Some(1)))?;
    leader.queue(syscall!(SYS_prctl, libc::PR_SET_THP_DISABLE, process.mm.thp_disabled == Some(true)))?;
    leader.queue(syscall!(SYS_personality, process.leader.task.exact_personality()))?;
    let bits = leader.call(syscall!(SYS_prctl, libc::PR_GET_SECUREBITS))?;
    ensure!(process.cores().all(|core| u64::from(core.credentials.secbits) == bits), "it has changed its securebits");
    Ok(())
}

pub(super) fn set_process(leader: &mut Thread, process: &Process, table: &Table) -> Result<()> {
    leader.queue(syscall!(SYS_fchdir, table.fd(Key::cwd(process))?))?;
    leader.queue(syscall!(SYS_umask, process.fs.umask()))?;
    leader.queue(syscall!(SYS_prctl, libc::PR_SET_CHILD_SUBREAPER, process.leader.task.child_subreaper()))?;
    if process.leader.task.mdwe() != 0 {
        leader.queue(syscall!(SYS_prctl, libc::PR_SET_MDWE, process.leader.task.mdwe(), 0, 0, 0))?;
    }
    let mut commands =
        (0..u32::BITS).map(|bit| process.leader.task.membarrier_registration_mask() & 1 << bit).filter(|command| *command != 0);
    commands.try_for_each(|command| leader.queue(syscall!(SYS_membarrier, command, 0, 0)))
}

pub(super) fn set_thread(thread: &mut Thread, process: &Process, core: &Core) -> Result<()> {
    let wanted = &core.thread;
    thread.queue(syscall!(SYS_personality, process.leader.task.exact_personality()))?;
    thread.queue(syscall!(SYS_set_tid_address, core.cpu.clear_tid_addr))?;
    thread.queue(syscall!(SYS_set_robust_list, wanted.futex_rla, ROBUST_LIST_BYTES))?;
    let name = thread.buffer(&[if core.task.comm.is_empty() { wanted.comm() } else { &core.task.comm }, &[0][..]].concat());
    thread.queue(syscall!(SYS_prctl, libc::PR_SET_NAME, name))?;
    let stack = wanted.sas.unwrap_or_default();
    let stack = thread.words(&[stack.ss_sp, u64::from(stack.ss_flags) & !(libc::SS_ONSTACK as u64), stack.ss_size]);
    thread.queue(syscall!(SYS_sigaltstack, stack, 0))?;
    thread.queue(syscall!(SYS_prctl, libc::PR_SET_PDEATHSIG, wanted.pdeath_sig()))?;
    if core.credentials.no_new_privs() != 0 {
        thread.queue(syscall!(SYS_prctl, libc::PR_SET_NO_NEW_PRIVS, 1))?;
    }
    if let Some(rseq) = wanted.rseq_entry.filter(|rseq| rseq.rseq_abi_pointer != 0) {
        thread.queue(syscall!(SYS_rseq, rseq.rseq_abi_pointer, rseq.rseq_abi_size, 0, rseq.signature))?;
    }
    // As in patch 0056 of CRIU, this machine may lack the nodes or the controls.
    if let Some(mode) = wanted.memory_mode {
        let nodes = thread.words(&wanted.memory_nodes);
        let _ = thread.try_call(syscall!(SYS_set_mempolicy, mode, nodes, wanted.memory_nodes.len() * 64 + 1))?;
    }
    for (misfeature, control) in [wanted.store_bypass, wanted.indirect_branch].into_iter().enumerate() {
        if let Some(control) = control {
            let _ = thread.try_call(syscall!(SYS_prctl, libc::PR_SET_SPECULATION_CTRL, misfeature, control, 0, 0))?;
        }
    }
    thread.flush()?;
    registers::set_fpu(thread.tid(), &core.cpu.fpregs)
}

/// Limits and priorities, which could have hindered the build. One that the kernel refuses was lowered at home, and stays so.
pub(super) fn set_last(leader: &mut Thread, process: &Process) -> Result<()> {
    let (pid, task, free) = (process.pid, &process.leader.task, Cpus::of(0)?);
    let now = mosix_attributes::settings(pid, &free)?;
    for (resource, limit) in (0..).zip(task.rlimits.iter().flat_map(|all| &all.rlimits)) {
        let (soft, hard) = (limit.cur, limit.max);
        // No guest has a limit of CPU time.
        if resource != libc::RLIMIT_CPU && !now.contains(&Attribute::Limit(Limit { resource, soft, hard })) {
            let new = leader.words(&[soft, hard]);
            let _ = leader.try_call(syscall!(SYS_setrlimit, resource, new))?;
        }
    }
    let path = format!("/proc/{pid}/oom_score_adj");
    if std::fs::read_to_string(&path)?.trim() != task.oom_score_adj().to_string() {
        let _ = std::fs::write(path, task.oom_score_adj().to_string());
    }
    let others = process.other_threads.iter().map(|(tid, core)| (*tid, core));
    for (tid, Core { thread, .. }) in others.chain([(pid, &process.leader)]) {
        let resets = libc::SCHED_RESET_ON_FORK.cast_unsigned();
        let (policy, flags) = (thread.sched_policy() & !resets, (thread.sched_policy() & resets != 0).into());
        // Other values of the last two come with the attributes beside the images.
        let scheduling = Attribute::Scheduling(Scheduling { policy, flags, nice: thread.sched_nice(), priority: thread.sched_prio() });
        let now = mosix_attributes::settings(tid, &free)?;
        for attribute in [scheduling, Attribute::Cpus(None), Attribute::IoPriority(0)].iter().filter(|attribute| !now.contains(attribute)) {
            let _ = mosix_attributes::set(tid, attribute, &free);
        }
    }
    Ok(())
}
