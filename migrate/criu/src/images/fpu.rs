//! Fits the floating-point and vector registers in the images to the CPU that restores them.
//!
//! A core image has the state that XSAVE stores on the CPU of the dump, whether the program uses it or not. CRIU refuses that on a CPU without
//! XSAVE, and silently drops components that another CPU lacks. Here a component is dropped only if it is in its initial state, all zeros.
//! Otherwise the program uses instructions that this CPU does not have, and must not run here.
//!
//! `mosix_attributes::cpu` deals with the registers that are saved on stacks.

use std::arch::x86_64::{__cpuid, __cpuid_count, _fxsave};
use std::path::Path;
use std::sync::OnceLock;

use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint};

use super::ImageError;
use super::calls::THREAD_INFO;
use super::cores::{self, change};
use super::external::fields;

/// `fpregs` of `thread_info`, and `xsave` of that.
const FP_REGISTERS: u32 = 3;
const XSAVE: u32 = 13;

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

/// Why the images cannot be restored on a CPU.
#[derive(Debug, thiserror::Error)]
pub enum FitError {
    /// A thread uses registers that the CPU does not have.
    #[error("thread {thread} uses {what}, which this node's CPU lacks: the process can run only on nodes with a CPU like its present one")]
    Lacks {
        /// Its number in the images.
        thread: i32,
        /// The registers, in words.
        what: &'static str,
    },
    /// An image cannot be read or written.
    #[error(transparent)]
    Image(#[from] ImageError),
}

/// `user_x86_fpregs_entry`, in part.
#[derive(Clone, PartialEq, Message)]
struct FpRegisters {
    #[prost(uint32, required, tag = "7")]
    mxcsr: u32,
    #[prost(message, optional, tag = "13")]
    xsave: Option<Xsave>,
}

/// `user_x86_xsave_entry`, in part. Linux supports no MPX any more, and memory with protection keys is refused at the dump.
#[derive(Clone, PartialEq, Message)]
struct Xsave {
    /// The components that may be in another than their initial state.
    #[prost(uint64, required, tag = "1")]
    in_use: u64,
    #[prost(uint32, repeated, packed = "false", tag = "2")]
    ymm_upper: Vec<u32>,
    #[prost(uint64, repeated, packed = "false", tag = "5")]
    opmask: Vec<u64>,
    #[prost(uint64, repeated, packed = "false", tag = "6")]
    zmm_upper: Vec<u64>,
    #[prost(uint64, repeated, packed = "false", tag = "7")]
    zmm_high: Vec<u64>,
    #[prost(message, optional, tag = "9")]
    shadow_stack: Option<ShadowStack>,
}

/// `user_x86_cet_entry`, in part.
#[derive(Clone, PartialEq, Message)]
struct ShadowStack {
    #[prost(uint64, required, tag = "1")]
    features: u64,
}

/// Fits all threads in the image folder `dir` to `cpu`. A changed image replaces the old one, also if that is a symbolic link.
///
/// # Errors
/// [`FitError`]; the images must not be restored then.
pub fn fit(dir: &Path, cpu: Cpu) -> Result<(), FitError> {
    let mut lacks = None;
    cores::rewrite(dir, |thread, core| {
        let fit = |registers: &[u8]| fitted(registers, cpu).map_err(|what| lacks = Some(FitError::Lacks { thread, what })).ok()?;
        change(core, THREAD_INFO, |thread| change(thread, FP_REGISTERS, fit))
    })?;
    lacks.map_or(Ok(()), Err)
}

/// Checks that each alternate signal stack holds a frame with so many bytes of registers, and a small handler.
///
/// # Errors
/// As [`fit`].
pub fn check_signal_stacks(dir: &Path, state_bytes: u16) -> Result<(), FitError> {
    /// `thread_core` of a core, and `sas` of that.
    const THREAD_CORE: u32 = 5;
    const SIGNAL_STACK: u32 = 7;
    const OTHER_BYTES: u64 = 2048;
    #[derive(Clone, PartialEq, Message)]
    struct Stack {
        #[prost(uint64, required, tag = "2")]
        bytes: u64,
    }
    let mut lacks = None;
    cores::rewrite(dir, |thread, core| {
        let check = |stack: &[u8]| {
            if (1..u64::from(state_bytes) + OTHER_BYTES).contains(&Stack::decode(stack).ok()?.bytes) {
                lacks = Some(FitError::Lacks { thread, what: "an alternate signal stack that needs small signal frames" });
            }
            None
        };
        change(core, THREAD_CORE, |thread| change(thread, SIGNAL_STACK, check))
    })?;
    lacks.map_or(Ok(()), Err)
}

/// The registers for `cpu`; `None` if they fit as they are. The error names what it lacks.
fn fitted(registers: &[u8], cpu: Cpu) -> Result<Option<Vec<u8>>, &'static str> {
    // CRIU reports a malformed image.
    let Ok(now) = FpRegisters::decode(registers) else { return Ok(None) };
    if now.mxcsr & !cpu.mxcsr_mask != 0 {
        return Err("a floating-point mode (MXCSR)");
    }
    if let Some(what) = now.xsave.as_ref().and_then(|xsave| xsave.lacking(cpu)) {
        return Err(what);
    }
    Ok(match (now.xsave, cpu.components) {
        (Some(_), None) => {
            fields(registers).map(|all| all.iter().filter(|field| field.tag != XSAVE).flat_map(|field| field.whole).copied().collect())
        }
        // On a CPU with shadow stacks CRIU expects the field.
        (None, Some(_)) => Some(with_initial_xsave(registers)),
        _ => None,
    })
}

fn with_initial_xsave(registers: &[u8]) -> Vec<u8> {
    let (xsave, mut new) = (Xsave { in_use: X87_AND_SSE, ..Xsave::default() }.encode_to_vec(), registers.to_vec());
    encode_key(XSAVE, WireType::LengthDelimited, &mut new);
    encode_varint(xsave.len() as u64, &mut new);
    [new, xsave].concat()
}

impl Xsave {
    fn lacking(&self, cpu: Cpu) -> Option<&'static str> {
        let lacks = |component: u64| self.in_use & component != 0 && cpu.components.unwrap_or(0) & component == 0;
        let wide = [(OPMASK, &self.opmask), (ZMM_UPPER, &self.zmm_upper), (ZMM_HIGH, &self.zmm_high)];
        if wide.iter().any(|(component, words)| lacks(*component) && words.iter().any(|word| *word != 0)) {
            Some("the registers of AVX-512")
        } else if lacks(AVX) && self.ymm_upper.iter().any(|word| *word != 0) {
            Some("the registers of AVX")
        } else if cpu.components.is_none() && self.shadow_stack.as_ref().is_some_and(|stack| stack.features != 0) {
            Some("a shadow stack")
        } else {
            None
        }
    }
}

#[cfg(test)]
mod tests;
