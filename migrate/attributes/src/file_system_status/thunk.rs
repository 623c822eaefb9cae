//! The code that runs in a moved process after statfs(2) and fstatfs(2). Processes keep it across upgrades, so it must not change.
//!
//! `cl` has the number of the call that reads the attribute, whose name follows the code.

const BYTES: usize = 40;

// SAFETY: the assembler defines the symbol below as read-only data, and `.org` pads it to this size.
unsafe extern "C" {
    /// Never executed in this process.
    #[link_name = "mosix_file_system_status"]
    pub(super) safe static CODE: [u8; BYTES];
}

std::arch::global_asm!(
    r#"
    .pushsection .rodata.mosix_file_system_status, "a"
    .globl mosix_file_system_status
    .hidden mosix_file_system_status
mosix_file_system_status:
    test eax, eax
    jnz 2f
    cmp dword ptr [rsi], {fuse}
    jne 2f
    movzx eax, cl
    mov rdx, rsi
    lea rsi, [rip + .Lstatfs_name]
    mov r10d, {size}
    syscall
    xor eax, eax
2:  ret
    .org mosix_file_system_status + {bytes}
.Lstatfs_name:
    .popsection
    "#,
    fuse = const libc::FUSE_SUPER_MAGIC,
    size = const size_of::<libc::statfs>(),
    bytes = const BYTES,
);
