//! Data in transit between processes that were dumped separately, while all of them were stopped.

use std::path::{Path, PathBuf};

use super::ImageError;
use super::file::{Builder, Image, Kind};
use super::messages::{PipeData, TcpStream};

/// The image of one end of an established TCP connection.
#[derive(Debug, Default)]
pub struct TcpEnd {
    path: PathBuf,
    /// A queue's sequence number is that of the byte after its end.
    state: TcpStream,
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
        let mut image = Image::open(&path, Kind::TcpStream)?;
        let state: TcpStream = image.record()?.ok_or_else(|| image.malformed("no record".into()))?;
        let received = image.data(state.inq_len)?;
        Ok(Self { path, state, received, sent: image.rest().into() })
    }

    /// Moves each end's send queue into the other's receive queue, and rewrites both images. The end that is restored first then sends no
    /// packet, which the kernel would answer with a reset.
    ///
    /// # Errors
    /// An image cannot be written, or the kernel has passed data between the two dumps, so that neither image has it.
    pub fn join(mut self, mut peer: Self) -> Result<(), ImageError> {
        let delivered = self.deliver(&mut peer).and_then(|()| peer.deliver(&mut self));
        delivered.ok_or_else(|| ImageError::Malformed { path: self.path.clone(), what: "data was in transit during the dump".into() })?;
        self.write().and_then(|()| peer.write())
    }

    fn deliver(&mut self, peer: &mut Self) -> Option<()> {
        let end = self.state.outq_seq;
        let missing = end.wrapping_sub(peer.state.inq_seq);
        let sent = std::mem::take(&mut self.sent);
        peer.received.extend(&sent[sent.len().checked_sub(missing as usize)?..]);
        let rcv_wnd = Some(peer.state.rcv_wnd().saturating_sub(end.wrapping_sub(peer.state.rcv_wup())));
        let inq_len = peer.state.inq_len + missing;
        peer.state = TcpStream { inq_len, inq_seq: end, rcv_wup: Some(end), snd_wl1: Some(end), rcv_wnd, ..peer.state };
        self.state = TcpStream { outq_len: 0, unsq_len: Some(0), snd_wnd: rcv_wnd, ..self.state };
        Some(())
    }

    fn write(&self) -> Result<(), ImageError> {
        let mut image = Builder::new(Kind::TcpStream);
        image.add(&self.state);
        image.add_data(&self.received);
        image.add_data(&self.sent);
        image.write(&self.path)
    }
}

/// Removes the contents of the FIFO with this inode from the images in `dir`, because another dump has them, too.
///
/// # Errors
/// The image cannot be read or written, or is malformed.
pub fn empty_fifo(dir: &Path, inode: u64) -> Result<(), ImageError> {
    let path = dir.join("fifo-data.img");
    let (mut image, mut kept) = (Image::open(&path, Kind::FifoData)?, Builder::new(Kind::FifoData));
    while let Some(fifo) = image.record::<PipeData>()? {
        let contents = image.data(fifo.bytes)?;
        if fifo.pipe_id != inode as u32 {
            kept.add(&fifo);
            kept.add_data(&contents);
        }
    }
    kept.write(&path)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The stream is "abcdef". Its sequence numbers wrap after "abc".
    fn delivered(sent: &str, received: &str) -> Option<String> {
        let inq_seq = (received.len() as u32).wrapping_sub(3);
        let mut from = TcpEnd { sent: sent.into(), state: TcpStream { outq_seq: 3, ..TcpStream::default() }, ..TcpEnd::default() };
        let mut to = TcpEnd { received: received.into(), state: TcpStream { inq_seq, ..TcpStream::default() }, ..TcpEnd::default() };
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
        let image = |inodes: &[u32]| {
            let mut image = Builder::new(Kind::FifoData);
            for inode in inodes {
                image.add(&PipeData { pipe_id: *inode, bytes: 2, size: Some(4096) });
                image.add_data(b"xy");
            }
            image.finish()
        };
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("fifo-data.img");
        std::fs::write(&path, image(&[1, 2, 3])).unwrap();
        empty_fifo(dir.path(), 2).unwrap();
        assert_eq!(std::fs::read(&path).unwrap(), image(&[1, 3]));
    }
}
