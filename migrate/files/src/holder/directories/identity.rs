//! Tells a guest's supervisor which device and inode numbers a served file has at home.
//!
//! FUSE cannot set `st_dev`, and needs inode numbers that are unique across all of home's file systems. So the supervisor corrects the results of
//! stat(2). Most files need only the device number of home's root directory. The others are marked by an `st_blksize` other than
//! [`PLAIN_BLOCK_BYTES`], and the supervisor asks for their [`numbers_at_home`]. It then replaces the mark by home's block size.

use std::ffi::CStr;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::sync::{Arc, OnceLock};

use rustix::fs::{AtFlags, CWD, StatxFlags, statx};

use super::guest::{Guest, NOBODY};
use crate::lock;
use crate::trees::protocol::{Attributes, Call, Value};

/// The mark of a file that has home's inode number, is on the device of home's root directory, and has the usual block size.
pub const PLAIN_BLOCK_BYTES: u32 = 64 << 10;
/// The mark of any other file is its block size, shifted left by this.
const MARK_SHIFT: u32 = 5;
const USUAL_BLOCK_BYTES: u32 = 4096;
/// Beginning of the attribute for one file. Its `st_ino` follows. The value is two 64-bit words: `st_dev` and `st_ino` at home.
const FILE_ATTRIBUTE: &str = "trusted.mosix.file.";
/// The attribute whose value is 64-bit words: the device of home's root directory, then pairs of a device of this node and the same at home.
const DEVICES_ATTRIBUTE: &str = "trusted.mosix.devices";
/// Maximum number of these pairs.
const MAX_DIRECT_DEVICES: usize = 15;
/// The attribute of every served file whose value is home's `struct statfs`. The kernel checks no permission for a name in `system`.
pub const FILE_SYSTEM_ATTRIBUTE: &CStr = c"system.mosix.statfs";

/// The device of the first tree. A server process has one guest.
static ROOT_DEVICE: OnceLock<u64> = OnceLock::new();

/// The device numbers that a process must replace, each with home's. The first is that of the served file system. Empty if the root directory of the
/// process is not served.
#[must_use]
pub fn devices_of(pid: i32) -> Vec<(u64, u64)> {
    let ask = || -> io::Result<Vec<(u64, u64)>> {
        let root = format!("/proc/{pid}/root");
        let mut value = [0; 8 + 16 * MAX_DIRECT_DEVICES];
        let length = rustix::fs::getxattr(&root, DEVICES_ATTRIBUTE, &mut value)?;
        let found = statx(CWD, &root, AtFlags::STATX_DONT_SYNC, StatxFlags::empty())?;
        let answer = value.as_chunks().0.iter().take(length / 8).map(|word| u64::from_le_bytes(*word));
        let words: Vec<u64> = [libc::makedev(found.stx_dev_major, found.stx_dev_minor)].into_iter().chain(answer).collect();
        Ok(words.as_chunks().0.iter().map(|[own, homes]| (*own, *homes)).collect())
    };
    ask().unwrap_or_default()
}

/// Device and inode at home of the file with the inode number `node` in the caller's served root directory. Home is not asked.
#[must_use]
pub fn numbers_at_home(node: u64) -> Option<(u64, u64)> {
    let mut words = [[0; 8]; 2];
    let length = rustix::fs::getxattr("/", format!("{FILE_ATTRIBUTE}{node}"), words.as_flattened_mut()).ok()?;
    (length == size_of_val(&words)).then(|| words.map(u64::from_le_bytes).into())
}

/// The block size for which a mark stands.
#[must_use]
pub fn block_bytes_at_home(mark: u32) -> u32 {
    if mark == PLAIN_BLOCK_BYTES { USUAL_BLOCK_BYTES } else { mark >> MARK_SHIFT }
}

/// FUSE rounds a mark down to a power of two, and that of 2 KiB is taken.
fn mark(block_bytes: u32, has_plain_numbers: bool) -> u32 {
    match 1 << (block_bytes.clamp(512, 1 << 25).ilog2() + MARK_SHIFT) {
        mark if mark == USUAL_BLOCK_BYTES << MARK_SHIFT && has_plain_numbers => PLAIN_BLOCK_BYTES,
        PLAIN_BLOCK_BYTES => USUAL_BLOCK_BYTES << MARK_SHIFT,
        mark => mark,
    }
}

/// The `st_blksize` of a node.
pub(crate) fn block_bytes(node: u64, attributes: &Attributes) -> u32 {
    let inode = attributes.inode;
    // Mount points and absent names have no inode.
    if inode.number == 0 {
        return PLAIN_BLOCK_BYTES;
    }
    mark(attributes.block_size, inode.device == *ROOT_DEVICE.get_or_init(|| inode.device) && inode.number == node)
}

impl Guest {
    /// Asks home for the devices of directories that the guest uses directly.
    pub(crate) fn ask_devices(self: &Arc<Self>, direct: Vec<String>) {
        for path in direct {
            let Ok(own) = std::fs::metadata(&path).map(|found| found.dev()) else { continue };
            self.call(NOBODY, Call::Root(path.into_bytes()), move |guest, _, result| {
                // An error means that the guest's user cannot reach the directory.
                if let Ok(Value::Attributes(Attributes { inode, .. })) = result
                    && inode.device != own
                {
                    lock(&guest.direct_devices).entry(own).or_insert(inode.device);
                }
            });
        }
    }

    /// The value of an attribute of this module. `None` for other names, and for files that are not known.
    pub(crate) fn identity_attribute(&self, name: &[u8]) -> Option<Vec<u8>> {
        let words = if name == DEVICES_ATTRIBUTE.as_bytes() {
            let direct = lock(&self.direct_devices);
            let pairs = direct.iter().take(MAX_DIRECT_DEVICES).flat_map(|(own, homes)| [*own, *homes]);
            [*ROOT_DEVICE.get()?].into_iter().chain(pairs).collect()
        } else {
            let node = str::from_utf8(name).ok()?.strip_prefix(FILE_ATTRIBUTE)?.parse().ok()?;
            let inode = lock(&self.names).place(node)?.inode;
            vec![inode.device, inode.number]
        };
        Some(words.into_iter().flat_map(u64::to_le_bytes).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mark_gives_the_block_size_and_is_plain_only_for_plain_numbers() {
        for bytes in [512, 1024, 4096, 128 << 10, 16 << 20] {
            assert_eq!([true, false].map(|is_plain| block_bytes_at_home(mark(bytes, is_plain))), [bytes; 2]);
        }
        assert!((0..32).all(|bits| mark(1 << bits, false) != PLAIN_BLOCK_BYTES) && mark(4096, true) == PLAIN_BLOCK_BYTES);
    }
}
