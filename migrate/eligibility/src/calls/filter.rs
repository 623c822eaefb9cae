//! The seccomp programs of guests (classic BPF, see seccomp(2)).
//!
//! The kernel skips a filter for calls that it always allows, so only the few calls with a condition pay for running it.

mod home_memory;

use mosix_sys::guest_tracer;
use mosix_sys::seccomp::NATIVE_ARCH;

use super::arguments::{Form, LISTS, List, NEW_LIMIT, all_bits};
use super::table::{ADDRESSED, UNCATCHABLE};
use super::{COMPAT_RECALLS, Class, TABLE, Test};

pub use home_memory::{INDIRECT_CALLS, MESSAGE_CALLS, VECTOR_CALLS, pointer_arguments, with_home_memory};

/// The calls that return device and inode numbers.
pub const STAT_CALLS: [i64; 5] = [libc::SYS_stat, libc::SYS_fstat, libc::SYS_lstat, libc::SYS_newfstatat, libc::SYS_statx];
/// The calls that describe a file system.
pub const STATFS_CALLS: [i64; 2] = [libc::SYS_statfs, libc::SYS_fstatfs];
/// Further calls with a path that may be in `/proc` or `/sys`.
pub const LOOKUP_CALLS: [i64; 9] = [
    libc::SYS_open,
    libc::SYS_openat,
    libc::SYS_openat2,
    libc::SYS_chdir,
    libc::SYS_access,
    libc::SYS_faccessat,
    libc::SYS_faccessat2,
    libc::SYS_readlink,
    libc::SYS_readlinkat,
];

/// The calls that create a process or thread, or change a process group or session. Each comes with its number for 32-bit code.
pub const FAMILY_CALLS: [(i64, i64); 6] = [
    (libc::SYS_fork, 2),
    (libc::SYS_vfork, 190),
    (libc::SYS_clone, 120),
    (libc::SYS_clone3, 435),
    (libc::SYS_setpgid, 57),
    (libc::SYS_setsid, 66),
];

/// Offsets in `struct seccomp_data`.
const NUMBER: u32 = 0;
const ARCH: u32 = 4;
const ARGUMENTS: u32 = 16;

const LOAD: u16 = 0x20;
const AND: u16 = 0x54;
const JUMP: u16 = 0x05;
const IF_EQUAL: u16 = 0x15;
const IF_ABOVE: u16 = 0x25;
const IF_AT_LEAST: u16 = 0x35;
const IF_ANY_BIT: u16 = 0x45;
const RETURN: u16 = 0x06;

/// Maximum number of PIDs in a program; each takes two of its 4096 instructions.
const MAX_PIDS: usize = 512;
const ARCH_SET_FS: u32 = 0x1002;
/// Sizes of `sockaddr_nl`, `sockaddr_in`, `sockaddr_in6` and `sockaddr_storage`.
const NETWORK_ADDRESS_BYTES: [u32; 4] = [12, 16, 28, 128];

/// `struct sock_filter`: operation, instructions to skip if true and if false, constant.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Instruction(u16, u8, u8, u32);

const ALLOW: Instruction = Instruction(RETURN, 0, 0, libc::SECCOMP_RET_ALLOW);
const HOLD: Instruction = Instruction(RETURN, 0, 0, libc::SECCOMP_RET_TRACE | guest_tracer::HOLD as u32);
const HOLD_32_BIT: Instruction = Instruction(RETURN, 0, 0, libc::SECCOMP_RET_TRACE | guest_tracer::HOLD_32_BIT as u32);
const MAY_BE_CPUID: Instruction = Instruction(RETURN, 0, 0, libc::SECCOMP_RET_TRACE | guest_tracer::MAY_BE_CPUID as u32);
const NOTE_DEADLINE: Instruction = Instruction(RETURN, 0, 0, libc::SECCOMP_RET_TRACE | guest_tracer::NOTE_DEADLINE as u32);
/// Ends each of our programs, and is never reached. Its constant is "MOSX".
const SIGNATURE: Instruction = Instruction(RETURN, 0, 0, 0x4d4f_5358);

