//! The code that runs in a moved process in place of the system calls of the `stat` family, and its table.
//!
//! A jump replaces the instruction that loads the number of a call. It leads to a *stub* of that call, which calls the thunk below the red zone and
//! jumps back behind the `syscall` instruction. The thunk changes the same registers as a system call. A thread can be frozen anywhere in it, so it
//! starts again if the table's generation has changed. The layout is fixed, since processes keep the code across upgrades:
//!
//! | bytes | content |
//! |---|---|
//! | 32 for each of [`FUNCTIONS`] | stubs |
//! | 384 | thunk, which may end with the extensions for [block sizes](super::block_size) and [pipes](super::pipes) |
//! | 8 | generation: changes with each move |
//! | 32 for each device, then 32 zeros | its number here and at home, as in `struct stat`; the same as in `struct statx` |

use std::ops::Range;

use mosix_files::trees::identity::{FILE_ATTRIBUTE, MAX_DIRECT_DEVICES, PLAIN_BLOCK_BYTES, as_in_statx};
use serde::{Deserialize, Serialize};

use super::generic;
use crate::patch::{call, jump};

/// The functions of glibc that may make such a call themselves. The others call these.
pub(crate) const FUNCTIONS: [&str; 9] = ["fstatat", "statx", "fstat", "stat", "lstat", "__xstat", "__fxstat", "__lxstat", "__fxstatat"];
const NUMBERS: [i64; 5] = [libc::SYS_stat, libc::SYS_fstat, libc::SYS_lstat, libc::SYS_newfstatat, libc::SYS_statx];

const STUB_BYTES: usize = 32;
const STUBS_BYTES: usize = FUNCTIONS.len() * STUB_BYTES;
const THUNK_BYTES: usize = 384;
const DEVICE_BYTES: usize = 32;
/// The served file system, the devices that are used directly, and the end.
const TABLE_BYTES: usize = 8 + (1 + MAX_DIRECT_DEVICES + 1) * DEVICE_BYTES;
pub(super) const AREA_BYTES: usize = STUBS_BYTES + THUNK_BYTES + TABLE_BYTES;

const MOV_EAX: u8 = 0xb8;
const SYSCALL: [u8; 2] = [0x0f, 0x05];
/// `lea rsp, [rsp - 128]` and `lea rsp, [rsp + 128]`.
const BELOW_RED_ZONE: [u8; 5] = [0x48, 0x8d, 0x64, 0x24, 0x80];
const BACK_FROM_RED_ZONE: [u8; 8] = [0x48, 0x8d, 0xa4, 0x24, 0x80, 0, 0, 0];

/// A system call in the C library: `mov eax, NUMBER` and `syscall`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Call {
    pub(crate) address: u64,
    number: u32,
}

impl Call {
    /// `None` unless the number is one of the `stat` family.
    pub(crate) fn new(address: u64, number: u32) -> Option<Self> {
        NUMBERS.contains(&number.into()).then_some(Self { address, number })
    }

    /// The same in a library that is loaded at `base`.
    pub(crate) fn loaded_at(self, base: u64) -> Self {
        Self { address: base + self.address, ..self }
    }

    pub(super) fn instructions(&self) -> [u8; 7] {
        let [a, b, c, d] = self.number.to_le_bytes();
        [MOV_EAX, a, b, c, d, SYSCALL[0], SYSCALL[1]]
    }
}

/// The calls in the C library of one process.
pub(crate) struct Sites {
    pub(crate) calls: Vec<Call>,
    /// That of syscall(3).
    pub(crate) generic: Option<u64>,
}

/// The places in one process.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Places {
    pub(super) area: u64,
    pub(super) calls: Vec<Call>,
    /// The call of syscall(3), if there is room for its stub.
    #[serde(default)]
    pub(super) generic: Option<u64>,
}

impl Places {
    /// Those of the area, and of the stub behind it.
    pub(crate) fn addresses(&self) -> Range<u64> {
        self.area..generic::stub_behind(self.area).end
    }

