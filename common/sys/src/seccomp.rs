//! The seccomp filters of processes: see seccomp(2).

use crate::{guest_tracer, procfs};

/// `AUDIT_ARCH_X86_64`.
pub const NATIVE_ARCH: u32 = 0xc000_003e;

/// Number of seccomp filters of a process, without that of a guest's supervisor.
#[must_use]
pub fn own_filters(pid: impl std::fmt::Display) -> u32 {
    let status = procfs::text(&pid, "status").unwrap_or_default();
    let count: u32 = procfs::number(&status, "Seccomp_filters").unwrap_or(0);
    let is_strict = count == 0 && procfs::field(&status, "Seccomp") == Some("1");
    count + u32::from(is_strict) - u32::from(count > 0 && guest_tracer::is_beside(pid))
}

/// Whether a filter lets a thread wait in pause(2), where a guest's tracer parks it.
#[must_use]
pub fn allows_pause(program: &[u8]) -> bool {
    let action = evaluate(program, NATIVE_ARCH, libc::SYS_pause as u32, [0; 6]).map(|result| result & libc::SECCOMP_RET_ACTION_FULL);
    matches!(action, Some(libc::SECCOMP_RET_ALLOW | libc::SECCOMP_RET_LOG))
}

/// What a filter returns for a call. `None`: the kernel would not have accepted the program.
#[must_use]
pub fn evaluate(program: &[u8], arch: u32, number: u32, arguments: [u64; 6]) -> Option<u32> {
    use libc::*;
    let halves = arguments.into_iter().flat_map(|word| [word as u32, (word >> 32) as u32]);
    // `struct seccomp_data`, with 0 as the instruction pointer.
    let data: Vec<u32> = [number, arch, 0, 0].into_iter().chain(halves).collect();
    let (mut next, mut value, mut index, mut memory) = (0, 0_u32, 0_u32, [0; BPF_MEMWORDS as usize]);
    loop {
        let [low, high, yes, no, constant @ ..] = *program.as_chunks::<8>().0.get(next)?;
        let (code, constant) = (u32::from(u16::from_ne_bytes([low, high])), u32::from_ne_bytes(constant));
        let operand = if code & BPF_X == 0 { constant } else { index };
        let loaded = || match code & 0xe0 {
            BPF_IMM => Some(constant),
            BPF_ABS => data.get(constant as usize / 4).copied(),
            BPF_MEM => memory.get(constant as usize).copied(),
            BPF_LEN => Some(size_of::<seccomp_data>() as u32),
            _ => None,
        };
        let skip = |is_true: bool| usize::from(if is_true { yes } else { no });
        next += 1;
        match (code & 0x07, code & 0xf0) {
            (BPF_LD, _) => value = loaded()?,
            (BPF_LDX, _) => index = loaded()?,
            (BPF_ST, _) => *memory.get_mut(constant as usize)? = value,
            (BPF_STX, _) => *memory.get_mut(constant as usize)? = index,
            (BPF_ALU, BPF_ADD) => value = value.wrapping_add(operand),
            (BPF_ALU, BPF_SUB) => value = value.wrapping_sub(operand),
            (BPF_ALU, BPF_MUL) => value = value.wrapping_mul(operand),
            (BPF_ALU, BPF_DIV) => value = value.checked_div(operand)?,
            (BPF_ALU, BPF_AND) => value &= operand,
            (BPF_ALU, BPF_OR) => value |= operand,
            (BPF_ALU, BPF_XOR) => value ^= operand,
            (BPF_ALU, BPF_LSH) => value = value.wrapping_shl(operand),
            (BPF_ALU, BPF_RSH) => value = value.wrapping_shr(operand),
            (BPF_ALU, BPF_NEG) => value = value.wrapping_neg(),
            (BPF_JMP, BPF_JA) => next += constant as usize,
            (BPF_JMP, BPF_JEQ) => next += skip(value == operand),
            (BPF_JMP, BPF_JGT) => next += skip(value > operand),
            (BPF_JMP, BPF_JGE) => next += skip(value >= operand),
            (BPF_JMP, BPF_JSET) => next += skip(value & operand != 0),
            (BPF_RET, BPF_K) => return Some(constant),
            (BPF_RET, _) => return Some(value),
            // `BPF_TAX` and `BPF_TXA`.
            (BPF_MISC, 0) => index = value,
            (BPF_MISC, _) => value = index,
            _ => return None,
        }
    }
}

#[cfg(test)]
mod tests {
    use libc::*;

    use super::*;

    /// Takes the number of the call through a register and the memory, and returns `action` for the one that is named.
    fn program(call: i64, action: u32) -> Vec<u8> {
        let instructions = [
            (BPF_LD | BPF_ABS, 0, 0),
            (BPF_ALU | BPF_ADD, 0, 1),
            (BPF_ST, 0, 3),
            (BPF_LDX | BPF_MEM, 0, 3),
            (BPF_LD | BPF_IMM, 0, call as u32 + 1),
            (BPF_JMP | BPF_JEQ | BPF_X, 1, 0),
            (BPF_RET, 0, action),
            (BPF_RET, 0, SECCOMP_RET_ALLOW),
        ];
        let encode = |(code, no, constant): (u32, u8, u32)| [&(code as u16).to_ne_bytes()[..], &[0, no], &constant.to_ne_bytes()].concat();
        instructions.into_iter().flat_map(encode).collect()
    }

    #[test]
    fn only_a_filter_that_lets_pause_run_allows_it() {
        let actions = [SECCOMP_RET_LOG, SECCOMP_RET_ERRNO | 1, SECCOMP_RET_KILL_PROCESS];
        assert_eq!(actions.map(|action| allows_pause(&program(SYS_pause, action))), [true, false, false]);
        assert!(allows_pause(&program(SYS_read, SECCOMP_RET_KILL_PROCESS)));
        assert!(!allows_pause(&program(SYS_read, SECCOMP_RET_ALLOW)[..24]), "it has no end");
    }
}
