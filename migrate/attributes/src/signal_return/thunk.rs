//! The code that runs in a moved process when a signal handler returns.
//!
//! The stack pointer is at the `ucontext_t`, from which rt_sigreturn(2) restores all registers. That has no number of the interrupted call, so the
//! thunk reads it from the instructions `mov eax, NUMBER` and `syscall`. A call that is made in another way keeps its EINTR.
//!
//! | call | restarted |
//! |---|---|
//! | those in the list at the start of the code | always: they never fail with EINTR at home |
//! | flock(2) | with `LOCK_NB` |
//! | connect(2), but not to a Unix socket | unless the connection is in progress, as EINTR promises |

use std::mem::offset_of;

/// Size of the code. The jump back to the trampoline follows it.
pub(super) const BYTES: usize = 224;
/// Offset of the first instruction.
pub(super) const ENTRY: u64 = 64;

/// Offset of a saved register.
const fn saved(register: libc::c_int) -> usize {
    offset_of!(libc::ucontext_t, uc_mcontext) + 8 * register as usize
}

// SAFETY: the assembler defines the symbol below as read-only data, and `.org` pads it to this size.
unsafe extern "C" {
    /// Never executed in this process.
    #[link_name = "mosix_signal_return"]
    pub(super) safe static CODE: [u8; BYTES];
}

std::arch::global_asm!(
    r#"
    .pushsection .rodata.mosix_signal_return, "a"
    .globl mosix_signal_return
    .hidden mosix_signal_return
mosix_signal_return:
.Lrestarted_calls:
    .short 8, 9, 56, 435, 157, 272      // lseek, mmap, clone, clone3, prctl, unshare
    .short 62, 129, 424                 // kill, rt_sigqueueinfo, pidfd_send_signal
    .short 41, 49, 50                   // socket, bind, listen
    .short 29, 30, 31, 67               // shmget, shmat, shmctl, shmdt
    .short 64, 66, 68, 71, 240, 241     // semget, semctl, msgget, msgctl, mq_open, mq_unlink
    .short 253, 294, 300, 290, 330      // inotify_init, inotify_init1, fanotify_init, eventfd2, pkey_alloc
    .short 133, 259, 162, 306, 303      // mknod, mknodat, sync, syncfs, name_to_handle_at
    .org mosix_signal_return + {entry}
    lea rbx, [rsp + {rax}]
    cmp qword ptr [rbx], -{eintr}
    jne 4f
    mov rbp, [rbx + {rip} - {rax}]
    cmp rbp, [rbx + {rcx} - {rax}]      // only the syscall instruction makes them equal
    jne 4f
    mov eax, ebp
    and eax, 0xfff
    cmp eax, 7                          // the previous page may be unmapped
    jb 4f
    sub rbp, 7
    cmp byte ptr [rbp], 0xb8
    jne 4f
    cmp dword ptr [rbp + 3], 0x050f0000
    jne 4f
    mov eax, [rbp + 1]
    lea rdi, [rip + .Lrestarted_calls]
    mov ecx, {entry} / 2
    repne scasw
    je 3f
    mov rsi, [rbx + {rsi} - {rax}]
    cmp eax, {connect}
    je 2f
    cmp eax, {flock}
    jne 4f
    test sil, {no_wait}
    jnz 3f
    jmp 4f
2:  cmp word ptr [rsi], {unix}
    je 4f
    lea rdi, [rsp - 16]                 // a struct pollfd in the red zone
    mov eax, [rbx + {rdi} - {rax}]
    mov [rdi], eax
    mov dword ptr [rdi + 4], {writable}
    xor edx, edx
    lea esi, [rdx + 1]
    lea eax, [rdx + {poll}]
    syscall
    test eax, eax                       // only a socket that is connecting has no event
    jle 4f
3:  mov [rbx + {rip} - {rax}], rbp
4:  mov eax, {sigreturn}
    .org mosix_signal_return + {bytes}, 0x90
    .popsection
    "#,
    rax = const saved(libc::REG_RAX),
    rcx = const saved(libc::REG_RCX),
    rdi = const saved(libc::REG_RDI),
    rsi = const saved(libc::REG_RSI),
    rip = const saved(libc::REG_RIP),
    eintr = const libc::EINTR,
    connect = const libc::SYS_connect,
    flock = const libc::SYS_flock,
    poll = const libc::SYS_poll,
    sigreturn = const libc::SYS_rt_sigreturn,
    no_wait = const libc::LOCK_NB,
    unix = const libc::AF_UNIX,
    writable = const libc::POLLOUT,
    entry = const ENTRY,
    bytes = const BYTES,
);