    /// `None`: there is no call, or the padding is too small or out of reach.
    pub(crate) fn new(sites: &Sites, padding: Range<u64>) -> Option<Self> {
        let area = padding.start.next_multiple_of(16);
        let generic = sites.generic.filter(|_| generic::stub_behind(area).end <= padding.end);
        let places = Self { area, calls: sites.calls.clone(), generic };
        (!places.calls.is_empty() && places.area + AREA_BYTES as u64 <= padding.end && places.patch().is_some()).then_some(places)
    }

    /// The stubs with the thunk, and a jump for each call.
    pub(super) fn patch(&self) -> Option<(Vec<u8>, Vec<Vec<u8>>)> {
        let (mut code, mut jumps) = (Vec::new(), Vec::new());
        for call in self.calls.iter().take(FUNCTIONS.len()) {
            let here = |code: &Vec<u8>| self.area + code.len() as u64;
            jumps.push(jump(call.address, here(&code))?);
            code.extend([MOV_EAX].into_iter().chain(call.number.to_le_bytes()));
            code.extend(call_thunk(here(&code), self.area, call.address.checked_add(call.instructions().len() as u64)?)?);
            code.resize(jumps.len() * STUB_BYTES, 0);
        }
        code.resize(STUBS_BYTES, 0);
        code.extend(THUNK);
        Some((code, jumps))
    }
}

/// Code for the address `start` that calls the thunk of `area`, and continues at `next`.
pub(super) fn call_thunk(start: u64, area: u64, next: u64) -> Option<Vec<u8>> {
    let mut code = BELOW_RED_ZONE.to_vec();
    code.extend(call(start + code.len() as u64, area.checked_add(STUBS_BYTES as u64)?)?);
    code.extend(BACK_FROM_RED_ZONE);
    code.extend(jump(start + code.len() as u64, next)?);
    Some(code)
}

/// The table that follows `old`, for pairs of a device number here and at home. The first is that of the served file system.
pub(super) fn table(old: &[u8], devices: &[(u64, u64)]) -> Vec<u8> {
    let generation = old.first_chunk().map_or(0, |word| u64::from_le_bytes(*word)).wrapping_add(1);
    let words = devices.iter().take(1 + MAX_DIRECT_DEVICES).flat_map(|&(own, homes)| [own, homes, as_in_statx(own), as_in_statx(homes)]);
    let mut bytes: Vec<u8> = [generation].into_iter().chain(words).flat_map(u64::to_le_bytes).collect();
    bytes.resize(TABLE_BYTES, 0);
    bytes
}

/// The pairs of the table in an area. `None`: there is no thunk.
pub(super) fn devices_in(area: &[u8]) -> Option<Vec<(u64, u64)>> {
    let table = area.get(STUBS_BYTES + THUNK_BYTES + 8..).filter(|_| area.iter().any(|byte| *byte != 0))?;
    let words: Vec<u64> = table.as_chunks().0.iter().map(|word| u64::from_le_bytes(*word)).collect();
    Some(words.as_chunks().0.iter().map(|[own, shown, _, _]| (*own, *shown)).take_while(|(own, _)| *own != 0).collect())
}

/// Half of [`FILE_ATTRIBUTE`].
const fn attribute_word(half: usize) -> u64 {
    u64::from_le_bytes(FILE_ATTRIBUTE.as_chunks().0[half])
}

// SAFETY: the assembler defines the symbol below as read-only data, and `.org` pads it to this size.
unsafe extern "C" {
    /// Never executed in this process.
    #[link_name = "mosix_stat_thunk"]
    safe static THUNK: [u8; THUNK_BYTES];
}

