//! Files that the other side provides (`--external file[MNT:INODE]`), made so that CRIU opens them anew.
//!
//! For each description of such a file CRIU opens the provided one again, with the flags of the description, puts it at its position, and compares size and
//! mode. A file that stays at home may have grown meanwhile; the end of a pipe has no position; and what was opened with O_NOFOLLOW cannot be
//! opened through `/proc/self/fd` again. So these are taken out of `files.img`, in which nothing else changes. What is in a named pipe stays where that is: its
//! record is given a number under which CRIU finds no contents.

use std::collections::BTreeSet;
use std::path::Path;

use prost::Message;
use prost::encoding::{WireType, decode_key, decode_varint, encode_key, encode_varint};

use super::ImageError;
use super::file::{Builder, Image, Kind};

/// Fields of `file_entry` and `reg_file_entry`.
pub(super) const REG: u32 = 3;
const FLAGS: u32 = 2;
const POS: u32 = 3;
const NAME: u32 = 6;
pub(super) const SIZE: u32 = 8;
pub(super) const MODE: u32 = 10;
/// CRIU leaves the position alone.
const NO_POSITION: u64 = u64::MAX;
/// No pipe's number: a kernel would have to make as many inodes.
const NO_PIPE: u32 = u32::MAX;

/// A record of `files.img` if it is a named pipe's. That of its file comes before it.
#[derive(Clone, PartialEq, prost::Message)]
struct FifoRecord {
    #[prost(uint32, required, tag = "2")]
    id: u32,
    #[prost(message, optional, tag = "17")]
    fifo: Option<Fifo>,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
struct Fifo {
    #[prost(uint32, required, tag = "1")]
    id: u32,
    #[prost(uint32, required, tag = "2")]
    pipe: u32,
    #[prost(uint32, optional, tag = "3")]
    file: Option<u32>,
}

/// Prepares the external files in the images of `dir`; `streams` are the names of those that are ends of pipes.
///
/// # Errors
/// `files.img` cannot be read or written, or is malformed.
pub fn prepare(dir: &Path, streams: &[String]) -> Result<(), ImageError> {
    let path = dir.join("files.img");
    let mut image = Image::open(&path, Kind::Files)?;
    let mut builder = Builder::new(Kind::Files);
    let mut provided = BTreeSet::new();
    while let Some(record) = image.raw_record()? {
        match edited(record, streams).and_then(|record| without_contents(record, &mut provided)) {
            Some(record) => builder.add_raw(&record),
            None => return Err(image.malformed("a file entry is malformed".into())),
        }
    }
    builder.write(&path)
}

/// Of a named pipe whose file is one of those that are `provided`, which are collected on the way.
fn without_contents(mut record: Vec<u8>, provided: &mut BTreeSet<u32>) -> Option<Vec<u8>> {
    let known = FifoRecord::decode(record.as_slice()).ok()?;
    if fields(&record)?.iter().any(|field| field.tag == REG && is_provided(field.payload)) {
        provided.insert(known.id);
    }
    if let Some(fifo) = known.fifo.filter(|fifo| fifo.file.is_some_and(|file| provided.contains(&file))) {
        // Of two values of a field the last one counts.
        let change = FifoRecord { id: known.id, fifo: Some(Fifo { pipe: NO_PIPE, ..fifo }) };
        record.extend(change.encode_to_vec());
    }
    Some(record)
}

fn is_provided(file: &[u8]) -> bool {
    fields(file).is_some_and(|fields| fields.iter().any(|field| field.tag == NAME && field.payload.starts_with(b"file[")))
}

/// A field of a message.
pub(super) struct Field<'a> {
    pub(super) tag: u32,
    pub(super) kind: WireType,
    /// With its key.
    pub(super) whole: &'a [u8],
    /// Of one with a length: what it holds.
    pub(super) payload: &'a [u8],
}

/// The first field; the rest of the message stays.
fn next<'a>(message: &mut &'a [u8]) -> Option<Field<'a>> {
    let before = *message;
    let (tag, kind) = decode_key(message).ok()?;
    let length = match kind {
        WireType::Varint => {
            decode_varint(message).ok()?;
            0
        }
        WireType::SixtyFourBit => 8,
        WireType::ThirtyTwoBit => 4,
        WireType::LengthDelimited => usize::try_from(decode_varint(message).ok()?).ok()?,
        WireType::StartGroup | WireType::EndGroup => return None,
    };
    let payload = message.get(..length)?;
    *message = message.get(length..)?;
    Some(Field { tag, kind, whole: before.get(..before.len() - message.len())?, payload })
}

