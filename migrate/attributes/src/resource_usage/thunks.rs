//! The code that adds a [table](super::table) to the results of glibc's `getrusage`, `times` and `wait4`.
//!
//! Each site has a slot with an entry and an exit. The exit runs the replaced instruction, and jumps back into the function. The first two entries
//! call it, and so wrap their functions. A child counts as reaped once waitid(2) does not find it, whichever call has reaped it.

use super::table::{BYTES as TABLE_BYTES, REAPED, ROW_BYTES};

const BYTES: usize = 896;
pub(super) const PAGE_BYTES: u64 = 4096;
/// Offset of the generation number. The bytes before it identify the page.
pub(super) const GENERATION: usize = 16;
/// The slot of the first site begins at this offset, too.
pub(super) const SLOT_BYTES: u64 = 32;
/// Offset of the exit in a slot.
pub(super) const EXIT: u64 = 16;
pub(super) const MAX_WAITS: usize = 2;

// SAFETY: the assembler defines the symbol below as read-only data, and `.org` pads it to this size.
unsafe extern "C" {
    /// The code, with empty exits. Never executed in this process.
    #[link_name = "mosix_usage_thunks"]
    pub(super) safe static CODE: [u8; BYTES];
}

std::arch::global_asm!(
    r#"
    .pushsection .rodata.mosix_usage_thunks, "a"
    .globl mosix_usage_thunks
    .hidden mosix_usage_thunks
    .balign {slot}
mosix_usage_thunks:
.Lusage_start:
    .ascii "mosix ledger 2\0\0"
.Lusage_generation:
    .quad 0
    .balign {slot}
    .irp rest, .Lusage_getrusage, .Lusage_times
    push rdi
    push rsi
    call 2f
    pop rsi
    pop rdi
    jmp \rest
    .balign {exit}
2:  .skip {slot} - {exit}
    .endr
    .rept {waits}
    lea rsp, [rsp - 128]
    call .Lusage_wait4
    .balign {exit}, 0x90
    .skip {slot} - {exit}
    .endr

.Lusage_wait4:                          // eax: the result, r10: rusage or NULL; keeps what a system call keeps
    test eax, eax
    jle 2f
    .irp register, rax, rdx, rsi, rdi, r8, r9
    push \register
    .endr
    mov edi, eax
    call .Lusage_add
    .irp register, r9, r8, rdi, rsi, rdx, rax
    pop \register
    .endr
2:  ret 128

.Lusage_getrusage:                      // (edi: who, rsi: rusage)
    test eax, eax
    jnz 3f
    mov r10, rsi
    test edi, edi
    jle 2f
    mov edi, {thread}
2:  call .Lusage_add
    xor eax, eax
3:  ret

.Lusage_times:                          // (rdi: tms or NULL)
    test rdi, rdi
    jz 2f
    push rax
    sub rsp, {row}
    mov r10, rdi
    mov edi, {reaped}
    call .Lusage_sum
    mov ecx, {tick_us}
    .irp time, 8, 16
    mov rax, [rsp + \time]
    xor edx, edx
    div rcx
    add [r10 + 8 + \time], rax
    .endr
    add rsp, {row}
    pop rax
2:  ret

.Lusage_add:                            // adds the sum for edi to the rusage at r10
    sub rsp, {row}
    call .Lusage_sum
    test r10, r10
    jz 3f
    lea rsi, [rsp + 8]
    mov ecx, 1000000
    .irp time, 0, 16                    // ru_utime, ru_stime
    lodsq
    add rax, [r10 + \time + 8]
    xor edx, edx
    div rcx
    add [r10 + \time], rax
    mov [r10 + \time + 8], rdx
    .endr
    lodsq
    cmp rax, [r10 + 32]                 // ru_maxrss
    jle 2f
    mov [r10 + 32], rax
2:  .irp count, 64, 72, 88, 96, 128, 136
    lodsq
    add [r10 + \count], rax
    .endr
3:  add rsp, {row}
    ret

    // edi: a child, all reaped ones, the calling thread, or 0 for its process. Fills the row on top of the caller's stack. Keeps r10.
.Lusage_sum:
    .irp register, rbx, r10, r12, r15
    push \register
    .endr
    lea r12, [rsp + 40]
    mov ebx, edi
.Lusage_again:
    mov rdi, r12
    mov ecx, {row}
    xor eax, eax
    rep stosb
    mov r15, [rip + .Lusage_generation]
    lea r9, [rip + .Lusage_start]
    add r9, {page}
    test r15b, 1
    jnz 2f
    sub r9, {page} + {table}
2:  mov eax, {getpid}
    syscall
    cmp eax, [r9]
    jne .Lusage_done
    cmp ebx, {thread}
    jne 2f
    call .Lusage_add_peak               // a thread shares only this with its process
    jmp .Lusage_end
2:  test ebx, ebx
    jnz .Lusage_next
    call .Lusage_add_row
    jmp .Lusage_end
.Lusage_next:
    add r9, {row}
    mov esi, [r9]
    test esi, esi
    jz .Lusage_end
    test ebx, ebx
    js 2f
    cmp esi, ebx
    jne .Lusage_next
    call .Lusage_add_row
    call .Lusage_mark
    jmp .Lusage_done
2:  call .Lusage_mark
    cmp dword ptr [r9], {reaped}
    jne .Lusage_next
    call .Lusage_add_row
    jmp .Lusage_next
.Lusage_end:
    cmp r15, [rip + .Lusage_generation]
    jne .Lusage_again
.Lusage_done:
    .irp register, r15, r12, r10, rbx
    pop \register
    .endr
    ret

.Lusage_add_row:                        // adds the row at r9 to that at r12
    .irp word, 1, 2, 4, 5, 6, 7, 8, 9
    mov rax, [r9 + 8 * \word]
    add [r12 + 8 * \word], rax
    .endr
.Lusage_add_peak:
    mov rax, [r9 + 24]
    cmp rax, [r12 + 24]
    jle 2f
    mov [r12 + 24], rax
2:  ret

.Lusage_mark:                           // marks the row at r9 if its child esi is reaped
    test esi, esi
    js 2f
    mov edi, {by_pid}
    xor edx, edx
    mov r10d, {look}
    xor r8d, r8d
    mov eax, {waitid}
    syscall
    cmp eax, -{echild}
    jne 2f
    mov eax, esi
    mov ecx, {reaped}
    lock cmpxchg [r9], ecx              // the row may have been rewritten
2:  ret

    .org mosix_usage_thunks + {bytes}
    .popsection
    "#,
    getpid = const libc::SYS_getpid,
    waitid = const libc::SYS_waitid,
    by_pid = const libc::P_PID,
    look = const libc::WEXITED | libc::WNOHANG | libc::WNOWAIT | libc::__WALL,
    echild = const libc::ECHILD,
    tick_us = const super::TICK_US,
    reaped = const REAPED,
    thread = const REAPED - 1,
    row = const ROW_BYTES,
    table = const TABLE_BYTES,
    page = const PAGE_BYTES,
    slot = const SLOT_BYTES,
    exit = const EXIT,
    waits = const MAX_WAITS,
    bytes = const BYTES,
);
