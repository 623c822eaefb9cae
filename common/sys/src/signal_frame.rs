//! A signal frame by which a visited thread restores itself if its tracer is killed.
//!
//! The kernel resumes a tracee with whatever registers its dead tracer has left. So the thread's own registers and signal mask are stored on its
//! stack, as for a signal handler, and between the calls of a visit it points at a call of `rt_sigreturn`. At the entry of that call
//! the [`Injector`](crate::tracee::Injector) substitutes its own, and makes it return to the same place.
//!
//! Two gaps remain after such a death. An injected call that would block is restarted at a wrong address, which crashes the thread. And a thread
//! that was waiting in `restart_syscall` gets `EINTR`.

use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use libc::user_regs_struct;

use crate::procfs::{self, MapEntry, maps};
use crate::{partial, sys, waits};

/// `mov $15, %rax; syscall`, as glibc, musl and Go have it.
const SIGRETURN: [u8; 9] = [0x48, 0xc7, 0xc0, 0x0f, 0, 0, 0, 0x0f, 0x05];
/// The search for it reads so much of a file's code at a time, and at most the second.
const CHUNK_BYTES: usize = 32 << 10;
const MAX_SEARCH_BYTES: u64 = 1 << 20;
/// The ABI lets functions use this much below the stack pointer.
const RED_ZONE_BYTES: u64 = 128;
/// Size of the kernel's `struct ucontext` and `siginfo_t`, rounded up to the alignment of the XSAVE area behind them.
const CONTEXT_BYTES: usize = 448;
const NT_X86_XSTATE: usize = 0x202;
const MAX_XSAVE_BYTES: usize = 16 << 10;

/// A frame on the stack of a stopped thread.
#[derive(Debug)]
pub(crate) struct SignalFrame {
    pub(crate) exit: Exit,
    memory: File,
    /// The former contents of its place. They may belong to a stack that the program keeps in an array.
    replaced: Vec<u8>,
}

/// The instruction and stack pointers with which a thread returns from its frame.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Exit {
    pub(crate) rip: u64,
    pub(crate) rsp: u64,
}

impl SignalFrame {
    /// `None` if the thread is not on the main stack, that has no room or lacks pages, or the process has no call of `rt_sigreturn`.
    pub(crate) fn push(tid: i32, registers: user_regs_struct, mask: u64) -> Option<Self> {
        let text = procfs::text(tid, "maps").ok()?;
        let stack = maps(&text).rfind(|entry| entry.name == "[stack]")?.addresses().filter(|stack| stack.contains(&registers.rsp))?;
        let xsave = xsave_area(tid)?;
        let mut replaced = vec![0; CONTEXT_BYTES + xsave.len()];
        let rsp = (registers.rsp - RED_ZONE_BYTES - replaced.len() as u64) & !63;
        // The kernel takes the frame to begin with a return address.
        if rsp - 8 < stack.start {
            return None;
        }
        // Unlike process_vm_readv(2), this file does not wait for a userfaultfd, which the caller may serve.
        let memory = File::options().read(true).write(true).open(format!("/proc/{tid}/mem")).ok()?;
        let rip = find_sigreturn(&memory, &text)?;
        memory.read_exact_at(&mut replaced, rsp).ok()?;
        let frame = Self { exit: Exit { rip, rsp }, memory, replaced };
        let bytes = [context(waits::rewound(partial::continued(tid, registers)), mask, rsp + CONTEXT_BYTES as u64), xsave].concat();
        if frame.memory.write_all_at(&bytes, rsp).is_err() {
            frame.pop();
            return None;
        }
        Some(frame)
    }

    /// The thread must have its own registers again.
    pub(crate) fn pop(self) {
        // This fails only if the process has exited.
        let _ = self.memory.write_all_at(&self.replaced, self.exit.rsp);
    }
}

