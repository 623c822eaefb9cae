//! `signal_generate`: records each kill(2) with a process group that a process of one PID namespace makes.

use aya_ebpf::bindings::bpf_pidns_info;
use aya_ebpf::helpers::generated::{bpf_get_current_task_btf, bpf_get_ns_current_pid_tgid, bpf_ktime_get_ns, bpf_task_pt_regs};
use aya_ebpf::{Global, macros::map, maps::LruHashMap};

const SYS_KILL: u64 = 62;
/// Indexes of words in `struct pt_regs`.
const RSI: usize = 13;
const RDI: usize = 14;
const ORIG_RAX: usize = 15;

/// Device and inode number of the namespace.
#[unsafe(no_mangle)]
static NAMESPACE: Global<[u64; 2]> = Global::new([0; 2]);

/// The key is the first argument of the call, or the sender's PID if that is 0, and the signal. The value is the sender's PID and the time.
#[map]
static KILLS: LruHashMap<[i32; 2], [u64; 2]> = LruHashMap::with_max_entries(4096, 0);

/// Argument: the signal.
#[unsafe(no_mangle)]
#[unsafe(link_section = "raw_tp/signal_generate")]
extern "C" fn mosix_kill(arguments: &[u64; 1]) -> i32 {
    // SAFETY: the helpers return the saved registers of the current task, and the verifier checks each offset.
    let (number, pid, signal) = unsafe {
        let registers = bpf_task_pt_regs(bpf_get_current_task_btf()) as *const u64;
        (registers.add(ORIG_RAX).read_volatile(), registers.add(RDI).read_volatile() as i32, registers.add(RSI).read_volatile() as i32)
    };
    if number != SYS_KILL || pid > 0 || signal != arguments[0] as i32 {
        return 0;
    }
    let ([device, inode], mut sender) = (NAMESPACE.load(), bpf_pidns_info { pid: 0, tgid: 0 });
    // SAFETY: the first helper writes one structure of the given size; the second has no arguments.
    let (error, now_ns) =
        unsafe { (bpf_get_ns_current_pid_tgid(device, inode, &raw mut sender, size_of::<bpf_pidns_info>() as u32), bpf_ktime_get_ns()) };
    if error == 0 {
        let _is_lost = KILLS.insert([if pid == 0 { sender.tgid as i32 } else { pid }, signal], [sender.tgid.into(), now_ns], 0);
    }
    0
}
