//! Files whose names have changed on another node. They are dumped as external, so that CRIU does not look for them, and then get their new names in `files.img`.

use std::collections::BTreeMap;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint};

use super::ImageError;
use super::external::{REG, fields};
use super::file::{Builder, Image, Kind};
use super::messages::RegFile;

/// Fields of `reg_file_entry`.
const FLAGS: u32 = 2;
const NAME: u32 = 6;
const IS_EXTERNAL: u32 = 9;

/// Turns the external files with these keys (`file[MNT:INODE]`) into ordinary ones with these paths.
///
/// # Errors
/// `files.img` cannot be read or written, or is malformed.
pub fn give_names(dir: &Path, paths: &BTreeMap<String, PathBuf>) -> Result<(), ImageError> {
    if paths.is_empty() {
        return Ok(());
    }
    let path = dir.join("files.img");
    let (mut image, mut builder) = (Image::open(&path, Kind::Files)?, Builder::new(Kind::Files));
    while let Some(record) = image.raw_record()? {
        match edited(record, paths) {
            Some(record) => builder.add_raw(&record),
            None => return Err(image.malformed("a file entry is malformed".into())),
        }
    }
    builder.write(&path)
}

fn edited(record: &[u8], paths: &BTreeMap<String, PathBuf>) -> Option<Vec<u8>> {
    let mut new = Vec::with_capacity(record.len());
    for field in fields(record)? {
        match (field.tag == REG).then(|| named(field.payload, paths)).flatten() {
            Some(file) => append(REG, &file, &mut new),
            None => new.extend_from_slice(field.whole),
        }
    }
    Some(new)
}

/// `None` if it is another file.
pub(super) fn named(file: &[u8], paths: &BTreeMap<String, PathBuf>) -> Option<Vec<u8>> {
    let fields = fields(file)?;
    let path = paths.get(std::str::from_utf8(fields.iter().find(|field| field.tag == NAME)?.payload).ok()?)?;
    let mut new: Vec<u8> =
        fields.iter().filter(|field| ![NAME, IS_EXTERNAL].contains(&field.tag)).flat_map(|field| field.whole).copied().collect();
    append(NAME, path.as_os_str().as_bytes(), &mut new);
    // The path may be a link of `/proc`. Of two values of a field the last one counts.
    if path.starts_with("/proc") {
        encode_key(FLAGS, WireType::Varint, &mut new);
        encode_varint((RegFile::decode(file).ok()?.flags & !libc::O_NOFOLLOW.cast_unsigned()).into(), &mut new);
    }
    Some(new)
}

fn append(tag: u32, payload: &[u8], message: &mut Vec<u8>) {
    encode_key(tag, WireType::LengthDelimited, message);
    encode_varint(payload.len() as u64, message);
    message.extend_from_slice(payload);
}
