//! Converts the registers in the images to the forms of ptrace(2).

use std::arch::x86_64::__cpuid_count;
use std::sync::LazyLock;

use anyhow::{Context, Result};
use mosix_criu::images::messages::{UserX86Fpregs, UserX86Regs};
use mosix_criu::images::resumed;
use mosix_sys::sys;

/// Register sets, from elf.h.
const NT_PRFPREG: usize = 2;
const NT_X86_XSTATE: usize = 0x202;
/// Above the size of the XSAVE area with AMX.
const MAX_AREA_BYTES: usize = 16 << 10;
/// The offset of the bits that say which components of the area are in use.
const IN_USE: usize = 512;
const X87_AND_SSE: u64 = 0b11;
const PROTECTION_KEYS: u64 = 1 << 9;
/// AVX, and the three of AVX-512.
const COMPONENTS: [u32; 4] = [2, 5, 6, 7];

/// Sets the general registers of a thread whose memory and descriptors are complete. `blocked` is its signal mask.
pub(super) fn set_general(tid: i32, saved: &UserX86Regs, blocked: u64) -> Result<()> {
    Ok(sys::set_registers(tid, resumed::registers(tid, saved, blocked))?)
}

/// Sets the floating-point and vector registers, which injected calls do not change.
pub(super) fn set_fpu(tid: i32, fpu: &UserX86Fpregs) -> Result<()> {
    // A virtual machine traps CPUID.
    static OFFSETS: LazyLock<[usize; 4]> = LazyLock::new(|| COMPONENTS.map(|component| __cpuid_count(0xd, component).ebx as usize));
    let mut area = vec![0; MAX_AREA_BYTES];
    let mut read = |kind| sys::register_set(tid, kind, &mut area).map(|length| (kind, length));
    let (kind, length) = read(NT_X86_XSTATE).or_else(|_| read(NT_PRFPREG))?;
    area.truncate(length);
    let before = area.get(IN_USE..).and_then(<[u8]>::first_chunk).map(|bytes| u64::from_ne_bytes(*bytes));
    let mut put = |at: usize, bytes: &[u8]| {
        area.get_mut(at..at + bytes.len()).map(|place| place.copy_from_slice(bytes)).context("its registers do not fit this CPU")
    };
    let narrow = |words: &[u32]| words.iter().flat_map(|word| word.to_ne_bytes()).collect::<Vec<_>>();
    let wide = |words: &[u64]| words.iter().flat_map(|word| word.to_ne_bytes()).collect::<Vec<_>>();
    // The layout of FXSAVE.
    put(0, &[fpu.cwd, fpu.swd, fpu.twd, fpu.fop].map(|word| (word as u16).to_ne_bytes()).concat())?;
    put(8, &[wide(&[fpu.rip, fpu.rdp]), narrow(&[fpu.mxcsr])].concat())?;
    put(32, &[narrow(&fpu.st_space), narrow(&fpu.xmm_space)].concat())?;
    if let Some(before) = before {
        let (xsave, mut in_use) = (fpu.xsave.clone().unwrap_or_default(), before & PROTECTION_KEYS | X87_AND_SSE);
        let contents = [narrow(&xsave.ymmh_space), wide(&xsave.opmask_reg), wide(&xsave.zmm_upper), wide(&xsave.hi16_zmm)];
        for ((component, offset), bytes) in COMPONENTS.into_iter().zip(*OFFSETS).zip(contents) {
            if xsave.xstate_bv >> component & 1 == 1 && bytes.iter().any(|byte| *byte != 0) {
                put(offset, &bytes)?;
                in_use |= 1 << component;
            }
        }
        put(IN_USE, &in_use.to_ne_bytes())?;
    }
    sys::set_register_set(tid, kind, &area).context("cannot set its vector registers")
}