/// The program of a guest on another node than its home: holds each call that may be a recall.
#[must_use]
pub fn away() -> Vec<u8> {
    away_with(ALLOW)
}

/// The same on a CPU whose further features are hidden: also stops each `int 0x80`, and holds each call that makes memory executable.
#[must_use]
pub fn away_with_breakpoints() -> Vec<u8> {
    let if_code = |number| if_call(number, vec![load(2), Instruction(IF_ANY_BIT, 0, 1, libc::PROT_EXEC as u32), HOLD]);
    prepend_native([libc::SYS_mmap, libc::SYS_mprotect, libc::SYS_pkey_mprotect].map(if_code).concat(), &away_with(MAY_BE_CPUID))
}

fn away_with(other_32_bit_calls: Instruction) -> Vec<u8> {
    let mut compat = vec![Instruction(LOAD, 0, 0, NUMBER)];
    compat.extend(COMPAT_RECALLS.iter().flat_map(|range| within(*range, HOLD_32_BIT)));
    compat.push(other_32_bit_calls);
    let mut program = by_architecture(compat);
    for call in TABLE {
        if let Class::RecallIf(condition) = call.class {
            program.extend(for_call(call.number, condition.held));
        }
    }
    program.extend(allowed_ranges().into_iter().flat_map(|range| within(range, ALLOW)));
    program.push(HOLD);
    encode(program)
}

/// The program of a guest that is at home in a network namespace of its own: holds the calls that may name abstract Unix sockets, those that may
/// accept a connection that has come with the guest, listen(2), and signals.
#[must_use]
pub fn at_home() -> Vec<u8> {
    let mut program = by_architecture(vec![ALLOW]);
    let held =
        [libc::SYS_connect, libc::SYS_bind, libc::SYS_listen, libc::SYS_accept, libc::SYS_accept4, libc::SYS_sendmsg, libc::SYS_sendmmsg];
    program.extend(held.into_iter().flat_map(|number| for_call(number as u32, Test::Any)));
    program.extend(for_call(libc::SYS_sendto as u32, ADDRESSED));
    program.extend(signals());
    program.push(ALLOW);
    encode(program)
}

/// The program of a guest that is at home in the node's network namespace: holds only signals, and the wake-up of a polled io_uring.
#[must_use]
pub fn only_signals() -> Vec<u8> {
    encode([by_architecture(vec![ALLOW]), signals(), vec![ALLOW]].concat())
}

fn signals() -> Vec<Instruction> {
    let held = [(libc::SYS_kill, Test::Any), (libc::SYS_rt_sigqueueinfo, Test::Any), (libc::SYS_pidfd_send_signal, UNCATCHABLE)];
    // `IORING_ENTER_SQ_WAKEUP`: a ring that has come with the guest has no thread to wake.
    let wake_up = (libc::SYS_io_uring_enter, Test::HasBit(3, 2));
    held.into_iter().chain([wake_up]).flat_map(|(number, test)| for_call(number as u32, test)).collect()
}

/// Makes `program` allow the frequent calls of one guest: signals to its `own` PIDs, and if it `has_network`, datagrams to addresses of the size
/// of network addresses. Signals to PIDs beyond the first `MAX_PIDS` are held, and run then.
#[must_use]
pub fn with_exemptions(program: &[u8], own: &[i32], has_network: bool) -> Vec<u8> {
    let skip = |block: &[Instruction]| Instruction(JUMP, 0, 0, block.len() as u32);
    let mut pids = vec![load(0)];
    pids.extend(own.iter().take(MAX_PIDS).flat_map(|pid| [Instruction(IF_EQUAL, 0, 1, pid.cast_unsigned()), ALLOW]));
    let mut native = vec![Instruction(LOAD, 0, 0, NUMBER)];
    if has_network {
        let sizes: Vec<Instruction> = NETWORK_ADDRESS_BYTES.iter().flat_map(|size| [Instruction(IF_EQUAL, 0, 1, *size), ALLOW]).collect();
        native.extend([Instruction(IF_EQUAL, 0, sizes.len() as u8 + 2, libc::SYS_sendto as u32), load(5)]);
        native.extend(sizes);
        native.push(Instruction(LOAD, 0, 0, NUMBER));
    }
    let [kill, queue] = [libc::SYS_kill, libc::SYS_rt_sigqueueinfo].map(|number| number as u32);
    native.extend([Instruction(IF_EQUAL, 2, 0, kill), Instruction(IF_EQUAL, 1, 0, queue), skip(&pids)]);
    native.extend(pids);
    let head = [Instruction(LOAD, 0, 0, ARCH), Instruction(IF_EQUAL, 1, 0, NATIVE_ARCH), skip(&native)];
    head.into_iter().chain(native).flat_map(bytes).chain(program.iter().copied()).collect()
}

