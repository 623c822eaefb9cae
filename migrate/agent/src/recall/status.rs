//! Gives the results of stat(2) and statfs(2) the values that they have at home, for programs such as `tar` and `find` that compare them over time.
//!
//! A served file has the device number of a FUSE mount, a served pipe looks like a regular file, and a file server's number differs from node to node.
//! The call runs in its thread, which alone has the right credentials and `/proc/self`. Its result is corrected before the thread goes on.

use std::collections::BTreeMap;
use std::mem::offset_of;
use std::path::PathBuf;
use std::sync::OnceLock;

use libc::{stat, statx};
use mosix_eligibility::calls::filter::STATFS_CALLS;
use mosix_files::trees::identity::{FILE_SYSTEM_ATTRIBUTE, PLAIN_BLOCK_BYTES, block_bytes_at_home, devices_of, numbers_at_home};
use mosix_files::{PIPE_BLOCKS, device_at_home, is_served_file, is_served_pipe};
use mosix_sys::{Threads, procfs, sys, visit_blocked};
use rustix::fs::{AtFlags, CWD, StatxFlags};

use super::STOP_LIMIT;
use super::notifier::{Held, Notifier};

static DEVICES: OnceLock<Devices> = OnceLock::new();

/// The device numbers of this node that differ from home's.
#[derive(Debug, Default)]
struct Devices {
    /// That of home's trees, whose files are marked by their block sizes.
    trees: Option<u64>,
    /// Empty for a mount of files that home serves one by one, until the guest first asks about one of them.
    at_home: BTreeMap<u64, OnceLock<u64>>,
}

impl Devices {
    fn list() -> Self {
        let of_root = devices_of(std::process::id().cast_signed());
        let (trees, served) = (of_root.first().map(|(own, _)| *own), served_files().map(|(own, _)| (own, OnceLock::new())));
        Self { trees, at_home: served.chain(of_root.into_iter().map(|(own, homes)| (own, homes.into()))).collect() }
    }
}

/// The device and a path of each file that home serves by itself. Init has a copy of each such descriptor.
fn served_files() -> impl Iterator<Item = (u64, PathBuf)> {
    let links = procfs::fds(1).unwrap_or_default().into_iter().map(|fd| PathBuf::from(format!("/proc/1/fd/{fd}")));
    links.filter(|link| std::fs::read_link(link).is_ok_and(|path| is_served_file(&path)) && !is_served_pipe(link)).filter_map(|link| {
        let found = rustix::fs::statx(CWD, &link, AtFlags::STATX_DONT_SYNC, StatxFlags::empty()).ok()?;
        Some((libc::makedev(found.stx_dev_major, found.stx_dev_minor), link))
    })
}

/// Takes a round trip.
fn ask_home(own: u64) -> u64 {
    served_files().filter(|(device, _)| *device == own).find_map(|(_, link)| device_at_home(&link)).unwrap_or(own)
}

/// The size of a structure, and the offsets of its fields.
struct Layout {
    bytes: usize,
    device: usize,
    inode: usize,
    mode: usize,
    block_size: usize,
    blocks: usize,
}

const STAT: Layout = Layout {
    bytes: size_of::<stat>(),
    device: offset_of!(stat, st_dev),
    inode: offset_of!(stat, st_ino),
    mode: offset_of!(stat, st_mode),
    block_size: offset_of!(stat, st_blksize),
    blocks: offset_of!(stat, st_blocks),
};
const STATX: Layout = Layout {
    bytes: size_of::<statx>(),
    device: offset_of!(statx, stx_dev_major),
    inode: offset_of!(statx, stx_ino),
    mode: offset_of!(statx, stx_mode),
    block_size: offset_of!(statx, stx_blksize),
    blocks: offset_of!(statx, stx_blocks),
};

/// For the tracer's thread: corrects the result of a call that has succeeded. Returns false if that needs a file server, and so [`answer`].
pub(super) fn correct_at_once(call: &Held) -> bool {
    if STATFS_CALLS.contains(&call.number.into()) {
        let mut kind = [0; 8];
        return sys::read_memory(call.tid, call.arguments[1], &mut kind).is_err() || i64::from_ne_bytes(kind) != libc::FUSE_SUPER_MAGIC;
    }
    DEVICES.get().is_some_and(|devices| correct_stat(call, devices, |_| None, |_, _| None).is_some())
}

/// Corrects the result, and lets the thread go on.
pub(super) fn answer(notifier: &Notifier, call: &Held) {
    if STATFS_CALLS.contains(&call.number.into()) {
        correct_statfs(notifier, call);
    } else {
        let of_marked = |device, node| numbers_at_home(node).or(Some((device, node)));
        correct_stat(call, DEVICES.get_or_init(Devices::list), |own| Some(ask_home(own)), of_marked);
    }
    notifier.run(call);
}

/// `None` if one of the functions returns that; see [`corrected`].
fn correct_stat(
    call: &Held,
    devices: &Devices,
    ask_home: impl FnOnce(u64) -> Option<u64>,
    ask: impl FnOnce(u64, u64) -> Option<(u64, u64)>,
) -> Option<()> {
    let (layout, address) = match i64::from(call.number) {
        libc::SYS_statx => (&STATX, call.arguments[4]),
        libc::SYS_newfstatat => (&STAT, call.arguments[2]),
        _ => (&STAT, call.arguments[1]),
    };
    let mut status = vec![0; layout.bytes];
    // After an error nobody can read the structure.
    if sys::read_memory(call.tid, address, &mut status).is_ok() {
        let new = corrected(&status, layout, devices, ask_home, ask)?;
        let _ = (new != status).then(|| sys::write_memory(call.tid, address, &new));
    }
    Some(())
}

