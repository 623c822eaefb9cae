//! Carries an lseek(2) on a shared description to home, where others move the position, too.
//!
//! The kernel answers `SEEK_SET`, `SEEK_CUR` and `SEEK_END` without asking FUSE. So the guest's supervisor holds these calls, and makes each as a
//! `SEEK_DATA` with a negative offset that encodes it. The kernel stores the answer as its position, and excludes reads and writes meanwhile.

use std::os::fd::BorrowedFd;

use rustix::fs::SeekFrom;
use rustix::io::Errno;

/// The top bits of an encoded call: `0b1000`, and two for `whence`. The small negative offsets of faulty programs begin with `0b1111`.
const TAG_BITS: u32 = 6;
const TAG: i64 = -0b10_0000;

/// Makes the call at home, and returns the position or `errno`. `None`: the description is not shared, and the call must run here.
#[must_use]
pub fn seek_at_home(file: BorrowedFd<'_>, offset: i64, whence: i32) -> Option<Result<u64, i32>> {
    match rustix::fs::seek(file, SeekFrom::Data(encode(offset, whence)?.cast_unsigned())) {
        Err(Errno::NXIO) => None,
        result => Some(result.map_err(Errno::raw_os_error)),
    }
}

/// Gives a shared description the position that it has at home. Changes no other file.
pub fn update_position(file: BorrowedFd<'_>) {
    let _ = seek_at_home(file, 0, libc::SEEK_CUR);
}

fn encode(offset: i64, whence: i32) -> Option<i64> {
    let code = (TAG | i64::from(whence)) << (64 - TAG_BITS) | ((offset << TAG_BITS).cast_unsigned() >> TAG_BITS).cast_signed();
    (decode(code) == Some((offset, whence))).then_some(code)
}

/// Offset and `whence`; `None` for an ordinary offset.
pub(super) fn decode(code: i64) -> Option<(i64, i32)> {
    let whence = ((code >> (64 - TAG_BITS)) - TAG) as i32;
    (libc::SEEK_SET..=libc::SEEK_END).contains(&whence).then_some((code << TAG_BITS >> TAG_BITS, whence))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_call_is_encoded_exactly_or_not_at_all() {
        for call in [(0, libc::SEEK_SET), (-1, libc::SEEK_CUR), (1 << 56, libc::SEEK_SET), (-(1 << 57), libc::SEEK_END)] {
            assert_eq!(encode(call.0, call.1).and_then(decode), Some(call));
        }
        assert_eq!([encode(1 << 57, libc::SEEK_SET), encode(0, libc::SEEK_DATA), encode(0, -1), encode(0, 64)], [None; 4]);
        assert_eq!([0, -1, 4096, i64::MAX].map(decode), [None; 4]);
    }
}