/// Makes `program` hold calls that are no recalls, but need the supervisor before they run: if `has_starts`, the one with which a new program sets
/// its thread pointer, and if it `shares_positions`, lseek(2) with `SEEK_SET`, `SEEK_CUR` or `SEEK_END`. Any descriptor can become a duplicate.
#[must_use]
pub fn with_preparations(program: &[u8], has_starts: bool, shares_positions: bool) -> Vec<u8> {
    let mut native = Vec::new();
    if has_starts {
        native.extend(if_call(libc::SYS_arch_prctl, vec![load(0), Instruction(IF_EQUAL, 0, 1, ARCH_SET_FS), HOLD]));
    }
    if shares_positions {
        native.extend(if_call(libc::SYS_lseek, vec![load(2), Instruction(IF_ABOVE, 1, 0, libc::SEEK_END as u32), HOLD]));
    }
    prepend_native(native, program)
}

/// Makes `program` hold the calls on a pipe that FUSE does not pass on: splice(2), sendfile(2), `FIONREAD`, and those about its size.
#[must_use]
pub fn with_served_pipes(program: &[u8]) -> Vec<u8> {
    let if_command = |values: &[i32]| [vec![load(1)], hold_values(values)].concat();
    let (unread, size) = (if_command(&[libc::FIONREAD as i32]), if_command(&[libc::F_GETPIPE_SZ, libc::F_SETPIPE_SZ]));
    let calls = [(libc::SYS_splice, vec![HOLD]), (libc::SYS_fcntl, size), (libc::SYS_sendfile, vec![HOLD]), (libc::SYS_ioctl, unread)];
    calls.into_iter().fold(program.to_vec(), |program, (number, body)| prepend_native(if_call(number, body), &program))
}

/// Makes `program` hold these calls, whatever their arguments.
#[must_use]
pub fn with_calls(program: &[u8], calls: &[i64]) -> Vec<u8> {
    let numbers: Vec<i32> = calls.iter().map(|number| *number as i32).collect();
    prepend_native([vec![Instruction(LOAD, 0, 0, NUMBER)], hold_values(&numbers)].concat(), program)
}

/// Makes `program` hold the [`FAMILY_CALLS`].
#[must_use]
pub fn with_family_calls(program: &[u8]) -> Vec<u8> {
    let mut compat = vec![Instruction(LOAD, 0, 0, NUMBER)];
    compat.extend(FAMILY_CALLS.iter().flat_map(|(_, number)| [Instruction(IF_EQUAL, 0, 1, *number as u32), HOLD_32_BIT]));
    by_architecture(compat).into_iter().flat_map(bytes).chain(with_calls(program, &FAMILY_CALLS.map(|(number, _)| number))).collect()
}

