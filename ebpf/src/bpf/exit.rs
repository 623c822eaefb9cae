//! `sched_process_exit`: tells which processes have ended, and drops what was counted for them.

use super::{
    ipc::{add, viewer},
    kernel::{Object, load, off, read_into},
    maps::{EXITS, LOST, TOTALS},
};
use aya_ebpf::bindings::BPF_RB_NO_WAKEUP;
use mosix_ebpf::ExitRecord;

/// Argument: the thread that is ending.
#[unsafe(no_mangle)]
#[unsafe(link_section = "tp_btf/sched_process_exit")]
pub(super) extern "C" fn mosix_exit(arguments: &[u64; 1]) -> i32 {
    let task = arguments[0] as Object;
    let signal: Object = load(task, off!(task_signal));
    let live: i32 = load(signal, off!(signal_live));
    if live != 0 {
        return 0;
    }
    let tgid: u32 = load(task, off!(task_tgid));
    let _was_there = TOTALS.remove(tgid);
    let leader: Object = load(task, off!(task_group_leader));
    let number = viewer().map_or(0, |viewer| viewer.number(load(leader, off!(task_thread_pid))));
    if number != 0 {
        tell(task, leader, signal, tgid, number);
    }
    0
}

#[inline(always)]
fn tell(task: Object, leader: Object, signal: Object, global_tgid: u32, tgid: u32) {
    let cred: Object = load(task, off!(task_real_cred));
    let own_run_ns: u64 = load(task, off!(task_run));
    let dead_run_ns: u64 = load(signal, off!(signal_dead_run));
    // A leader that ended before the last thread is still there, and not among the dead.
    let leader_run_ns: u64 = if leader == task { 0 } else { load(leader, off!(task_run)) };
    let mut record = ExitRecord {
        start_boottime_ns: load(leader, off!(task_start_boottime)),
        run_ns: own_run_ns + dead_run_ns + leader_run_ns,
        tgid,
        global_tgid,
        uid: load(cred, off!(cred_uid)),
        exit_code: load(task, off!(task_exit_code)),
        ..ExitRecord::default()
    };
    if off!(task_run_delay) != mosix_ebpf::ABSENT {
        record.wait_ns = load(task, off!(task_run_delay));
    }
    read_into(&mut record.comm, leader, off!(task_comm));
    super::exec::report(leader, record.run_ns | 1);
    // Nobody waits for it: it is read with the next sample.
    if EXITS.output::<ExitRecord>(record, u64::from(BPF_RB_NO_WAKEUP)).is_err()
        && let Some(lost) = LOST.get_ptr_mut(0)
    {
        // SAFETY: a valid entry of the array.
        add(unsafe { &raw mut (*lost).exits }, 1);
        #[cfg(feature = "log")]
        aya_log_ebpf::warn!(&(), "the end of process {} is not told: too many ended since the last sample", tgid);
    }
}
