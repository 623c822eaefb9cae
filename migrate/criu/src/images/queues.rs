//! Data in transit between processes that were dumped separately, while all of them were stopped.

use std::fs;
use std::path::{Path, PathBuf};

use prost::Message;

use super::ImageError;

/// CRIU's two magic numbers.
const HEAD_BYTES: usize = 8;

/// The sequence numbers and windows of a `tcp_stream_entry`. A queue's number is that of the byte after its end.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
struct TcpState {
    #[prost(uint32, required, tag = "1")]
    inq_len: u32,
    #[prost(uint32, required, tag = "2")]
    inq_seq: u32,
    #[prost(uint32, required, tag = "3")]
    outq_len: u32,
    #[prost(uint32, required, tag = "4")]
    outq_seq: u32,
    #[prost(uint32, required, tag = "12")]
    unsq_len: u32,
    #[prost(uint32, required, tag = "13")]
    snd_wl1: u32,
    #[prost(uint32, required, tag = "14")]
    snd_wnd: u32,
    #[prost(uint32, required, tag = "16")]
    rcv_wnd: u32,
    #[prost(uint32, required, tag = "17")]
    rcv_wup: u32,
}

/// The image of one end of an established TCP connection.
#[derive(Debug, Default)]
pub struct TcpEnd {
    path: PathBuf,
    head: Vec<u8>,
    /// The whole entry, with the fields that `state` lacks.
    record: Vec<u8>,
    state: TcpState,
    received: Vec<u8>,
    sent: Vec<u8>,
}

impl TcpEnd {
    /// Reads the image of the socket with this inode.
    ///
    /// # Errors
    /// The image cannot be read, or is malformed.
    pub fn read(dir: &Path, inode: u64) -> Result<Self, ImageError> {
        let path = dir.join(format!("tcp-stream-{inode:x}.img"));
        let image = read(&path)?;
        let parse = || {
            let (head, rest) = image.split_at_checked(HEAD_BYTES)?;
            let (record, queues) = split_record(rest)?;
            let state = TcpState::decode(record).ok()?;
            let (received, sent) = queues.split_at_checked(state.inq_len as usize)?;
            Some(Self { path: path.clone(), head: head.into(), record: record.into(), state, received: received.into(), sent: sent.into() })
        };
        parse().ok_or_else(|| malformed(&path, "not a TCP connection"))
    }

    /// Moves each end's send queue into the other's receive queue, and rewrites both images. The end that is restored first then sends no
    /// packet, which the kernel would answer with a reset.
    ///
    /// # Errors
    /// An image cannot be written, or the kernel has passed data between the two dumps, so that neither image has it.
    pub fn join(mut self, mut peer: Self) -> Result<(), ImageError> {
        let delivered = self.deliver(&mut peer).and_then(|()| peer.deliver(&mut self));
        delivered.ok_or_else(|| malformed(&self.path, "data was in transit during the dump"))?;
        self.write().and_then(|()| peer.write())
    }

    fn deliver(&mut self, peer: &mut Self) -> Option<()> {
        let end = self.state.outq_seq;
        let missing = end.wrapping_sub(peer.state.inq_seq);
        let sent = std::mem::take(&mut self.sent);
        peer.received.extend(&sent[sent.len().checked_sub(missing as usize)?..]);
        let rcv_wnd = peer.state.rcv_wnd.saturating_sub(end.wrapping_sub(peer.state.rcv_wup));
        peer.state = TcpState { inq_len: peer.state.inq_len + missing, inq_seq: end, rcv_wup: end, snd_wl1: end, rcv_wnd, ..peer.state };
        self.state = TcpState { outq_len: 0, unsq_len: 0, snd_wnd: rcv_wnd, ..self.state };
        Some(())
    }

    fn write(&self) -> Result<(), ImageError> {
        // The last value of a repeated field counts.
        let record = [&self.record[..], &self.state.encode_to_vec()].concat();
        write(&self.path, &[&self.head[..], &(record.len() as u32).to_le_bytes(), &record, &self.received, &self.sent].concat())
    }
}

/// The start of a `pipe_data_entry`, which the contents follow.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
struct PipeData {
    #[prost(uint32, required, tag = "1")]
    inode: u32,
    #[prost(uint32, required, tag = "2")]
    bytes: u32,
}

/// Removes the contents of the FIFO with this inode from the images in `dir`, because another dump has them, too.
///
/// # Errors
/// The image cannot be read or written, or is malformed.
pub fn empty_fifo(dir: &Path, inode: u64) -> Result<(), ImageError> {
    let path = dir.join("fifo-data.img");
    let edited = without_fifo(&read(&path)?, inode as u32).ok_or_else(|| malformed(&path, "not the contents of FIFOs"))?;
    write(&path, &edited)
}

fn without_fifo(image: &[u8], inode: u32) -> Option<Vec<u8>> {
    let (head, mut rest) = image.split_at_checked(HEAD_BYTES)?;
    let mut kept = head.to_vec();
    while !rest.is_empty() {
        let (record, contents) = split_record(rest)?;
        let entry = PipeData::decode(record).ok()?;
        let next = contents.get(entry.bytes as usize..)?;
        if entry.inode != inode {
            kept.extend(&rest[..rest.len() - next.len()]);
        }
        rest = next;
    }
    Some(kept)
}

fn split_record(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = bytes.split_first_chunk()?;
    rest.split_at_checked(u32::from_le_bytes(*length) as usize)
}

fn read(path: &Path) -> Result<Vec<u8>, ImageError> {
    fs::read(path).map_err(|source| ImageError::Io { path: path.to_owned(), source })
}

fn write(path: &Path, bytes: &[u8]) -> Result<(), ImageError> {
    fs::write(path, bytes).map_err(|source| ImageError::Io { path: path.to_owned(), source })
}

fn malformed(path: &Path, what: &str) -> ImageError {
    ImageError::Malformed { path: path.to_owned(), what: what.to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The stream is "abcdef". Its sequence numbers wrap after "abc".
    fn delivered(sent: &str, received: &str) -> Option<String> {
        let inq_seq = (received.len() as u32).wrapping_sub(3);
        let mut from = TcpEnd { sent: sent.into(), state: TcpState { outq_seq: 3, ..TcpState::default() }, ..TcpEnd::default() };
        let mut to = TcpEnd { received: received.into(), state: TcpState { inq_seq, ..TcpState::default() }, ..TcpEnd::default() };
        from.deliver(&mut to).map(|()| String::from_utf8(to.received).unwrap())
    }

    #[test]
    fn each_byte_is_delivered_once_and_a_gap_is_refused() {
        for (sent, received) in [("cdef", "ab"), ("bcdef", "abcd"), ("", "abcdef"), ("abcdef", "")] {
            assert_eq!(delivered(sent, received).as_deref(), Some("abcdef"));
        }
        assert_eq!(delivered("ef", "ab"), None);
    }

    #[test]
    fn other_fifos_keep_their_contents() {
        let entry = |inode| [&[4, 0, 0, 0][..], &PipeData { inode, bytes: 2 }.encode_to_vec(), b"xy"].concat();
        let image = |inodes: &[u32]| [vec![0; HEAD_BYTES], inodes.iter().copied().flat_map(entry).collect()].concat();
        assert_eq!(without_fifo(&image(&[1, 2, 3]), 2), Some(image(&[1, 3])));
    }
}
