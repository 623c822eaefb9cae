//! Looks up where this kernel keeps the fields that the BPF programs read.

use crate::ProbeError;
use mosix_ebpf::{ABSENT, Field, Offsets, What};
pub(super) use mosix_sys::btf::VMLINUX;
use mosix_sys::btf::{Btf, BtfError};
use std::fs;

/// Looks up all fields. The type information is read and given back in here.
pub(super) fn find_offsets() -> Result<Offsets, ProbeError> {
    let data = fs::read(VMLINUX).map_err(|error| ProbeError::read(VMLINUX, error))?;
    let mut wanted = Vec::new();
    Offsets::resolve(|field| {
        wanted.push(field.structure);
        Ok::<_, BtfError>(0)
    })?;
    wanted.sort_unstable();
    wanted.dedup();
    let btf = Btf::parse(&data, &wanted)?;
    Ok(Offsets::resolve(|field| find(&btf, field))?)
}

/// An optional field that this kernel lacks is [`ABSENT`].
fn find(btf: &Btf<'_>, field: &Field) -> Result<u32, BtfError> {
    let found = match field.what {
        What::Offset => btf.offset(field.structure, field.path),
        What::Stride => btf.stride(field.structure, field.path),
    };
    match found {
        Err(error) if !field.required && !matches!(error, BtfError::Malformed { .. }) => Ok(ABSENT),
        found => found,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_offset_is_found_in_this_kernel() {
        if !std::path::Path::new(VMLINUX).exists() {
            return println!("skipped: this kernel has no {VMLINUX}");
        }
        let offsets = find_offsets().unwrap();
        assert_eq!(offsets.upid_nr, 0);
        assert!(offsets.task_comm > 0 && offsets.task_comm < 1 << 16);
        assert!(offsets.mm_counters_stride >= 8 && offsets.pid_numbers_stride == 16);
        let absent = offsets.to_words().into_iter().filter(|word| *word == ABSENT).count();
        // What is optional is there on every kernel of today, but for the wait counter.
        assert!(absent <= 1, "{offsets:?}");
    }
}
