//! `hrtimer_cancel`: records the rest of a timeout when a stop ends a wait. The timer of a wait lies on the kernel stack of its thread, which
//! cancels it on the way out.

use aya_ebpf::helpers::generated::{bpf_get_current_task, bpf_ktime_get_boot_ns, bpf_ktime_get_ns, bpf_probe_read_kernel};
use aya_ebpf::{Global, macros::map, maps::LruHashMap};
use mosix_ebpf::interrupted::{FIELDS, Thread, Wait};

/// `JOBCTL_TRAP_STOP`: the thread stops for its tracer before it returns to its program.
const TRAP_STOP: u64 = 1 << 19;
const STACK_BYTES: u64 = 16 << 10;
/// `struct upid` has a number, and then a pointer to its namespace.
const UPID_BYTES: u64 = 16;
const UPID_NAMESPACE: u32 = 8;

#[unsafe(no_mangle)]
static OFFSETS: Global<[u32; FIELDS.len()]> = Global::new([0; FIELDS.len()]);

#[map]
static WAITS: LruHashMap<Thread, Wait> = LruHashMap::with_max_entries(16384, 0);

/// Argument: the timer.
#[unsafe(no_mangle)]
#[unsafe(link_section = "raw_tp/hrtimer_cancel")]
extern "C" fn mosix_wait(&[timer]: &[u64; 1]) -> i32 {
    let [jobctl, stack, switches, thread_pid, level, numbers, inode, expires] = OFFSETS.load();
    // SAFETY: the helper has no arguments.
    let task = unsafe { bpf_get_current_task() };
    if read::<u64>(task, jobctl) & TRAP_STOP == 0 || timer.wrapping_sub(read(task, stack)) >= STACK_BYTES {
        return 0;
    }
    let pid: u64 = read(task, thread_pid);
    let innermost = pid + u64::from(numbers) + UPID_BYTES * u64::from(read::<u32>(pid, level));
    let thread = [read(read(innermost, UPID_NAMESPACE), inode), read(innermost, 0)];
    // SAFETY: the helpers have no arguments.
    let (monotonic, boot) = unsafe { (bpf_ktime_get_ns(), bpf_ktime_get_boot_ns()) };
    let expires: u64 = read(timer, expires);
    let _is_lost = WAITS.insert(thread, [read(task, switches), expires.saturating_sub(monotonic), expires.saturating_sub(boot)], 0);
    0
}

/// Zero if the address cannot be read.
#[inline(always)]
fn read<T: Copy + Default>(object: u64, offset: u32) -> T {
    let mut value = T::default();
    // SAFETY: `value` has room for a `T`, and the helper checks the address.
    unsafe { bpf_probe_read_kernel((&raw mut value).cast(), size_of::<T>() as u32, (object + u64::from(offset)) as *const _) };
    value
}