/// Makes `program` show the tracer each wait with a relative timeout, and each that the kernel never restarts. It must hold none of these calls.
#[must_use]
pub fn with_deadlines(program: &[u8]) -> Vec<u8> {
    let milliseconds =
        |index| vec![load(index), Instruction(IF_EQUAL, 2, 0, 0), Instruction(IF_ABOVE, 1, 0, i32::MAX as u32), NOTE_DEADLINE];
    let pointer = |index| {
        let upper = Instruction(LOAD, 0, 0, load(index).3 + 4);
        vec![load(index), Instruction(IF_EQUAL, 0, 2, 0), upper, Instruction(IF_EQUAL, 1, 0, 0), NOTE_DEADLINE]
    };
    let unless_zero = |index| vec![load(index), Instruction(IF_EQUAL, 1, 0, 0), NOTE_DEADLINE];
    let is_wait = Instruction(IF_EQUAL, 0, pointer(3).len() as u8, libc::FUTEX_WAIT as u32);
    let waits = [
        (libc::SYS_futex, [vec![load(1), Instruction(AND, 0, 0, libc::FUTEX_CMD_MASK.cast_unsigned()), is_wait], pointer(3)].concat()),
        (libc::SYS_poll, milliseconds(2)),
        (libc::SYS_epoll_wait, unless_zero(3)),
        (libc::SYS_epoll_pwait, unless_zero(3)),
        (libc::SYS_epoll_pwait2, vec![NOTE_DEADLINE]),
        (libc::SYS_nanosleep, vec![NOTE_DEADLINE]),
        (libc::SYS_clock_nanosleep, vec![load(1), Instruction(IF_ANY_BIT, 1, 0, libc::TIMER_ABSTIME as u32), NOTE_DEADLINE]),
        (libc::SYS_rt_sigtimedwait, vec![NOTE_DEADLINE]),
        (libc::SYS_io_getevents, vec![NOTE_DEADLINE]),
    ];
    prepend_native(waits.into_iter().flat_map(|(number, body)| if_call(number, body)).collect(), program)
}

/// Makes `program` hold the calls with an argument that is not on its list. No exemption must be added afterwards.
#[must_use]
pub fn with_lists(program: &[u8]) -> Vec<u8> {
    let check = |list, number, index| match number {
        libc::SYS_prlimit64 => unless_null(NEW_LIMIT, hold_unlisted(list, index)),
        _ => hold_unlisted(list, index),
    };
    let calls = LISTS.iter().flat_map(|list| list.calls.iter().map(move |&(number, index)| (number as u32, check(list, number, index))));
    let mut native = vec![Instruction(LOAD, 0, 0, NUMBER)];
    for (number, body) in calls {
        native.push(Instruction(IF_EQUAL, 0, body.len() as u8 + 1, number));
        native.extend(body.into_iter().chain([Instruction(LOAD, 0, 0, NUMBER)]));
    }
    let head = [Instruction(LOAD, 0, 0, ARCH), Instruction(IF_EQUAL, 1, 0, NATIVE_ARCH), Instruction(JUMP, 0, 0, native.len() as u32)];
    head.into_iter().chain(native).flat_map(bytes).chain(program.iter().copied()).collect()
}

/// Skips `body` if the argument is a null pointer.
fn unless_null(index: usize, body: Vec<Instruction>) -> Vec<Instruction> {
    let upper_half = Instruction(LOAD, 0, 0, load(index).3 + 4);
    [vec![load(index), Instruction(IF_EQUAL, 0, 2, 0), upper_half, Instruction(IF_EQUAL, body.len() as u8, 0, 0)], body].concat()
}

/// Continues behind these instructions if the argument is listed.
fn hold_unlisted(list: &List, index: usize) -> Vec<Instruction> {
    // The distance of each jump to the end is known when all that follows it has been built.
    let add = |rest: Vec<Instruction>, (_, value): &(&str, u32)| match list.form {
        Form::SocketOption => {
            let (level, name) = (Instruction(IF_EQUAL, 0, 2, value >> 16), Instruction(IF_EQUAL, rest.len() as u8, 0, value & 0xffff));
            [vec![load(index), level, load(index + 1), name], rest].concat()
        }
        _ => [vec![Instruction(IF_EQUAL, rest.len() as u8, 0, *value)], rest].concat(),
    };
    let comparisons = || list.entries.iter().rfold(vec![HOLD], add);
    match list.form {
        Form::Flags => vec![load(index), Instruction(IF_ANY_BIT, 0, 1, !all_bits(list.entries)), HOLD],
        Form::Choice(mask) => [vec![load(index), Instruction(AND, 0, 0, mask)], comparisons()].concat(),
        Form::SocketOption => comparisons(),
    }
}

