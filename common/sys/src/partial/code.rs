//! The code by which a thread does the rest of a system call.
//!
//! | register on entry | content |
//! |---|---|
//! | `rax` | number of the call |
//! | `rcx` | address to return to |
//! | `r11` | lower half: bytes transferred; upper half: the [`Shape`] |
//! | all others | as the program made the call |
//!
//! It returns the whole count in `rax`. Like a `syscall` instruction it changes only `rax`, `rcx` and `r11`. It uses 304 bytes of the stack,
//! including the red zone. An error or a short count of the rest ends it, and the result is what has been transferred until then.
//!
//! Each entry is a jump of two bytes, followed by code that returns the count as it is. A thread is put behind the jump with
//! `ERESTARTNOHAND`: the kernel steps back onto the jump unless a signal handler runs first.
//!
//! Processes carry this code to nodes of other versions, so its bytes and its place must not change.

/// Size of the code.
pub(super) const BYTES: usize = 272;
/// Offset of the entry for a call that the program has made.
pub(super) const BEGIN: u64 = 0;
/// Offset of the entry for a call that this code has made.
pub(super) const RESUME: u64 = 7;
/// Offset behind the `syscall` instruction.
pub(super) const RETURNED: u64 = 18;

/// Where a call has the arguments that describe its data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Shape {
    /// As write(2).
    Buffer = 0,
    /// As getrandom(2).
    Random = 1,
    /// As sendfile(2).
    Sendfile = 2,
    /// As splice(2). The rest does not wait for more input, which a call with a partial result does not do either.
    Splice = 3,
    /// As writev(2). The rest is done one element at a time.
    Vector = 4,
    /// As sendmsg(2). The rest has neither an address nor ancillary data.
    Message = 5,
}

// SAFETY: the assembler defines the symbol below as read-only data, and `.org` pads it to this size.
unsafe extern "C" {
    /// Never executed in this process.
    #[link_name = "mosix_partial_call"]
    pub(super) safe static CODE: [u8; BYTES];
}

// rbx: total count; ebp: number of the call; r12, r13: next element of the vector, and elements left; r14: shape.
// [rsp]: one iovec; [rsp + 16]: a msghdr that points to it.
std::arch::global_asm!(
    r#"
    .pushsection .rodata.mosix_partial_call, "a"
    .globl mosix_partial_call
    .hidden mosix_partial_call
mosix_partial_call:
    jmp .Lpartial_begin
    mov eax, r11d
    jmp rcx
    .org mosix_partial_call + {resume}
    jmp .Lpartial_resume
    mov eax, r11d
    jmp rcx
.Lpartial_call:
    mov eax, ebp
    syscall
    .org mosix_partial_call + {returned}
    mov r11, rax
    test rax, rax
    jle .Lpartial_return
    cmp rax, [rsp + 8]
    jne .Lpartial_last
.Lpartial_resume:
    jmp .Lpartial_advance
.Lpartial_last:
    add rbx, rax
.Lpartial_return:
    mov rax, rbx
    add rsp, 72
    pop r14
    pop r13
    pop r12
    pop r10
    pop r9
    pop r8
    pop rdx
    pop rsi
    pop rdi
    pop rbp
    pop rbx
    pop rcx
    popfq
    lea rsp, [rsp + 128]
    jmp rcx

.Lpartial_begin:
    lea rsp, [rsp - 128]
    pushfq
    push rcx
    push rbx
    push rbp
    push rdi
    push rsi
    push rdx
    push r8
    push r9
    push r10
    push r12
    push r13
    push r14
    mov ebp, eax
    xor ebx, ebx
    .rept 9
    push rbx
    .endr
    mov r14, r11
    shr r14, 32
    mov r11d, r11d
    cmp r14d, {vector}
    jb .Lpartial_advance
    ja .Lpartial_message
    mov r12, rsi
    mov r13d, edx
    mov rsi, rsp
    lea edx, [rbx + 1]
    jmp .Lpartial_advance
.Lpartial_message:
    mov r12, [rsi + 16]             // msg_iov
    mov r13d, [rsi + 24]            // msg_iovlen
    lea rsi, [rsp + 16]
    mov [rsi + 16], rsp
    inc dword ptr [rsi + 24]

.Lpartial_advance:                  // by r11 bytes
    add rbx, r11
    cmp r14d, {random}
    jb .Lpartial_buffer
    je .Lpartial_random
    cmp r14d, {splice}
    jb .Lpartial_sendfile
    je .Lpartial_splice
    pop rax
    pop rcx
2:  cmp r11, rcx
    jb 3f
    sub r11, rcx
    dec r13d
    js 4f
    mov rax, [r12]
    mov rcx, [r12 + 8]
    add r12, 16
    jmp 2b
4:  mov r11, rcx                    // no element is left
3:  add rax, r11
    sub rcx, r11
    push rcx
    push rax
    jmp .Lpartial_rest
.Lpartial_buffer:
    add rsi, r11
    sub rdx, r11
    jmp .Lpartial_rest
.Lpartial_random:
    add rdi, r11
    sub rsi, r11
    jmp .Lpartial_rest
.Lpartial_sendfile:
    sub r10, r11
    jmp .Lpartial_rest
.Lpartial_splice:
    or r9d, {nonblock}
    sub r8, r11
.Lpartial_rest:                     // zero flag: nothing is left
    jnz .Lpartial_call
    jmp .Lpartial_return
    .org mosix_partial_call + {bytes}, 0xcc
    .popsection
    "#,
    resume = const RESUME,
    returned = const RETURNED,
    random = const Shape::Random as u32,
    splice = const Shape::Splice as u32,
    vector = const Shape::Vector as u32,
    nonblock = const libc::SPLICE_F_NONBLOCK,
    bytes = const BYTES,
);