/// `ask_home` gets a device of this node, and returns home's. `ask` gets the usual device and the inode of a marked file, and returns its own.
fn corrected(
    status: &[u8],
    layout: &Layout,
    devices: &Devices,
    ask_home: impl FnOnce(u64) -> Option<u64>,
    ask: impl FnOnce(u64, u64) -> Option<(u64, u64)>,
) -> Option<Vec<u8>> {
    let (word, mut new) = (|at: usize| status[at..].first_chunk().map_or(0, |word| u64::from_le_bytes(*word)), status.to_vec());
    let mut put = |at: usize, bytes: &[u8]| new[at..at + bytes.len()].copy_from_slice(bytes);
    if word(layout.blocks) == PIPE_BLOCKS {
        put(layout.blocks, &[0; 8]);
        put(layout.mode, &((word(layout.mode) as u32 & !libc::S_IFMT | libc::S_IFIFO) as u16).to_le_bytes());
    }
    // `struct statx` has the major and the minor number in a field each.
    let (is_split, field) = (layout.bytes == STATX.bytes, word(layout.device));
    let own = if is_split { libc::makedev(field as u32, (field >> 32) as u32) } else { field };
    if let Some(known) = devices.at_home.get(&own) {
        let usual = known.get().copied().or_else(|| ask_home(own).map(|homes| *known.get_or_init(|| homes)))?;
        let mark = (devices.trees == Some(own)).then(|| word(layout.block_size) as u32);
        let numbers = (usual, word(layout.inode));
        let (device, inode) = if mark.is_none_or(|mark| mark == PLAIN_BLOCK_BYTES) { numbers } else { ask(numbers.0, numbers.1)? };
        let field = if is_split { u64::from(libc::major(device)) | u64::from(libc::minor(device)) << 32 } else { device };
        put(layout.device, &field.to_le_bytes());
        put(layout.inode, &inode.to_le_bytes());
        mark.into_iter().for_each(|mark| put(layout.block_size, &block_bytes_at_home(mark).to_le_bytes()));
    }
    Some(new)
}

/// A FUSE server cannot set the type, ID and flags of its file system. So the thread reads an attribute of the same file into the same buffer. On
/// any other FUSE file system that fails without effect.
fn correct_statfs(notifier: &Notifier, call: &Held) {
    let ([file, buffer, ..], name) = (call.arguments, FILE_SYSTEM_ATTRIBUTE.to_bytes_with_nul());
    // fgetxattr(2) refuses a descriptor with `O_PATH`.
    let texts = [name, format!("/proc/thread-self/fd/{}\0", file as i32).as_bytes()].concat();
    let run = || notifier.run(call);
    // After an error the thread has been killed.
    let _ = visit_blocked(call.tid, Threads::One, STOP_LIMIT, run, |stopped| {
        stopped.with_scratch(|stopped, memory| match sys::write_memory(call.tid, memory, &texts) {
            Ok(()) => {
                let path = if i64::from(call.number) == libc::SYS_statfs { file } else { memory + name.len() as u64 };
                stopped.call(libc::SYS_getxattr, &[path, memory, buffer, size_of::<libc::statfs>() as u64])
            }
            Err(error) => Ok(Err(error)),
        })
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Device, inode, mode, block size and blocks after the correction of these.
    fn after(layout: &Layout, fields: [u64; 5], asked: Option<(u64, u64)>) -> Option<[u64; 5]> {
        let places = [(layout.device, 8), (layout.inode, 8), (layout.mode, 2), (layout.block_size, 4), (layout.blocks, 8)];
        let mut status = vec![0; layout.bytes];
        places.iter().zip(fields).for_each(|((at, bytes), value)| status[*at..at + bytes].copy_from_slice(&value.to_le_bytes()[..*bytes]));
        let devices = Devices { trees: Some(40), at_home: BTreeMap::from([(40, libc::makedev(8, 1).into()), (41, OnceLock::new())]) };
        let new = corrected(&status, layout, &devices, |_| Some(50), |_, _| asked)?;
        Some(places.map(|(at, bytes)| new[at..at + bytes].iter().rfold(0, |value, byte| value << 8 | u64::from(*byte))))
    }

    #[test]
    fn only_marked_files_need_a_question() {
        let (file, plain, marked) = (u64::from(libc::S_IFREG) | 0o644, PLAIN_BLOCK_BYTES.into(), 1 << 17);
        assert_eq!(after(&STAT, [40, 7, file, plain, 1], None), Some([0x801, 7, file, 4096, 1]));
        assert_eq!(after(&STATX, [40 << 32, 7, file, plain, 1], None), Some([8 | 1 << 32, 7, file, 4096, 1]));
        assert_eq!(after(&STAT, [40, 7, file, marked, 1], None), None);
        assert_eq!(after(&STAT, [40, 7, file, marked, 1], Some((60, 9))), Some([60, 9, file, 4096, 1]));
        assert_eq!(after(&STAT, [41, 7, file, marked, 1], None), Some([50, 7, file, marked, 1]));
        assert_eq!(after(&STAT, [42, 7, file, 512, PIPE_BLOCKS], None), Some([42, 7, u64::from(libc::S_IFIFO) | 0o644, 512, 0]));
    }
}
