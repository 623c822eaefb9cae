//! The code that runs in a moved process for each call with a path.
//!
//! A stub skips the red zone, pushes the path and the [`Kind`], and calls one of two entries. These remove all that from the stack, and change no
//! register. Processes keep the code across upgrades, so it must not change.

use super::{CALL, Kind, MARK};

const BYTES: usize = 288;
/// The entry before a system call. It keeps the flags, too.
pub(super) const BEFORE: u64 = 0;
/// The entry after a system call, whose result is in `rax`. It sets the zero flag if the thread has come home, and must repeat the call.
pub(super) const AFTER: u64 = 16;

// SAFETY: the assembler defines the symbol below as read-only data, and `.org` pads it to this size.
unsafe extern "C" {
    /// Never executed in this process.
    #[link_name = "mosix_kernel_paths"]
    pub(super) safe static CODE: [u8; BYTES];
}

std::arch::global_asm!(
    r#"
    .pushsection .rodata.mosix_kernel_paths, "a"
    .globl mosix_kernel_paths
    .hidden mosix_kernel_paths
mosix_kernel_paths:
    pushfq
    push rax
    or eax, -1
    call .Lpaths_check
    pop rax
    popfq
    ret 144
    .org mosix_kernel_paths + {after}
    push rax
    push rax
    call .Lpaths_check
    pop rax
    pop rax
    ret 144

.Lpaths_check:                          // eax: a result that may show that the kernel has read the path
    push rcx
    push rdx
    push rsi
    push rdi
    push r8
    push r9
    push r10
    push r11
    mov r9, [rsp + 96]
    mov r8, [rsp + 104]
    xor edx, edx
    lea r10d, [rdx + 8]
    test r8, r8
    jz .Lpaths_stay
    test eax, eax
    jns 2f
    cmp eax, -{enoent}
    je 2f
    or edi, -1                          // a bad address must give EFAULT, not SIGSEGV; this call reads before it checks `how`
    mov rsi, r8
    and rsi, -8
    lea eax, [rdx + {call}]
    syscall
    cmp eax, -{einval}
    jne .Lpaths_stay
2:  lea rsi, [rip + .Lpaths_prefixes]
3:  xor ecx, ecx
4:  mov al, [rsi + rcx]
    test al, al
    jz 5f
    inc ecx
    cmp al, [r8 + rcx - 1]
    je 4b
    add rsi, 10
    cmp byte ptr [rsi], 0
    jne 3b
.Lpaths_stay:
    or eax, -1
    jmp .Lpaths_return
5:  call .Lpaths_ask
    test eax, eax
    jnz .Lpaths_return
    lea r9d, [rdx + {recall}]
    call .Lpaths_ask
    cmp eax, -{einval}                  // the kernel's answer; the supervisor's is EIO
.Lpaths_return:
    pop r11
    pop r10
    pop r9
    pop r8
    pop rdi
    pop rsi
    pop rdx
    pop rcx
    ret

.Lpaths_ask:
    mov edi, {mark}
    xor esi, esi
    xor r10d, r10d
    lea eax, [rdx + {call}]
    syscall
    cmp eax, -{eintr}
    je .Lpaths_ask
    ret

.Lpaths_prefixes:                       // 10 bytes each
    .ascii "/proc\0\0\0\0\0", "/sys\0\0\0\0\0\0", "/etc/mtab\0", "\0"
    .org mosix_kernel_paths + {bytes}
    .popsection
    "#,
    call = const CALL,
    mark = const MARK,
    recall = const Kind::Recall as u8,
    enoent = const libc::ENOENT,
    einval = const libc::EINVAL,
    eintr = const libc::EINTR,
    after = const AFTER,
    bytes = const BYTES,
);
