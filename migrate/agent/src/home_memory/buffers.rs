//! Finds the held system calls in which the kernel would read or write a shared value. Only home's kernel can, so they are recalls.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::{fs, io};

use mosix_eligibility::calls::filter::{MESSAGE_CALLS, VECTOR_CALLS, pointer_arguments};
use mosix_protocol::shared_memory::STAND_INS;
use mosix_sys::sys::read_memory;

/// `IOV_MAX`; the kernel refuses more.
const MAX_VECTORS: u64 = 1024;

/// The file by which init tells the supervisor the addresses.
fn path() -> PathBuf {
    Path::new(STAND_INS).join("values")
}

pub(super) fn publish(values: &[Range<u64>]) -> io::Result<()> {
    fs::write(path(), postcard::to_stdvec(values).map_err(io::Error::other)?)
}

/// Whether a call of a running guest is given the address of a shared value.
pub(crate) fn touches_values(tid: i32, number: i64, arguments: &[u64; 6]) -> bool {
    static VALUES: OnceLock<Vec<Range<u64>>> = OnceLock::new();
    let values = VALUES.get_or_init(|| fs::read(path()).ok().and_then(|bytes| postcard::from_bytes(&bytes).ok()).unwrap_or_default());
    !values.is_empty() && addresses(tid, number, arguments).iter().any(|address| values.iter().any(|range| range.contains(address)))
}

fn addresses(tid: i32, number: i64, arguments: &[u64; 6]) -> Vec<u64> {
    let (vectors, count) = if VECTOR_CALLS.contains(&number) {
        (arguments[1], arguments[2])
    } else if MESSAGE_CALLS.contains(&number) {
        // `msg_iov` and `msg_iovlen`.
        let [_, _, vectors, count] = words(tid, arguments[1], 4)[..] else { return Vec::new() };
        (vectors, count)
    } else {
        return pointer_arguments(number).iter().map(|index| arguments[*index]).collect();
    };
    words(tid, vectors, 2 * count.min(MAX_VECTORS) as usize).into_iter().step_by(2).collect()
}

fn words(tid: i32, address: u64, count: usize) -> Vec<u64> {
    let mut words = vec![[0; 8]; count];
    let length = read_memory(tid, address, words.as_flattened_mut()).unwrap_or(0);
    words.into_iter().take(length / 8).map(u64::from_ne_bytes).collect()
}
