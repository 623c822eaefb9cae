//! `seccomp.img`: the filters on system calls that the processes had.

use std::path::Path;

use super::file::Kind;
use super::messages::Seccomp;
use super::{ImageError, Records};

/// Reads the image, which has at most one record.
///
/// # Errors
/// The image cannot be read.
pub fn read(images_dir: &Path) -> Result<Records<Seccomp>, ImageError> {
    Records::read_optional(images_dir.join("seccomp.img"), Kind::Seccomp)
}

/// Whether a filter asks another process about some calls (`SECCOMP_RET_USER_NOTIF`). That one cannot come along, and the calls would fail.
///
/// # Errors
/// The image cannot be read.
pub fn asks_others(images_dir: &Path) -> Result<bool, ImageError> {
    let mut filters = read(images_dir)?.into_iter().flat_map(|record| record.seccomp_filters);
    Ok(filters.any(|filter| filter.filter.chunks_exact(8).any(returns_to_others)))
}

/// An instruction is a code, two jumps and a constant (`struct sock_filter`).
fn returns_to_others(instruction: &[u8]) -> bool {
    const RETURN_CONSTANT: u8 = 0x06;
    const USER_NOTIFICATION: u16 = 0x7fc0;
    instruction[..2] == [RETURN_CONSTANT, 0] && instruction[6..] == USER_NOTIFICATION.to_le_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::images::file;
    use crate::images::messages::SeccompFilter;

    #[test]
    fn a_supervised_process_is_known_by_its_filter() {
        let dir = tempfile::tempdir().unwrap();
        assert!(!asks_others(dir.path()).unwrap());
        for (action, wanted) in [(0x7fff_0000u32, false), (0x7fc0_0000, true), (0x0005_0001, false)] {
            let mut program = vec![0x20, 0, 0, 0, 0, 0, 0xc0, 0x7f, 6, 0, 0, 0];
            program.extend_from_slice(&action.to_le_bytes());
            let seccomp_filters = vec![SeccompFilter { filter: program, ..SeccompFilter::default() }];
            file::write(&dir.path().join("seccomp.img"), Kind::Seccomp, &[Seccomp { seccomp_filters }]).unwrap();
            assert_eq!(asks_others(dir.path()).unwrap(), wanted);
        }
    }
}
