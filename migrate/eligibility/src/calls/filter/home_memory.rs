//! Holds the calls in which the kernel would touch shared memory that stays at home (`mosix-shm`).

use std::ops::Range;

use super::{AND, ARCH, HOLD, IF_EQUAL, Instruction, JUMP, LOAD, NATIVE_ARCH, NUMBER, bytes, load, within};

/// Frequent calls, each with the arguments that can be the address of a shared value. Other registers may contain such an address by chance, and the
/// recall would be needless.
const FREQUENT_CALLS: &[(i64, &[usize])] = &[
    (libc::SYS_futex, &[0]),
    (libc::SYS_getrandom, &[0]),
    (libc::SYS_poll, &[0]),
    (libc::SYS_mremap, &[0]),
    (libc::SYS_mprotect, &[0]),
    (libc::SYS_madvise, &[0]),
    (libc::SYS_read, &[1]),
    (libc::SYS_write, &[1]),
    (libc::SYS_pread64, &[1]),
    (libc::SYS_pwrite64, &[1]),
    (libc::SYS_clock_gettime, &[1]),
    (libc::SYS_epoll_wait, &[1]),
    (libc::SYS_rt_sigprocmask, &[1, 2]),
    (libc::SYS_ioctl, &[2]),
    (libc::SYS_fcntl, &[2]),
    (libc::SYS_openat, &[1]),
    (libc::SYS_fstat, &[1]),
    (libc::SYS_stat, &[0, 1]),
    (libc::SYS_newfstatat, &[1, 2]),
    (libc::SYS_getdents64, &[1]),
    (libc::SYS_getrusage, &[1]),
    (libc::SYS_clock_nanosleep, &[2, 3]),
    (libc::SYS_rt_sigaction, &[1, 2]),
    (libc::SYS_wait4, &[1, 3]),
    (libc::SYS_dup, &[]),
    (libc::SYS_gettid, &[]),
    (libc::SYS_getppid, &[]),
    (libc::SYS_mmap, &[]),
    (libc::SYS_munmap, &[]),
    (libc::SYS_brk, &[]),
    (libc::SYS_close, &[]),
    (libc::SYS_lseek, &[]),
    (libc::SYS_getpid, &[]),
    (libc::SYS_sched_yield, &[]),
    (libc::SYS_rt_sigreturn, &[]),
    (libc::SYS_restart_syscall, &[]),
    // A parked thread waits in it, with the arguments of its own call.
    (libc::SYS_pause, &[]),
    (libc::SYS_exit, &[]),
    (libc::SYS_exit_group, &[]),
];
const ALL_ARGUMENTS: [usize; 6] = [0, 1, 2, 3, 4, 5];
/// Calls whose second and third arguments are an array of `iovec` and its length. A filter cannot read that, so all of them are held.
pub const VECTOR_CALLS: [i64; 6] =
    [libc::SYS_readv, libc::SYS_writev, libc::SYS_preadv, libc::SYS_pwritev, libc::SYS_preadv2, libc::SYS_pwritev2];
/// The same for calls whose second argument is a `msghdr`.
pub const MESSAGE_CALLS: [i64; 2] = [libc::SYS_sendmsg, libc::SYS_recvmsg];
/// The same for the other calls that find their buffers through pointers in memory.
pub const INDIRECT_CALLS: [i64; 7] = [
    libc::SYS_sendmmsg,
    libc::SYS_recvmmsg,
    libc::SYS_vmsplice,
    libc::SYS_process_vm_readv,
    libc::SYS_process_vm_writev,
    libc::SYS_io_submit,
    libc::SYS_futex_waitv,
];

/// The same for the calls that take arrays of strings.
const EXECUTING_CALLS: [i64; 2] = [libc::SYS_execve, libc::SYS_execveat];
/// The type of the ioctl(2) requests for sockets. Of those that a guest can make, only these have pointers in their argument.
const SOCKET_REQUESTS: u32 = 0x8900;

/// The bits of a futex operation without `FUTEX_CLOCK_REALTIME`.
const FUTEX_OPERATION: u32 = 0xff;

/// The arguments of a call that are compared with the addresses of shared values.
#[must_use]
pub fn pointer_arguments(number: i64) -> &'static [usize] {
    FREQUENT_CALLS.iter().find(|(call, _)| *call == number).map_or(&ALL_ARGUMENTS, |(_, arguments)| arguments)
}