/// Searches the dynamic loader first: it is small, and a move patches the call in the C library. A static program has neither.
fn find_sigreturn(memory: &File, text: &str) -> Option<u64> {
    let code = || maps(text).filter(MapEntry::is_executable).filter(|entry| entry.inode().is_some());
    let libraries = ["/ld-", "/libc.so", "/libc-2."].into_iter().filter_map(|name| code().rfind(|entry| entry.name.contains(name)));
    libraries.chain(code().take(1)).find_map(|entry| search(memory, entry.addresses()?))
}

fn search(memory: &File, range: Range<u64>) -> Option<u64> {
    let mut chunk = vec![0; CHUNK_BYTES + SIGRETURN.len()];
    for start in (range.start..range.end.min(range.start + MAX_SEARCH_BYTES)).step_by(CHUNK_BYTES) {
        chunk.truncate((range.end - start) as usize);
        memory.read_exact_at(&mut chunk, start).ok()?;
        if let Some(offset) = memchr::memmem::find(&chunk, &SIGRETURN) {
            return Some(start + offset as u64);
        }
    }
    None
}

/// `struct ucontext` of `asm-generic/ucontext.h`.
fn context(registers: user_regs_struct, mask: u64, xsave_address: u64) -> Vec<u8> {
    /// `UC_FP_XSTATE | UC_SIGCONTEXT_SS | UC_STRICT_RESTORE_SS`.
    const FLAGS: u64 = 7;
    /// `rt_sigreturn` ignores that `sigaltstack` refuses these, and so the thread keeps its alternate stack.
    const INVALID_STACK_FLAGS: u64 = (libc::SS_ONSTACK | libc::SS_DISABLE) as u64;
    let user_regs_struct { r8, r9, r10, r11, r12, r13, r14, r15, rdi, rsi, rbp, rbx, rdx, rax, rcx, rsp, rip, eflags, cs, ss, .. } =
        registers;
    let parts: [&[u64]; 5] = [
        &[FLAGS, 0, 0, INVALID_STACK_FLAGS, 0],
        &[r8, r9, r10, r11, r12, r13, r14, r15, rdi, rsi, rbp, rbx, rdx, rax, rcx, rsp, rip, eflags, cs | ss << 48],
        &[0, 0, 0, 0, xsave_address],
        &[0; 8],
        &[mask],
    ];
    let mut bytes: Vec<u8> = parts.concat().into_iter().flat_map(u64::to_le_bytes).collect();
    bytes.resize(CONTEXT_BYTES, 0);
    bytes
}

/// The floating-point and vector registers, with the marks that `asm/sigcontext.h` describes. `None` while the thread uses AMX.
fn xsave_area(tid: i32) -> Option<Vec<u8>> {
    const MAGIC: [u32; 2] = [0x4650_5853, 0x4650_5845];
    const SOFTWARE_BYTES: usize = 464;
    const HEADER: usize = 512;
    const TILE_DATA: u32 = 18;
    let mut area = vec![0; MAX_XSAVE_BYTES];
    let size = sys::register_set(tid, NT_X86_XSTATE, &mut area).ok()?;
    // ptrace(2) gives the enabled features in the bytes for software, and those in use in the header.
    let word = |offset| area[offset..].first_chunk().copied().map(u64::from_le_bytes);
    let (enabled, used) = (word(SOFTWARE_BYTES)?, word(HEADER)?);
    if used & 1 << TILE_DATA != 0 {
        return None;
    }
    // The kernel accepts no room for tiles from a thread that has never used them.
    let size = if enabled & 1 << TILE_DATA == 0 { size as u32 } else { std::arch::x86_64::__cpuid_count(0xd, TILE_DATA).ebx };
    let features = enabled & !(1 << TILE_DATA);
    let marks = [MAGIC[0], size + 4, features as u32, (features >> 32) as u32, size].map(u32::to_le_bytes);
    area[SOFTWARE_BYTES..][..size_of_val(&marks)].copy_from_slice(marks.as_flattened());
    area.truncate(size as usize);
    area.extend(MAGIC[1].to_le_bytes());
    Some(area)
}
