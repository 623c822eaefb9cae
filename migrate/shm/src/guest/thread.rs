//! One thread of the guest, stopped under ptrace.

use std::io;

use libc::user_regs_struct;
use mosix_protocol::shared_memory::PAGE_BYTES;
use mosix_sys::sys::{self, Stop};
use mosix_sys::waits;
use nix::sys::ptrace::regset::NT_PRFPREG;
use nix::sys::ptrace::{getregset, setregset};
use nix::unistd::Pid;

use super::Pause;
use crate::emulator::Cpu;

/// Code that is read before an instruction, for loops, and in all.
const CODE_BEFORE: u64 = 64;
const CODE_BYTES: usize = 192;
/// `user_regs_struct::cs` of 64-bit code.
const CS_64: u64 = 0x33;

/// The thread continues when this is dropped.
pub(super) struct Thread {
    tid: i32,
    stop: Stop,
}

impl Thread {
    /// Stops a thread, which `release` lets leave the kernel. `EPERM`: it has another tracer.
    pub(super) fn stop(tid: i32, release: impl FnOnce()) -> io::Result<Self> {
        sys::seize(tid, 0)?;
        // If it is being killed, only the wait lets its parent see that.
        let _ = sys::interrupt(tid);
        release();
        match sys::wait(tid, true)? {
            None | Some((_, Stop::Ended(_))) => Err(io::Error::from_raw_os_error(libc::ESRCH)),
            Some((_, stop)) => Ok(Self { tid, stop }),
        }
    }

    /// Its registers. `None`: it has left its fault for a signal, and repeats the access later.
    pub(super) fn registers(&self) -> io::Result<Option<user_regs_struct>> {
        let registers = sys::registers(self.tid)?;
        if registers.orig_rax != u64::MAX {
            waits::repeat(self.tid)?;
            return Ok(None);
        }
        let is_interrupted = self.stop == Stop::Event { event: libc::PTRACE_EVENT_STOP, signal: libc::SIGTRAP };
        Ok(Some(registers).filter(|_| is_interrupted && registers.cs == CS_64))
    }

    /// The code around an instruction, with its address. Empty if it cannot be read.
    pub(super) fn code(&self, rip: u64) -> (u64, Vec<u8>) {
        let (start, mut bytes) = (rip - (rip % PAGE_BYTES).min(CODE_BEFORE), vec![0; CODE_BYTES]);
        let count = sys::read_memory(self.tid, start, &mut bytes).unwrap_or(0);
        bytes.truncate(count);
        (start, bytes)
    }

    pub(super) fn vector(&self, number: usize) -> io::Result<u128> {
        let all = getregset::<NT_PRFPREG>(Pid::from_raw(self.tid))?;
        Ok(all.xmm_space.iter().skip(4 * number).take(4).rev().fold(0, |value, word| value << 32 | u128::from(*word)))
    }

    pub(super) fn set_vector(&self, number: usize, value: u128) -> io::Result<()> {
        let mut all = getregset::<NT_PRFPREG>(Pid::from_raw(self.tid))?;
        all.xmm_space.iter_mut().skip(4 * number).zip(0..4).for_each(|(word, index)| *word = (value >> (32 * index)) as u32);
        Ok(setregset::<NT_PRFPREG>(Pid::from_raw(self.tid), all)?)
    }

    pub(super) fn set_registers(&self, mut registers: user_regs_struct, cpu: &Cpu) -> io::Result<()> {
        general(&mut registers).into_iter().zip(cpu.general).for_each(|(register, value)| *register = value);
        sys::set_registers(self.tid, user_regs_struct { rip: cpu.rip, eflags: cpu.flags, ..registers })
    }
}

impl Drop for Thread {
    fn drop(&mut self) {
        if sys::detach(self.tid, if let Stop::Signal(signal) = self.stop { signal } else { 0 }).is_err() {
            // It was killed meanwhile.
            let _ = sys::wait(self.tid, true);
        }
    }
}

pub(super) fn cpu_of(mut registers: user_regs_struct) -> Cpu {
    Cpu { general: general(&mut registers).map(|register| *register), rip: registers.rip, flags: registers.eflags, vector: 0 }
}

fn general(registers: &mut user_regs_struct) -> [&mut u64; 16] {
    let user_regs_struct { rax, rcx, rdx, rbx, rsp, rbp, rsi, rdi, r8, r9, r10, r11, r12, r13, r14, r15, .. } = registers;
    [rax, rcx, rdx, rbx, rsp, rbp, rsi, rdi, r8, r9, r10, r11, r12, r13, r14, r15]
}

/// Lets a thread whose system call is held handle its signals. `answer` must end the call with one of the kernel's `ERESTART` codes, which take
/// effect only because the thread is stopped on its way out. Returns false, without calling `answer`, if the thread cannot be traced at present.
pub fn restart_call(tid: i32, answer: impl FnOnce()) -> bool {
    let mut is_answered = false;
    if let Some(_no_dump) = Pause::exclude() {
        drop(Thread::stop(tid, || {
            answer();
            is_answered = true;
        }));
    }
    is_answered
}