pub(super) fn fields(mut message: &[u8]) -> Option<Vec<Field<'_>>> {
    let mut fields = Vec::new();
    while !message.is_empty() {
        fields.push(next(&mut message)?);
    }
    Some(fields)
}

fn edited(record: &[u8], streams: &[String]) -> Option<Vec<u8>> {
    let mut new = Vec::with_capacity(record.len());
    for field in fields(record)? {
        match edited_file(field.payload, streams).filter(|_| field.tag == REG && field.kind == WireType::LengthDelimited) {
            Some(file) => {
                encode_key(REG, WireType::LengthDelimited, &mut new);
                encode_varint(file.len() as u64, &mut new);
                new.extend_from_slice(&file);
            }
            None => new.extend_from_slice(field.whole),
        }
    }
    Some(new)
}

/// `None` if it is no external file.
fn edited_file(file: &[u8], streams: &[String]) -> Option<Vec<u8>> {
    let fields = fields(file)?;
    let name = std::str::from_utf8(fields.iter().find(|field| field.tag == NAME)?.payload).ok().filter(|name| name.starts_with("file["))?;
    let is_stream = streams.iter().any(|stream| stream == name);
    let mut new = Vec::with_capacity(file.len());
    for field in &fields {
        let value = || {
            let mut whole = field.whole;
            decode_key(&mut whole).ok()?;
            decode_varint(&mut whole).ok()
        };
        let value = match field.tag {
            SIZE | MODE => continue,
            FLAGS => Some(value()? & !(nix::libc::O_NOFOLLOW as u64)),
            POS if is_stream => Some(NO_POSITION),
            _ => None,
        };
        match value {
            Some(value) => {
                encode_key(field.tag, WireType::Varint, &mut new);
                encode_varint(value, &mut new);
            }
            None => new.extend_from_slice(field.whole),
        }
    }
    Some(new)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::images::messages::{File, RegFile};

    fn file(name: &str) -> File {
        let reg = RegFile { id: 7, flags: 0o400001, pos: 9, name: name.into(), size: Some(5), mode: Some(0o100644) };
        File { kind: 1, id: 7, reg: Some(reg), pipe: None }
    }

    #[test]
    fn only_external_files_are_changed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("files.img");
        let mut builder = Builder::new(Kind::Files);
        ["tmp/x", "file[1d:2a]", "file[1d:2b]"].iter().for_each(|name| builder.add(&file(name)));
        builder.write(&path).unwrap();
        prepare(dir.path(), &["file[1d:2b]".into()]).unwrap();
        let mut image = Image::open(&path, Kind::Files).unwrap();
        let mut next = || image.record::<File>().unwrap().unwrap().reg.unwrap();
        assert_eq!(Some(next()), file("tmp/x").reg);
        let changed = next();
        assert_eq!((changed.size, changed.mode, changed.flags, changed.pos, changed.id), (None, None, 1, 9, 7));
        assert_eq!(next().pos, NO_POSITION);
    }

    #[test]
    fn what_is_in_a_named_pipe_stays_there() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("files.img");
        let mut builder = Builder::new(Kind::Files);
        for (name, id) in [("file[1d:2a]", 7), ("tmp/gone", 8)] {
            let reg = RegFile { id, flags: 0, pos: 0, name: name.into(), size: None, mode: None };
            builder.add(&File { kind: 1, id, reg: Some(reg), pipe: None });
            let fifo = FifoRecord { id: id + 10, fifo: Some(Fifo { id: id + 10, pipe: id + 20, file: Some(id) }) };
            builder.add_raw(&[vec![0x08, 0x03], fifo.encode_to_vec()].concat());
        }
        builder.write(&path).unwrap();
        prepare(dir.path(), &["file[1d:2a]".into()]).unwrap();
        let mut image = Image::open(&path, Kind::Files).unwrap();
        let found: Vec<_> = std::iter::from_fn(|| image.record::<FifoRecord>().unwrap()).filter_map(|record| record.fifo).collect();
        assert_eq!(found, [Fifo { id: 17, pipe: NO_PIPE, file: Some(7) }, Fifo { id: 18, pipe: 28, file: Some(8) }]);
    }

    #[test]
    fn what_is_no_message_is_an_error() {
        assert!(edited(&[0x1a, 0xff, 0x01], &[]).is_none());
        assert!(edited(&[0x0b], &[]).is_none());
    }
}
