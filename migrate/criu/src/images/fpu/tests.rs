//! `clean.img` and `wide.img` are CRIU's core images of one program on a CPU with AVX-512: before it has used vector registers, and with values
//! in `ymm1` and `zmm17`.

use std::fs;

use super::*;
use crate::images::file::{Image, Kind};
use crate::images::messages::Core;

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
    let mut cores = Cores::read(dir.path()).unwrap();
    cpus.iter().try_for_each(|cpu| fit(&mut cores, *cpu))?;
    cores.save().unwrap();
    Ok(fs::read(&path).unwrap())
}

/// The XSAVE state of an image, and all of it without that.
fn split(image: &[u8]) -> (Option<UserX86Xsave>, Core) {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, image).unwrap();
    let mut core: Core = Image::open(file.path(), Kind::Core).unwrap().only().unwrap();
    (core.thread_info.as_mut().unwrap().fpregs.xsave.take(), core)
}

#[test]
fn unused_state_is_dropped_for_a_cpu_without_xsave() {
    let (before, old) = (split(CLEAN), split(&after(CLEAN, &[WITHOUT_XSAVE]).unwrap()));
    assert!(before.0.is_some() && old.0.is_none());
    assert_eq!(old.1, before.1);
}

#[test]
fn the_way_back_to_a_newer_cpu_has_the_initial_state() {
    let (old, new) = (after(CLEAN, &[WITHOUT_XSAVE]).unwrap(), after(CLEAN, &[WITHOUT_XSAVE, WITH_AVX]).unwrap());
    assert_eq!(split(&new).0, Some(UserX86Xsave { xstate_bv: X87_AND_SSE, ..UserX86Xsave::default() }));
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
    let narrow = UserX86Xsave { hi16_zmm: Vec::new(), ..split(WIDE).0.unwrap() };
    assert_eq!((lacking(&narrow, WITH_AVX), lacking(&narrow, WITHOUT_XSAVE)), (None, Some("the registers of AVX")));
}

#[test]
fn a_mode_that_the_cpu_lacks_is_refused() {
    // Bit 17 allows misaligned operands on CPUs of AMD.
    let mut registers = UserX86Fpregs { mxcsr: 0x2_1f80, ..UserX86Fpregs::default() };
    assert!(fit_registers(&mut registers, WITHOUT_XSAVE).is_err());
    assert_eq!(fit_registers(&mut registers, Cpu { mxcsr_mask: 0x2_ffff, ..WITHOUT_XSAVE }), Ok(()));
}

#[test]
fn this_cpu_is_known() {
    let own = Cpu::own();
    assert_eq!(own.mxcsr_mask & 0xffbf, 0xffbf);
    assert!(!is_x86_feature_detected!("avx") || own.components.unwrap() & AVX != 0);
}
