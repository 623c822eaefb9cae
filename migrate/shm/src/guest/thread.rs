//! The registers and the code of a thread that the guest's tracer has stopped.

use std::io;

use libc::{user_fpregs_struct, user_regs_struct};
use mosix_protocol::shared_memory::PAGE_BYTES;
use mosix_sys::sys;
use mosix_sys::visit::CS_64;
use nix::sys::ptrace::regset::NT_PRFPREG;
use nix::sys::ptrace::{getregset, setregset};
use nix::unistd::Pid;

use crate::emulator::Cpu;

/// Code that is read before an instruction, for loops, and in all.
const CODE_BEFORE: u64 = 64;
const CODE_BYTES: usize = 192;

/// Only the tracer's thread can read and write them.
#[derive(Debug, Clone, Copy)]
pub struct Registers {
    pub(super) general: user_regs_struct,
    vectors: user_fpregs_struct,
    has_new_vector: bool,
}

impl Registers {
    /// `None`: the thread has left its fault, or has been killed.
    #[must_use]
    pub fn read(tid: i32) -> Option<Self> {
        let general = sys::registers(tid).ok().filter(|now| now.orig_rax == u64::MAX && now.cs == CS_64)?;
        Some(Self { general, vectors: getregset::<NT_PRFPREG>(Pid::from_raw(tid)).ok()?, has_new_vector: false })
    }

    /// Gives them to the thread.
    ///
    /// # Errors
    /// It has been killed.
    pub fn write(&self, tid: i32) -> io::Result<()> {
        if self.has_new_vector {
            setregset::<NT_PRFPREG>(Pid::from_raw(tid), self.vectors)?;
        }
        sys::set_registers(tid, self.general)
    }

    pub(super) fn vector(&self, number: usize) -> u128 {
        self.vectors.xmm_space.iter().skip(4 * number).take(4).rev().fold(0, |value, word| value << 32 | u128::from(*word))
    }

    pub(super) fn set_vector(&mut self, number: usize, value: u128) {
        self.vectors.xmm_space.iter_mut().skip(4 * number).zip(0..4).for_each(|(word, index)| *word = (value >> (32 * index)) as u32);
        self.has_new_vector = true;
    }

    pub(super) fn set_general(&mut self, cpu: &Cpu) {
        general(&mut self.general).into_iter().zip(cpu.general).for_each(|(register, value)| *register = value);
        (self.general.rip, self.general.eflags) = (cpu.rip, cpu.flags);
    }
}

/// The code around an instruction, with its address. Empty if it cannot be read.
pub(super) fn code(tid: i32, rip: u64) -> (u64, Vec<u8>) {
    let (start, mut bytes) = (rip - (rip % PAGE_BYTES).min(CODE_BEFORE), vec![0; CODE_BYTES]);
    let count = sys::read_memory(tid, start, &mut bytes).unwrap_or(0);
    bytes.truncate(count);
    (start, bytes)
}

pub(super) fn cpu_of(mut registers: user_regs_struct) -> Cpu {
    Cpu { general: general(&mut registers).map(|register| *register), rip: registers.rip, flags: registers.eflags, vector: 0 }
}

fn general(registers: &mut user_regs_struct) -> [&mut u64; 16] {
    let user_regs_struct { rax, rcx, rdx, rbx, rsp, rbp, rsi, rdi, r8, r9, r10, r11, r12, r13, r14, r15, .. } = registers;
    [rax, rcx, rdx, rbx, rsp, rbp, rsi, rdi, r8, r9, r10, r11, r12, r13, r14, r15]
}
