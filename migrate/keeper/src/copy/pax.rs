//! Encodes the headers of a pax archive, with GNU tar's keywords for holes, xattrs and ACLs.
//!
//! Only a user's tar reads them. Running tar to write them would leave no way to compute a
//! checksum of exactly the bytes that it has archived.

use std::ffi::OsStr;
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;

use mosix_api::stored::manifest::Attributes;

use crate::copy::attributes::ACL_PREFIX;

pub(crate) const BLOCK: usize = 512;
/// tar reads in records of this size. One that is all zeros ends the archive.
pub(crate) const RECORD: usize = 20 * BLOCK;

pub(crate) enum Member<'a> {
    File { size: u64, extents: &'a [Range<u64>] },
    HardLink(&'a OsStr),
    Symlink(&'a OsStr),
    Directory,
    Fifo,
}

/// Everything that precedes the member's data.
pub(crate) fn header(name: &OsStr, member: &Member<'_>, uid: u32, attributes: &Attributes) -> Vec<u8> {
    let relative = |name: &OsStr| [b"./", name.as_bytes()].concat();
    let mut records = Records::default();
    let mut sparse_map = Vec::new();
    let mut stored = 0;
    records.add("path", relative(name));
    records.add("uid", uid.to_string());
    records.add_attributes(attributes);
    let type_flag = match *member {
        Member::File { size, extents } => {
            stored = extents.iter().map(|extent| extent.end - extent.start).sum();
            if stored < size {
                records.add("GNU.sparse.major", "1");
                records.add("GNU.sparse.minor", "0");
                records.add("GNU.sparse.name", relative(name));
                records.add("GNU.sparse.realsize", size.to_string());
                let lines: Vec<_> = extents.iter().map(|extent| format!("{}\n{}\n", extent.start, extent.end - extent.start)).collect();
                sparse_map = padded(format!("{}\n{}{size}\n0\n", extents.len() + 1, lines.concat()).into_bytes());
                stored += sparse_map.len() as u64;
            }
            b'0'
        }
        Member::HardLink(first) => {
            records.add("linkpath", relative(first));
            b'1'
        }
        Member::Symlink(target) => {
            records.add("linkpath", target.as_bytes());
            b'2'
        }
        Member::Directory => b'5',
        Member::Fifo => b'6',
    };
    [ustar(b'x', 0o600, records.0.len() as u64), padded(records.0), ustar(type_flag, attributes.mode, stored), sparse_map].concat()
}

#[derive(Default)]
struct Records(Vec<u8>);

impl Records {
    fn add(&mut self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) {
        let text = [b" ", key.as_ref(), b"=", value.as_ref(), b"\n"].concat();
        // The length includes its own digits.
        let digits = |number: usize| number.to_string().len();
        let length = text.len() + digits(text.len() + digits(text.len()));
        self.0.extend(length.to_string().bytes().chain(text));
    }

    fn add_attributes(&mut self, attributes: &Attributes) {
        let nanoseconds = i128::from(attributes.mtime.0) * 1_000_000_000 + i128::from(attributes.mtime.1);
        let sign = if nanoseconds < 0 { "-" } else { "" };
        self.add("mtime", format!("{sign}{}.{:09}", nanoseconds.abs() / 1_000_000_000, nanoseconds.abs() % 1_000_000_000));
        self.add("gid", attributes.gid.unwrap_or(0).to_string());
        for (key, value) in &attributes.xattrs {
            match key.as_bytes().strip_prefix(ACL_PREFIX) {
                Some(kind) => self.add([b"SCHILY.acl.", kind].concat(), acl_text(value)),
                None => self.add(format!("SCHILY.xattr.{}", key.to_string_lossy().replace('%', "%25").replace('=', "%3D")), value),
            }
        }
    }
}

/// Converts the kernel's form, a version and then entries of tag, permissions and ID, to the long text form of acl(5).
fn acl_text(xattr: &[u8]) -> String {
    let line = |&[tag, _, permissions, _, id @ ..]: &[u8; 8]| {
        let subject = match tag {
            0x01 => "user:".to_owned(),
            0x02 => format!("user:{}", u32::from_le_bytes(id)),
            0x04 => "group:".to_owned(),
            0x08 => format!("group:{}", u32::from_le_bytes(id)),
            0x10 => "mask:".to_owned(),
            _ => "other:".to_owned(),
        };
        format!("{subject}:{}\n", ["---", "--x", "-w-", "-wx", "r--", "r-x", "rw-", "rwx"][usize::from(permissions & 7)])
    };
    xattr.get(4..).unwrap_or_default().as_chunks().0.iter().map(line).collect()
}

/// The records override its name, owner and time.
fn ustar(type_flag: u8, mode: u32, size: u64) -> Vec<u8> {
    let mut block = vec![0; BLOCK];
    block[..6].copy_from_slice(b"member");
    // Mode, UID, GID, size, mtime, and blanks for the checksum.
    block[100..156].copy_from_slice(format!("{mode:07o}\0{0:07}\0{0:07}\0{1:011o}\0{0:011}\0        ", 0, size % (1 << 33)).as_bytes());
    if size >= 1 << 33 {
        // Base 256, for sizes beyond eleven octal digits.
        block[124..128].copy_from_slice(&[0x80, 0, 0, 0]);
        block[128..136].copy_from_slice(&size.to_be_bytes());
    }
    block[156] = type_flag;
    block[257..265].copy_from_slice(b"ustar\x0000");
    let checksum: u32 = block.iter().copied().map(u32::from).sum();
    block[148..155].copy_from_slice(format!("{checksum:06o}\0").as_bytes());
    block
}

fn padded(mut bytes: Vec<u8>) -> Vec<u8> {
    bytes.resize(bytes.len().next_multiple_of(BLOCK), 0);
    bytes
}