/// Makes `program` hold each mmap(2) that maps a file as code.
#[must_use]
pub fn with_code_mappings(program: &[u8]) -> Vec<u8> {
    let (is_code, is_anonymous) =
        (Instruction(IF_ANY_BIT, 0, 3, libc::PROT_EXEC as u32), Instruction(IF_ANY_BIT, 1, 0, libc::MAP_ANONYMOUS as u32));
    prepend_native(if_call(libc::SYS_mmap, vec![load(2), is_code, load(3), is_anonymous, HOLD]), program)
}

fn if_call(number: i64, body: Vec<Instruction>) -> Vec<Instruction> {
    [vec![Instruction(LOAD, 0, 0, NUMBER), Instruction(IF_EQUAL, 0, body.len() as u8, number as u32)], body].concat()
}

/// Holds the call if the loaded argument is one of these.
fn hold_values(values: &[i32]) -> Vec<Instruction> {
    values.iter().flat_map(|value| [Instruction(IF_EQUAL, 0, 1, value.cast_unsigned()), HOLD]).collect()
}

fn prepend_native(native: Vec<Instruction>, program: &[u8]) -> Vec<u8> {
    let head = [Instruction(LOAD, 0, 0, ARCH), Instruction(IF_EQUAL, 0, native.len() as u8, NATIVE_ARCH)];
    head.into_iter().chain(native).flat_map(bytes).chain(program.iter().copied()).collect()
}

/// Whether this program is one of ours, of whichever version.
#[must_use]
pub fn is_ours(program: &[u8]) -> bool {
    program.ends_with(&encode(Vec::new()))
}

/// Runs `compat` for calls of 32-bit code. Native calls continue behind it, with their number loaded.
fn by_architecture(compat: Vec<Instruction>) -> Vec<Instruction> {
    let head = [Instruction(LOAD, 0, 0, ARCH), Instruction(IF_EQUAL, compat.len() as u8, 0, NATIVE_ARCH)];
    [&head[..], &compat, &[Instruction(LOAD, 0, 0, NUMBER)]].concat()
}

fn within((first, last): (u32, u32), action: Instruction) -> [Instruction; 3] {
    [Instruction(IF_AT_LEAST, 0, 2, first), Instruction(IF_ABOVE, 1, 0, last), action]
}

/// The addresses from `first` to `last`, cut where their upper half changes: that half, with the first and last lower one.
fn halves(first: u64, last: u64) -> impl Iterator<Item = (u32, (u32, u32))> {
    let [(from, start), (to, end)] = [first, last].map(|address| ((address >> 32) as u32, address as u32));
    (from..=to).map(move |high| (high, (if high == from { start } else { 0 }, if high == to { end } else { u32::MAX })))
}

fn load(argument: usize) -> Instruction {
    Instruction(LOAD, 0, 0, ARGUMENTS + 8 * argument as u32)
}

/// Holds the call with this number if the test is true, and else allows it.
fn for_call(number: u32, test: Test) -> Vec<Instruction> {
    let mut body = match test {
        Test::Any => vec![HOLD],
        Test::Is(index, values) => {
            let compare = values.iter().flat_map(|value| [Instruction(IF_EQUAL, 0, 1, *value), HOLD]);
            std::iter::once(load(index)).chain(compare).collect()
        }
        Test::IsNot(index, value) => vec![load(index), Instruction(IF_EQUAL, 1, 0, value), HOLD],
        Test::HasBit(index, bits) => vec![load(index), Instruction(IF_ANY_BIT, 0, 1, bits), HOLD],
        Test::Masked(index, mask, value) => vec![load(index), Instruction(AND, 0, 0, mask), Instruction(IF_EQUAL, 0, 1, value), HOLD],
    };
    body.push(ALLOW);
    body.insert(0, Instruction(IF_EQUAL, 0, body.len() as u8, number));
    body
}

/// Runs of numbers that are allowed. Calls with a condition may lie within them, as the program has dealt with these before.
fn allowed_ranges() -> Vec<(u32, u32)> {
    let allowed = TABLE.iter().filter(|call| !matches!(call.class, Class::Recall | Class::RecallForGood));
    let mut numbers: Vec<u32> = allowed.map(|call| call.number).collect();
    numbers.sort_unstable();
    numbers.chunk_by(|one, next| one + 1 == *next).filter_map(|run| Some((*run.first()?, *run.last()?))).collect()
}

