//! `sched_process_exec`: reports at once which programs start and exit in the reader's own PID namespace.

use super::{
    ipc::viewer,
    kernel::{Object, load, off, read_into},
    maps::PROGRAMS,
};
use mosix_ebpf::ProgramRecord;

/// Argument: the thread that has completed execve(2), and so leads its process.
#[unsafe(no_mangle)]
#[unsafe(link_section = "tp_btf/sched_process_exec")]
pub(super) extern "C" fn mosix_exec(arguments: &[u64; 1]) -> i32 {
    report(arguments[0] as Object, 0);
    0
}

/// See [`ProgramRecord::exit_run_ns`]. The record is lost if the ring is full.
#[inline(always)]
pub(super) fn report(leader: Object, exit_run_ns: u64) {
    let Some(viewer) = viewer() else { return };
    let pid: Object = load(leader, off!(task_thread_pid));
    let (level, tgid): (u32, u32) = (load(pid, off!(pid_level)), viewer.number(pid));
    if level != viewer.level || tgid == 0 {
        return;
    }
    let cred: Object = load(leader, off!(task_real_cred));
    let mut record = ProgramRecord { exit_run_ns, tgid, uid: load(cred, off!(cred_uid)), ..ProgramRecord::default() };
    read_into(&mut record.comm, leader, off!(task_comm));
    let _is_full = PROGRAMS.output::<ProgramRecord>(record, 0);
}