std::arch::global_asm!(
    r#"
    .pushsection .rodata.mosix_stat_thunk, "a"
    .globl mosix_stat_thunk
    .hidden mosix_stat_thunk
    .balign 16
mosix_stat_thunk:                       // eax: number of the call; its arguments are in their registers
    push rax
.Lstat_again:
    mov rax, [rsp]
    push qword ptr [rip + .Lstat_table]
    syscall
    test eax, eax
    jnz .Lstat_return
    mov eax, [rsp + 8]
    push rdi
    push rsi
    push rdx
    push r10
    push r8
    push r9
    // r8: the device field; rdx: the inode field; ecx: the block size; r9: offset of this encoding of devices in the table
    cmp eax, {statx}
    je 2f
    cmp eax, {newfstatat}
    cmove rsi, rdx
    mov r8, rsi
    lea rdx, [rsi + 8]
    mov ecx, [rsi + 56]
    xor r9d, r9d
    jmp 3f
2:  lea rdx, [r8 + 32]
    mov ecx, [r8 + 4]
    add r8, 136
    mov r9d, 16
3:  lea r11, [rip + .Lstat_table + 8]
    add r11, r9
    lea rdi, [r11 - {device}]
4:  add rdi, {device}
    mov rax, [rdi]
    test rax, rax
    jz .Lstat_corrected
    cmp rax, [r8]
    jne 4b
    mov rax, [rdi + 8]
    mov [r8], rax
    cmp rdi, r11                        // only the served file system has files whose numbers must be asked for
    jne .Lstat_corrected
    cmp ecx, {plain}
    je .Lstat_corrected

    push rdx
    sub rsp, 64                         // the attribute's name, the path at 34, and the value at 40
    movabs rax, {name_0}
    mov [rsp], rax
    movabs rax, {name_1}
    mov [rsp + 8], rax
    mov rdx, [rdx]
    xor ecx, ecx
5:  mov eax, edx
    and eax, 15
    add eax, 0x61
    mov [rsp + rcx + 16], al
    shr rdx, 4
    inc ecx
    cmp ecx, 16
    jne 5b
    mov dword ptr [rsp + 32], 0x2f0000
    lea rdi, [rsp + 34]
    mov rsi, rsp
    lea rdx, [rsp + 40]
    mov r10d, 24
    mov eax, {getxattr}
    syscall
    cmp rax, r10
    jne 6f
    mov rax, [rdx + r9]
    mov [r8], rax
    mov rax, [rdx + 8]
    mov rdx, [rsp + 64]
    mov [rdx], rax
6:  add rsp, 72

.Lstat_corrected:
    pop r9
    pop r8
    pop r10
    pop rdx
    pop rsi
    pop rdi
    xor eax, eax
    mov rcx, [rsp]
    cmp rcx, [rip + .Lstat_table]
    je .Lstat_return
    pop rcx
    jmp .Lstat_again
.Lstat_return:
    add rsp, 16
    ret

    .org mosix_stat_thunk + {bytes}
.Lstat_table:
    .popsection
    "#,
    statx = const libc::SYS_statx,
    newfstatat = const libc::SYS_newfstatat,
    getxattr = const libc::SYS_getxattr,
    device = const DEVICE_BYTES,
    plain = const PLAIN_BLOCK_BYTES,
    name_0 = const attribute_word(0),
    name_1 = const attribute_word(1),
    bytes = const THUNK_BYTES,
);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_calls_of_the_stat_family_are_patched_and_only_with_room() {
        let call = Call::new(0x1003, 262).unwrap();
        assert_eq!(Call::new(0, 7), None);
        let sites = Sites { calls: vec![call], generic: Some(0x1100) };
        assert_eq!(Places::new(&sites, 0x2000..0x3000).unwrap().generic, Some(0x1100));
        assert_eq!(Places::new(&sites, 0x2000..0x2000 + AREA_BYTES as u64).unwrap().generic, None);
        assert!(Places::new(&sites, 0x2f00..0x3000).is_none(), "no room");
        assert!(Places::new(&sites, 1 << 40..1 << 41).is_none(), "out of reach");
    }
}