/// Makes `program` also hold the waits on these `semaphores`, and the calls that may be given an address in `values`.
#[must_use]
pub fn with_home_memory(program: &[u8], semaphores: &[Range<u64>], values: &[Range<u64>]) -> Vec<u8> {
    let mut body = Vec::new();
    if !semaphores.is_empty() {
        let waits = [libc::FUTEX_WAIT, libc::FUTEX_WAIT_BITSET].map(i32::cast_unsigned);
        let operation = [load(1), Instruction(AND, 0, 0, FUTEX_OPERATION)];
        body.extend(for_calls(&[libc::SYS_futex], [&operation[..], &if_any(&waits, hold_within(0, semaphores))].concat()));
    }
    if !values.is_empty() {
        for argument in ALL_ARGUMENTS {
            let exempt = FREQUENT_CALLS.iter().filter(|(_, arguments)| !arguments.contains(&argument)).map(|(number, _)| *number);
            body.extend(except_calls(&exempt.collect::<Vec<_>>(), hold_within(argument, values)));
        }
        body.extend(for_calls(&[&VECTOR_CALLS[..], &MESSAGE_CALLS, &INDIRECT_CALLS, &EXECUTING_CALLS].concat(), vec![HOLD]));
        let request_type = [load(1), Instruction(AND, 0, 0, 0xff00)];
        body.extend(for_calls(&[libc::SYS_ioctl], [&request_type[..], &if_any(&[SOCKET_REQUESTS], vec![HOLD])].concat()));
    }
    if body.is_empty() {
        return program.to_vec();
    }
    let head = std::iter::once(Instruction(LOAD, 0, 0, ARCH)).chain(if_any(&[NATIVE_ARCH], body));
    head.flat_map(bytes).chain(program.iter().copied()).collect()
}

/// Runs `block` if the loaded value is one of `values`.
fn if_any(values: &[u32], block: Vec<Instruction>) -> Vec<Instruction> {
    let compare = values.iter().zip((1..=values.len() as u8).rev()).map(|(value, left)| Instruction(IF_EQUAL, left, 0, *value));
    compare.chain([Instruction(JUMP, 0, 0, block.len() as u32)]).chain(block).collect()
}

fn for_calls(numbers: &[i64], block: Vec<Instruction>) -> Vec<Instruction> {
    let numbers: Vec<u32> = numbers.iter().map(|number| *number as u32).collect();
    [vec![Instruction(LOAD, 0, 0, NUMBER)], if_any(&numbers, block)].concat()
}

fn except_calls(numbers: &[i64], block: Vec<Instruction>) -> Vec<Instruction> {
    [for_calls(numbers, vec![Instruction(JUMP, 0, 0, block.len() as u32)]), block].concat()
}

/// Holds the call if this argument is in one of the ranges.
fn hold_within(argument: usize, ranges: &[Range<u64>]) -> Vec<Instruction> {
    let low = load(argument);
    let high = Instruction(LOAD, 0, 0, low.3 + 4);
    let test = |(upper, lower)| [high, Instruction(IF_EQUAL, 0, 4, upper), low].into_iter().chain(within(lower, HOLD));
    ranges.iter().flat_map(|range| super::halves(range.start, range.end - 1)).flat_map(test).collect()
}

#[cfg(test)]
mod tests {
    use super::super::away;
    use super::*;

    const SEMAPHORE: u64 = 0x7f00_0000_1000;
    /// Its pages have different upper halves.
    const VALUES: Range<u64> = 0x7f00_ffff_f000..0x7f01_0000_1000;

    fn is_held(number: i64, first: u64, second: u64) -> bool {
        let program = with_home_memory(&away(), &[SEMAPHORE..SEMAPHORE + 4096, 0x1000..0x2000], &[VALUES]);
        mosix_sys::seccomp::evaluate(&program, NATIVE_ARCH, number as u32, [first, second, 0, 0, 0, 0]).unwrap() == HOLD.3
    }

    #[test]
    fn only_waits_on_the_semaphores_are_held() {
        let timed = libc::FUTEX_WAIT_BITSET | libc::FUTEX_CLOCK_REALTIME;
        let operations = [libc::FUTEX_WAIT, timed, libc::FUTEX_WAKE, libc::FUTEX_WAIT | libc::FUTEX_PRIVATE_FLAG];
        assert_eq!(operations.map(|operation| is_held(libc::SYS_futex, SEMAPHORE, operation as u64)), [true, true, false, false]);
        assert_eq!([SEMAPHORE - 4, SEMAPHORE + 4096, SEMAPHORE + (1 << 32)].map(|other| is_held(libc::SYS_futex, other, 0)), [false; 3]);
    }

    #[test]
    fn a_call_is_held_if_its_buffer_is_a_shared_value() {
        let buffers = [VALUES.start - 1, VALUES.start, VALUES.end - 1, VALUES.end];
        assert_eq!(buffers.map(|buffer| is_held(libc::SYS_write, 1, buffer)), [false, true, true, false]);
        assert!(is_held(libc::SYS_uname, VALUES.start, 0) && is_held(libc::SYS_getrusage, 0, VALUES.start));
        assert!(!is_held(libc::SYS_getrusage, 0, VALUES.end) && !is_held(libc::SYS_write, VALUES.start, 0));
        assert!(!is_held(libc::SYS_getpid, VALUES.start, VALUES.start) && is_held(libc::SYS_shmget, 0, 0));
        assert!(
            is_held(libc::SYS_execve, 0, 0) && is_held(libc::SYS_ioctl, 3, libc::SIOCGIFCONF) && !is_held(libc::SYS_ioctl, 0, libc::TCGETS)
        );
    }
}
