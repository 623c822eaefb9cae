//! The program of a twin. It uses no stack. Its message is in the page behind it.
//!
//! The process executes the first instruction as `clone(CLONE_VM)`. That child creates a socket pair and a second child, whose PID it leaves in
//! the message, and exits. The second child is the twin: it reads a system call from descriptor 0, makes it, and writes the message back with
//! the result in its first word. At the end of its input it kills the process whose pidfd is [`PROCESS_FD`], if it has one.

use std::mem::offset_of;

use libc::seccomp_data;

const BYTES: usize = 288;
/// Number of the call, six arguments, and the structures that these point to.
pub(super) const MESSAGE_WORDS: usize = 24;
/// The pager's end of the socket pair.
pub(super) const PAGER_FD: i32 = 1;
pub(super) const PROCESS_FD: u64 = 9;

/// A seccomp filter that allows only the calls of a twin at work. Each word is a `sock_filter`.
pub(super) fn filter() -> Vec<u64> {
    use libc::{SYS_close, SYS_dup2, SYS_exit, SYS_ioctl, SYS_madvise, SYS_pidfd_send_signal, SYS_read, SYS_recvmsg, SYS_write};
    const ALLOWED: [i64; 9] =
        [SYS_read, SYS_write, SYS_ioctl, SYS_madvise, SYS_recvmsg, SYS_dup2, SYS_close, SYS_pidfd_send_signal, SYS_exit];
    const AUDIT_ARCH_X86_64: u32 = 0xc000_003e;
    let word = |code: u32, value: u32| u64::from(code) | u64::from(value) << 32;
    let load = |offset: usize| word(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, offset as u32);
    let skip = |value, equal: usize, unequal: usize| word(libc::BPF_JMP | libc::BPF_JEQ, value) | (equal << 16 | unequal << 24) as u64;
    let mut filter =
        vec![load(offset_of!(seccomp_data, arch)), skip(AUDIT_ARCH_X86_64, 0, 1 + ALLOWED.len()), load(offset_of!(seccomp_data, nr))];
    filter.extend(ALLOWED.iter().enumerate().map(|(index, number)| skip(*number as u32, ALLOWED.len() - index, 0)));
    filter.extend([libc::SECCOMP_RET_ERRNO | libc::EPERM as u32, libc::SECCOMP_RET_ALLOW].map(|action| word(libc::BPF_RET, action)));
    filter
}

// SAFETY: the assembler defines the symbol below as read-only data, and `.org` pads it to this size.
unsafe extern "C" {
    /// Never executed in this process.
    #[link_name = "mosix_twin"]
    pub(super) safe static CODE: [u8; BYTES];
}

std::arch::global_asm!(
    r#"
    .pushsection .rodata.mosix_twin, "a"
    .globl mosix_twin
    .hidden mosix_twin
mosix_twin:
.Ltwin_start:
    syscall
    lea rbx, [rip + .Ltwin_start + {page}]
    mov eax, {setsid}
    syscall
    xor edi, edi
    mov esi, -1
    xor edx, edx
    mov eax, {close_range}
    syscall
    mov edi, {set_name}
    lea rsi, [rip + .Ltwin_name]
    mov eax, {prctl}
    syscall
    mov edi, {unix}
    mov esi, {packets}
    lea r10, [rbx + 8]
    mov eax, {socketpair}
    syscall
    mov edi, {clone_flags}
    xor esi, esi
    mov rdx, rbx
    mov eax, {clone}
    syscall
    test eax, eax
    jnz .Ltwin_exit
.Ltwin_serve:
    xor edi, edi
    mov rsi, rbx
    mov edx, {message_bytes}
    mov eax, {read}
    syscall
    test rax, rax
    jle .Ltwin_abandoned
    mov rax, [rbx]
    mov rdi, [rbx + 8]
    mov rsi, [rbx + 16]
    mov rdx, [rbx + 24]
    mov r10, [rbx + 32]
    mov r8, [rbx + 40]
    mov r9, [rbx + 48]
    syscall
    mov [rbx], rax
    xor edi, edi
    mov rsi, rbx
    mov edx, {message_bytes}
    mov eax, {write}
    syscall
    jmp .Ltwin_serve
.Ltwin_abandoned:
    mov edi, {process_fd}
    mov esi, {sigkill}
    xor edx, edx
    xor r10d, r10d
    mov eax, {pidfd_send_signal}
    syscall
.Ltwin_exit:
    xor edi, edi
    mov eax, {exit}
    syscall
.Ltwin_name:
    .asciz "mosix-twin"
    .org mosix_twin + {bytes}
    .popsection
    "#,
    bytes = const BYTES,
    page = const crate::PAGE,
    message_bytes = const 8 * MESSAGE_WORDS,
    process_fd = const PROCESS_FD,
    set_name = const libc::PR_SET_NAME,
    unix = const libc::AF_UNIX,
    packets = const libc::SOCK_SEQPACKET,
    clone_flags = const libc::CLONE_VM | libc::CLONE_PARENT_SETTID,
    sigkill = const libc::SIGKILL,
    setsid = const libc::SYS_setsid,
    close_range = const libc::SYS_close_range,
    prctl = const libc::SYS_prctl,
    socketpair = const libc::SYS_socketpair,
    clone = const libc::SYS_clone,
    read = const libc::SYS_read,
    write = const libc::SYS_write,
    pidfd_send_signal = const libc::SYS_pidfd_send_signal,
    exit = const libc::SYS_exit,
);
