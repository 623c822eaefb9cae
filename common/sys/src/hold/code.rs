//! The code in which a held process sleeps.
//!
//! It keeps all registers and flags, and uses the stack below the red zone, as a signal handler does. Its data follow it, and are read-only for the
//! process. So the kernel cannot store the remaining time of ppoll(2), and ends the call with `EINTR` at every stop: a dump finds nothing to restart.

/// Size of the code with its data.
pub(super) const BYTES: usize = 144;
/// Offset of the address at which the program continues. All bytes before it are constant.
pub(super) const RESUME: usize = 128;
/// Offset of the address of the three bytes below. They are in writable memory, because only a tracer may write to code.
pub(super) const STATE: usize = 136;
/// A byte that must change in each slice of sleep.
pub(super) const LEASE: usize = 0;
/// A byte that ends the hold if it is not 0.
pub(super) const RELEASED: usize = 1;
/// A byte that is not 0 if the hold precedes the program's first instruction.
pub(super) const UNSTARTED: usize = 2;
/// Length of one sleep.
pub(super) const SLICE_NS: u64 = 125_000_000;

// SAFETY: the assembler defines the symbol below as read-only data, and `.org` pads it to this size.
unsafe extern "C" {
    /// Never executed in this process.
    #[link_name = "mosix_hold"]
    pub(super) safe static CODE: [u8; BYTES];
}

// bl: the lease at the start of the slice; bh: interruptions left in it, so that a periodic signal cannot prolong the hold for ever.
std::arch::global_asm!(
    r#"
    .pushsection .rodata.mosix_hold, "a"
    .globl mosix_hold
    .hidden mosix_hold
mosix_hold:
    lea rsp, [rsp - 128]
    pushfq
    push rax
    push rbx
    push rcx
    push rdx
    push rsi
    push rdi
    push r8
    push r10
    push r11
    mov r8, qword ptr [rip + .Lhold_state]
.Lhold_slice:
    mov bl, byte ptr [r8 + {lease}]
    mov bh, 16
.Lhold_sleep:
    cmp byte ptr [r8 + {released}], 0
    jne .Lhold_end
    xor edi, edi
    xor esi, esi
    lea rdx, [rip + .Lhold_timeout]
    xor r10d, r10d
    mov eax, {ppoll}
    syscall
    test eax, eax
    jz .Lhold_check
    dec bh
    jnz .Lhold_sleep
.Lhold_check:
    cmp bl, byte ptr [r8 + {lease}]
    jne .Lhold_slice
.Lhold_end:
    pop r11
    pop r10
    pop r8
    pop rdi
    pop rsi
    pop rdx
    pop rcx
    pop rbx
    pop rax
    popfq
    lea rsp, [rsp + 128]
    jmp qword ptr [rip + .Lhold_resume]
    .org mosix_hold + {resume} - 16
.Lhold_timeout:
    .quad 0, {slice_ns}
.Lhold_resume:
    .org mosix_hold + {state}
.Lhold_state:
    .org mosix_hold + {bytes}
    .popsection
    "#,
    ppoll = const libc::SYS_ppoll,
    slice_ns = const SLICE_NS,
    resume = const RESUME,
    state = const STATE,
    lease = const LEASE,
    released = const RELEASED,
    bytes = const BYTES,
);
