//! The code that runs in a moved process in place of glibc's `clock_gettime`, `getrusage` and `times`.
//!
//! Each thunk is entered by a jump from its function, which has not touched the stack or its arguments yet. It makes the system call (`getrusage` and
//! `times` for the second time), adds the credit from the [table](super::table) behind the code, and returns to the caller. For other clocks and after
//! errors it continues at its *exit*, which executes the replaced instruction and jumps back into the function.
//!
//! A thread can be frozen anywhere in a thunk. It then has a result from one node and a credit for another; so each thunk starts again if the table's
//! generation has changed. For the same reason the code is never replaced in a process that has it.

use super::table::{ACCOUNT_BYTES, CHILDREN, HEADER_BYTES, PROCESS};

/// Size of the code.
pub(super) const BYTES: usize = 576;
/// Offsets of the entries, in the order of [`FUNCTIONS`](super::hooks::FUNCTIONS).
pub(super) const ENTRIES: [usize; 3] = [64, 48, 56];
/// Offsets of the exits, in the same order. Their code depends on the process.
pub(super) const EXITS: [usize; 3] = [0, EXIT_BYTES, 2 * EXIT_BYTES];
pub(super) const EXIT_BYTES: usize = 16;

// SAFETY: the assembler defines the symbol below as read-only data, and `.org` pads it to this size.
unsafe extern "C" {
    /// The code, with empty exits. Never executed in this process.
    #[link_name = "mosix_cpu_time_thunks"]
    pub(super) safe static CODE: [u8; BYTES];
}

std::arch::global_asm!(
    r#"
    .pushsection .rodata.mosix_cpu_time_thunks, "a"
    .globl mosix_cpu_time_thunks
    .hidden mosix_cpu_time_thunks
    .balign 16
mosix_cpu_time_thunks:
.Lexit_clock:
    .skip {exit}
.Lexit_rusage:
    .skip {exit}
.Lexit_times:
    .skip {exit}
    jmp .Lgetrusage
    .balign 8
    jmp .Ltimes
    .balign 8

    // clock_gettime(edi: clock, rsi: timespec); the exit needs rax
    lea ecx, [rdi - 2]
    cmp ecx, 1                      // CLOCK_PROCESS_CPUTIME_ID, CLOCK_THREAD_CPUTIME_ID
    jbe 2f
    mov ecx, edi
    and ecx, 0x80000003
    cmp ecx, 0x80000002             // from clock_getcpuclockid or pthread_getcpuclockid
    jne .Lexit_clock
2:  push rax
.Lclock:
    mov r8, [rip + .Ltable]
    mov eax, {clock_gettime}
    syscall
    test eax, eax
    jnz 5f
    xor eax, eax                    // eax: pid or tid, 0 for the caller's
    mov edx, 1                      // edx: the bit of edi that means a thread
    test edi, edi
    jns 2f
    mov eax, edi
    sar eax, 3
    not eax
    mov edx, 4
2:  test edi, edx
    jnz 3f
    call .Lfind_process
    jmp 4f
3:  call .Lfind_thread
4:  mov rax, [r9 + 8]
    mov r10, rsi
    mov ecx, 1
    call .Ladd
    cmp r8, [rip + .Ltable]
    jne .Lclock
    pop rax
    xor eax, eax
    ret
5:  pop rax
    jmp .Lexit_clock

.Lgetrusage:                        // (edi: who, rsi: rusage)
    mov r8, [rip + .Ltable]
    mov eax, {getrusage}
    syscall
    test eax, eax
    jnz .Lexit_rusage
    test edi, edi
    jg 3f
    jz 2f
    call .Lfind_children
    jmp 4f
2:  call .Lfind_process
    jmp 4f
3:  call .Lfind_thread
4:  mov ecx, 1000
    mov rax, [r9 + 16]
    mov r10, rsi
    call .Ladd
    mov rax, [r9 + 24]
    add r10, 16
    call .Ladd
    cmp r8, [rip + .Ltable]
    jne .Lgetrusage
    xor eax, eax
    ret

.Ltimes:                            // (rdi: tms or NULL)
    mov r8, [rip + .Ltable]
    mov eax, {times}
    syscall
    cmp rax, -4096
    ja .Lexit_times
    mov rsi, rax
    add rsi, [rip + .Ltable + 8]
    test rdi, rdi
    jz 2f
    mov r10, rdi
    xor eax, eax
    call .Lfind_process
    call .Ladd_ticks
    call .Lfind_children
    call .Ladd_ticks
2:  cmp r8, [rip + .Ltable]
    jne .Ltimes
    mov rax, rsi
    ret

    // These return in r9 the account of the pid or tid in eax (0: the caller's), or the table's end, which is an account of zeros.
.Lfind_children:
    mov eax, {getpid}
    syscall
    or eax, {children}
    jmp .Lfind
.Lfind_process:
    test eax, eax
    jnz 2f
    mov eax, {getpid}
    syscall
2:  or eax, {process}
    jmp .Lfind
.Lfind_thread:
    test eax, eax
    jnz .Lfind
    mov eax, {gettid}
    syscall
.Lfind:
    lea r9, [rip + .Ltable + {header} - {account}]
2:  add r9, {account}
    mov edx, [r9]
    cmp edx, eax
    je 3f
    test edx, edx
    jnz 2b
3:  ret

.Ladd:                              // adds rax ns to the seconds at r10 and the fraction behind them, whose unit is rcx ns
    mov r11d, 1000000000
    mov rdx, [r10 + 8]
    imul rdx, rcx
    add rax, rdx
    xor edx, edx
    div r11
    add [r10], rax
    mov rax, rdx
    xor edx, edx
    div rcx
    mov [r10 + 8], rax
    ret

.Ladd_ticks:                        // adds user and system time of the account r9 to two clock_t at r10, and advances r10
    mov ecx, {tick_ns}
    mov rax, [r9 + 16]
    xor edx, edx
    div rcx
    add [r10], rax
    mov rax, [r9 + 24]
    xor edx, edx
    div rcx
    add [r10 + 8], rax
    add r10, 16
    ret

    .org mosix_cpu_time_thunks + {bytes}
.Ltable:
    .popsection
    "#,
    clock_gettime = const libc::SYS_clock_gettime,
    getrusage = const libc::SYS_getrusage,
    times = const libc::SYS_times,
    getpid = const libc::SYS_getpid,
    gettid = const libc::SYS_gettid,
    process = const PROCESS,
    children = const CHILDREN,
    header = const HEADER_BYTES,
    account = const ACCOUNT_BYTES,
    tick_ns = const super::usage::TICK_NS,
    exit = const EXIT_BYTES,
    bytes = const BYTES,
);
