//! Fits the floating-point and vector registers in the images to the CPU that restores them.
//!
//! A core image has the state that XSAVE stores on the CPU of the dump, whether the program uses it or not. CRIU refuses that on a CPU without
//! XSAVE, and silently drops components that another CPU lacks. Here a component is dropped only if it is in its initial state, all zeros.
//! Otherwise the program uses instructions that this CPU does not have, and must not run here.
//!
//! `mosix_attributes::cpu` deals with the registers that are saved on stacks.

use std::arch::x86_64::{__cpuid, __cpuid_count, _fxsave};
use std::sync::OnceLock;

use super::cores::Cores;
use super::messages::{UserX86Fpregs, UserX86Xsave};

/// State components, as bits of XCR0.
const X87_AND_SSE: u64 = 0b11;
const AVX: u64 = 1 << 2;
const OPMASK: u64 = 1 << 5;
const ZMM_UPPER: u64 = 1 << 6;
const ZMM_HIGH: u64 = 1 << 7;

/// The registers that a CPU has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Cpu {
    /// The state components of XSAVE; `None`: it has no XSAVE.
    components: Option<u64>,
    /// The bits that may be set in MXCSR.
    mxcsr_mask: u32,
}

impl Cpu {
    /// That of this machine.
    #[must_use]
    pub fn own() -> Self {
        static OWN: OnceLock<Cpu> = OnceLock::new();
        *OWN.get_or_init(|| {
            const OSXSAVE: u32 = 1 << 27;
            let components = (__cpuid(1).ecx & OSXSAVE != 0).then(|| u64::from(__cpuid_count(0xd, 0).eax));
            Self { components, mxcsr_mask: own_mxcsr_mask() }
        })
    }
}

fn own_mxcsr_mask() -> u32 {
    /// The mask of a CPU that stores none.
    const DEFAULT: u32 = 0xffbf;
    #[repr(align(16))]
    struct Area([u32; 128]);
    let mut area = Area([0; 128]);
    // SAFETY: each x86-64 CPU has FXSAVE, which writes at most 512 bytes to an address that is aligned to 16.
    unsafe { _fxsave(area.0.as_mut_ptr().cast()) };
    if area.0[7] == 0 { DEFAULT } else { area.0[7] }
}

/// Why the images cannot be restored on a CPU: a thread uses registers that it does not have.
#[derive(Debug, thiserror::Error)]
#[error("thread {thread} uses {what}, which this node's CPU lacks: the process can run only on nodes with a CPU like its present one")]
pub struct FitError {
    /// Its number in the images.
    pub thread: i32,
    /// The registers, in words.
    pub what: &'static str,
}

/// Fits all threads to `cpu`.
///
/// # Errors
/// The images must not be restored then.
pub fn fit(cores: &mut Cores, cpu: Cpu) -> Result<(), FitError> {
    for (thread, core) in cores.edit() {
        if let Some(info) = &mut core.thread_info {
            fit_registers(&mut info.fpregs, cpu).map_err(|what| FitError { thread, what })?;
        }
    }
    Ok(())
}

/// Checks that each alternate signal stack holds a frame with so many bytes of registers, and a small handler.
///
/// # Errors
/// As [`fit`].
pub fn check_signal_stacks(cores: &Cores, state_bytes: u16) -> Result<(), FitError> {
    const OTHER_BYTES: u64 = 2048;
    for (thread, core) in cores.iter() {
        let stack = core.thread_core.as_ref().and_then(|thread| thread.sas);
        if stack.is_some_and(|stack| (1..u64::from(state_bytes) + OTHER_BYTES).contains(&stack.ss_size)) {
            return Err(FitError { thread, what: "an alternate signal stack that needs small signal frames" });
        }
    }
    Ok(())
}

/// The error names what `cpu` lacks.
fn fit_registers(registers: &mut UserX86Fpregs, cpu: Cpu) -> Result<(), &'static str> {
    if registers.mxcsr & !cpu.mxcsr_mask != 0 {
        return Err("a floating-point mode (MXCSR)");
    }
    if let Some(what) = registers.xsave.as_ref().and_then(|xsave| lacking(xsave, cpu)) {
        return Err(what);
    }
    if cpu.components.is_none() {
        registers.xsave = None;
    } else {
        // On a CPU with shadow stacks CRIU expects the field.
        registers.xsave.get_or_insert_with(|| UserX86Xsave { xstate_bv: X87_AND_SSE, ..UserX86Xsave::default() });
    }
    Ok(())
}

/// Linux supports no MPX, and memory with protection keys is refused at the dump.
fn lacking(xsave: &UserX86Xsave, cpu: Cpu) -> Option<&'static str> {
    let lacks = |component: u64| xsave.xstate_bv & component != 0 && cpu.components.unwrap_or(0) & component == 0;
    let wide = [(OPMASK, &xsave.opmask_reg), (ZMM_UPPER, &xsave.zmm_upper), (ZMM_HIGH, &xsave.hi16_zmm)];
    if wide.iter().any(|(component, words)| lacks(*component) && words.iter().any(|word| *word != 0)) {
        Some("the registers of AVX-512")
    } else if lacks(AVX) && xsave.ymmh_space.iter().any(|word| *word != 0) {
        Some("the registers of AVX")
    } else if cpu.components.is_none() && xsave.cet.is_some_and(|stack| stack.cet != 0) {
        Some("a shadow stack")
    } else {
        None
    }
}

#[cfg(test)]
mod tests;
