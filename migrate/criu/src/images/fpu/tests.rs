//! `clean.img` and `wide.img` are CRIU's core images of one program on a CPU with AVX-512: before it has used vector registers, and with values
//! in `ymm1` and `zmm17`.

use std::fs;

use super::*;
use crate::images::file::{Image, Kind};

const CLEAN: &[u8] = include_bytes!("clean.img");
const WIDE: &[u8] = include_bytes!("wide.img");

const WITHOUT_XSAVE: Cpu = Cpu { components: None, mxcsr_mask: 0xffff };
const WITH_AVX: Cpu = Cpu { components: Some(X87_AND_SSE | AVX), ..WITHOUT_XSAVE };
const WITH_AVX_512: Cpu = Cpu { components: Some(X87_AND_SSE | AVX | OPMASK | ZMM_UPPER | ZMM_HIGH), ..WITHOUT_XSAVE };

/// The image after it was fitted to each of the CPUs in turn.
fn after(image: &[u8], cpus: &[Cpu]) -> Result<Vec<u8>, FitError> {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("core-7.img");
    fs::write(&path, image).unwrap();
    cpus.iter().try_for_each(|cpu| fit(dir.path(), *cpu))?;
    Ok(fs::read(&path).unwrap())
}

/// The floating-point registers of an image, and all of it without them.
fn split(image: &[u8]) -> (Vec<u8>, Vec<u8>) {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, image).unwrap();
    let mut image = Image::open(file.path(), Kind::Core).unwrap();
    let mut found = Vec::new();
    let take = |registers: &[u8]| {
        found = registers.to_vec();
        Some(Vec::new())
    };
    let rest = change(image.raw_record().unwrap().unwrap(), THREAD_INFO, |thread| change(thread, FP_REGISTERS, take)).unwrap();
    (found, rest)
}

fn xsave(registers: &[u8]) -> Option<Xsave> {
    FpRegisters::decode(registers).unwrap().xsave
}

#[test]
fn unused_state_is_dropped_for_a_cpu_without_xsave() {
    let (before, old) = (split(CLEAN), split(&after(CLEAN, &[WITHOUT_XSAVE]).unwrap()));
    assert!(xsave(&before.0).is_some() && xsave(&old.0).is_none());
    // The x87 and SSE registers come first: 32 and 64 words.
    assert!(before.0.starts_with(&old.0) && old.0.len() > 2 * 96);
    assert_eq!(old.1, before.1);
}

#[test]
fn the_way_back_to_a_newer_cpu_has_the_initial_state() {
    let (old, new) = (after(CLEAN, &[WITHOUT_XSAVE]).unwrap(), after(CLEAN, &[WITHOUT_XSAVE, WITH_AVX]).unwrap());
    assert_eq!(xsave(&split(&new).0), Some(Xsave { in_use: X87_AND_SSE, ..Xsave::default() }));
    assert_eq!(after(&new, &[WITHOUT_XSAVE]).unwrap(), old);
}

#[test]
fn images_that_fit_stay_as_they_are() {
    assert_eq!(after(CLEAN, &[WITH_AVX, WITH_AVX_512]).unwrap(), CLEAN);
    assert_eq!(after(WIDE, &[WITH_AVX_512]).unwrap(), WIDE);
}

#[test]
fn registers_in_use_are_never_dropped() {
    for cpu in [WITHOUT_XSAVE, WITH_AVX] {
        let why = after(WIDE, &[cpu]).unwrap_err().to_string();
        assert!(why.contains("thread 7 uses the registers of AVX-512"), "{why}");
    }
    let narrow = Xsave { zmm_high: Vec::new(), ..xsave(&split(WIDE).0).unwrap() };
    assert_eq!((narrow.lacking(WITH_AVX), narrow.lacking(WITHOUT_XSAVE)), (None, Some("the registers of AVX")));
}

#[test]
fn a_mode_that_the_cpu_lacks_is_refused() {
    // Bit 17 allows misaligned operands on CPUs of AMD.
    let registers = FpRegisters { mxcsr: 0x2_1f80, xsave: None }.encode_to_vec();
    assert!(fitted(&registers, WITHOUT_XSAVE).is_err());
    assert_eq!(fitted(&registers, Cpu { mxcsr_mask: 0x2_ffff, ..WITHOUT_XSAVE }), Ok(None));
}

#[test]
fn this_cpu_is_known() {
    let own = Cpu::own();
    assert_eq!(own.mxcsr_mask & 0xffbf, 0xffbf);
    assert!(!is_x86_feature_detected!("avx") || own.components.unwrap() & AVX != 0);
}