fn bytes(Instruction(code, yes, no, constant): Instruction) -> Vec<u8> {
    [&code.to_ne_bytes()[..], &[yes, no], &constant.to_ne_bytes()].concat()
}

fn encode(program: Vec<Instruction>) -> Vec<u8> {
    program.into_iter().chain([SIGNATURE]).flat_map(bytes).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::calls::{Decision, decide};

    fn is_held(program: &[u8], arch: u32, number: u32, argument: u32) -> bool {
        let held = if arch == NATIVE_ARCH { HOLD } else { HOLD_32_BIT };
        mosix_sys::seccomp::evaluate(program, arch, number, [u64::from(argument) * 0x1_0000_0001; 6]).unwrap() == held.3
    }

    #[test]
    fn only_waits_with_a_relative_timeout_or_without_a_restart_stop() {
        use libc::*;
        let (program, wait) = (with_deadlines(&away()), (FUTEX_WAIT | FUTEX_PRIVATE_FLAG).into());
        let stops = |(number, arguments): (i64, [i64; 6])| {
            mosix_sys::seccomp::evaluate(&program, NATIVE_ARCH, number as u32, arguments.map(i64::cast_unsigned)) == Some(NOTE_DEADLINE.3)
        };
        assert_eq!([1, 0, -1].map(|ms| stops((SYS_poll, [8, 1, ms, 0, 0, 0]))), [true, false, false]);
        assert_eq!([1, 0, -1].map(|ms| stops((SYS_epoll_wait, [8, 8, 1, ms, 0, 0]))), [true, false, true]);
        let futexes = [(wait, 8), (wait, 1 << 32), (wait, 0), (FUTEX_WAKE.into(), 8), (FUTEX_WAIT_BITSET.into(), 8)];
        assert_eq!(futexes.map(|(kind, time)| stops((SYS_futex, [8, kind, 0, time, 0, 0]))), [true, true, false, false, false]);
        assert_eq!([0, TIMER_ABSTIME].map(|flags| stops((SYS_clock_nanosleep, [1, flags.into(), 8, 0, 0, 0]))), [true, false]);
        let hides_none = |number: u32| !is_held(&away(), NATIVE_ARCH, number, 1) || is_held(&program, NATIVE_ARCH, number, 1);
        assert!((0..600).all(hides_none));
    }

    #[test]
    fn the_program_holds_exactly_what_the_table_does_not_let_run() {
        let program = with_lists(&away());
        let x32 = 0x4000_0000;
        for number in (0..600).chain([x32, x32 + 1, u32::MAX]) {
            for argument in [0, 1, 2, 3, 8, 21, 0x21, 59, 0x80, 1024, 1026, 0x1023, 0x1000_0000, u32::MAX] {
                let runs = decide(number, &[argument.into(); 6], false) == Decision::Run;
                assert_eq!(is_held(&program, NATIVE_ARCH, number, argument), !runs, "call {number} with {argument:#x}");
            }
        }
    }

    #[test]
    fn the_program_and_the_lists_agree_on_each_entry_and_its_neighbours() {
        let program = with_lists(&encode(vec![ALLOW]));
        for (list, (number, index)) in LISTS.iter().flat_map(|list| list.calls.iter().map(move |call| (list, *call))) {
            for (value, change) in list.entries.iter().flat_map(|(_, value)| (0..=32).map(move |bit| (*value, (1_u64 << bit) as u32))) {
                let (mut arguments, value) = ([0; 6], u64::from(value ^ change));
                match list.form {
                    Form::SocketOption => arguments[index..=index + 1].copy_from_slice(&[value >> 16, value & 0xffff]),
                    _ => arguments[index] = value,
                }
                let is_held = mosix_sys::seccomp::evaluate(&program, NATIVE_ARCH, number as u32, arguments) == Some(HOLD.3);
                assert_eq!(is_held, crate::calls::arguments::unlisted(number as u32, &arguments).is_some(), "{number} {arguments:x?}");
                assert!(change != 0 || !is_held);
            }
        }
    }

    #[test]
    fn calls_of_32_bit_code_have_their_own_numbers() {
        const I386: u32 = 0x4000_0003;
        let (ipc, pause) = (117, 29);
        assert_eq!([ipc, pause].map(|number| is_held(&away(), I386, number, 0)), [true, false]);
    }

    #[test]
    fn forks_are_held_for_both_kinds_of_code() {
        let program = with_family_calls(&encode(vec![ALLOW]));
        let held = |arch| (0..600).filter(|number| is_held(&program, arch, *number, 0)).collect::<Vec<_>>();
        assert_eq!([held(NATIVE_ARCH), held(3)], [[56, 57, 58, 109, 112, 435], [2, 57, 66, 120, 190, 435]]);
    }

    #[test]
    fn exemptions_allow_only_own_pids_and_network_addresses() {
        for (base, has_network) in [(away(), false), (away(), true), (at_home(), true), (only_signals(), false)] {
            let program = with_exemptions(&base, &[7, 1000, 1999], has_network);
            assert!(is_ours(&program));
            for (number, argument) in (0..600).flat_map(|number| {
                [0, 6, 7, 8, 16, 999, 1000, 1999, 2000, -7, -1, -999, -1000, -2000].map(i32::cast_unsigned).map(|it| (number, it))
            }) {
                let is_exempt = match i64::from(number) {
                    libc::SYS_kill | libc::SYS_rt_sigqueueinfo => [7, 1000, 1999].contains(&argument.cast_signed()),
                    libc::SYS_sendto => has_network && argument == 16,
                    _ => false,
                };
                let expected = !is_exempt && is_held(&base, NATIVE_ARCH, number, argument);
                assert_eq!(is_held(&program, NATIVE_ARCH, number, argument), expected, "call {number} with {argument}");
                assert_eq!(is_held(&program, 3, number, argument), is_held(&base, 3, number, argument));
            }
        }
        let many: Vec<_> = (1..5000).collect();
        assert!(with_exemptions(&away(), &many, true).len() <= 4096 * 8);
    }

    #[test]
    fn preparations_add_only_their_own_calls() {
        for (has_starts, shares_positions) in [(true, false), (false, true), (true, true)] {
            let (base, program) = (away(), with_preparations(&away(), has_starts, shares_positions));
            for (number, argument) in (0..600).flat_map(|number| [0, 1, 7, ARCH_SET_FS].map(|argument| (number, argument))) {
                let is_added = match i64::from(number) {
                    libc::SYS_arch_prctl => has_starts && argument == ARCH_SET_FS,
                    libc::SYS_lseek => argument <= libc::SEEK_END as u32 && shares_positions,
                    _ => false,
                };
                let expected = is_added || is_held(&base, NATIVE_ARCH, number, argument);
                assert_eq!(is_held(&program, NATIVE_ARCH, number, argument), expected, "call {number} with {argument}");
                assert_eq!(is_held(&program, 3, number, argument), is_held(&base, 3, number, argument));
            }
        }
    }

    #[test]
    fn at_home_only_signals_and_calls_that_name_sockets_are_held() {
        use libc::{
            SYS_accept, SYS_accept4, SYS_bind, SYS_connect, SYS_kill, SYS_listen, SYS_rt_sigqueueinfo, SYS_sendmmsg, SYS_sendmsg,
            SYS_sendto,
        };
        let held =
            |program: Vec<u8>| (0..600).filter(|number| is_held(&program, NATIVE_ARCH, *number, 1)).map(i64::from).collect::<Vec<_>>();
        assert_eq!(
            held(at_home()),
            [
                SYS_connect,
                SYS_accept,
                SYS_sendto,
                SYS_sendmsg,
                SYS_bind,
                SYS_listen,
                SYS_kill,
                SYS_rt_sigqueueinfo,
                SYS_accept4,
                SYS_sendmmsg
            ]
        );
        assert_eq!(held(only_signals()), [SYS_kill, SYS_rt_sigqueueinfo]);
        assert!(is_ours(&at_home()) && is_ours(&away()) && !is_ours(&away()[..64]));
    }
}
