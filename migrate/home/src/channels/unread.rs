//! Puts input that a guest has not read back at the front of its pipe, whose writers keep running.
//!
//! The pipe is emptied, and refilled by one write that begins with a marker. If the marker is then the first thing to read, no writer has come in
//! between. Otherwise the marker shows where the writer's data belongs, and it is tried again.

use std::fs::File;
use std::hash::{BuildHasher, RandomState};
use std::io::{self, ErrorKind, IoSlice, Read, Write};

use mosix_api::stored::layout::Descriptor;
use rustix::pipe::{fcntl_getpipe_size, fcntl_setpipe_size};

use super::stdio::reopen;

const ATTEMPTS: u32 = 4;
/// The usual `fs.pipe-max-size`.
const MAX_BYTES: usize = 1 << 20;
const PAGE_BYTES: usize = 4096;

/// A pipe that only the group reads.
pub(crate) struct Refill {
    pipe: File,
    /// What home has taken out for the guest.
    unread: Vec<u8>,
    /// What has been taken out since, and follows that.
    taken: Vec<u8>,
    is_done: bool,
}

impl Refill {
    pub(crate) fn new(end: Descriptor, unread: Vec<u8>) -> anyhow::Result<Self> {
        Ok(Self { pipe: reopen(end, File::options().read(true).write(true))?, unread, taken: Vec::new(), is_done: false })
    }

    /// Returns whether the pipe now begins with the unread input.
    pub(crate) fn put_back(&mut self) -> io::Result<bool> {
        let marker = [0, 1].map(|part| RandomState::new().hash_one(part).to_ne_bytes()).concat();
        for _ in 0..ATTEMPTS {
            let mut all = [&marker[..], &self.unread, &self.taken].concat();
            let (known, capacity) = (all.len(), fcntl_getpipe_size(&self.pipe)?);
            if known + rustix::io::ioctl_fionread(&self.pipe)? as usize + PAGE_BYTES > MAX_BYTES {
                break;
            }
            all.resize(known + capacity, 1);
            // The read wakes the writers, so nothing slow may come before the write.
            let end = known + or_nothing(self.pipe.read(&mut all[known..]))?;
            if end + PAGE_BYTES > capacity {
                let _ = fcntl_setpipe_size(&self.pipe, end + PAGE_BYTES);
            }
            // A full pipe takes only the part beyond whole pages. That must not cut the marker, which is therefore repeated.
            let copies = if (1..marker.len()).contains(&(end % PAGE_BYTES)) { 2 } else { 1 };
            let (head, extra) = (marker.repeat(copies), &marker[..(copies - 1) * marker.len()]);
            let written = self.pipe.write_vectored(&[IoSlice::new(extra), IoSlice::new(&all[..end])]).unwrap_or(0);
            self.taken.extend(&all[known..end]);
            let mut found = self.read(head.len())?;
            if written == extra.len() + end && found == head {
                (self.taken, self.is_done) = (Vec::new(), true);
                break;
            }
            found.extend(self.read(fcntl_getpipe_size(&self.pipe)?)?);
            if let Some(start) = found.windows(marker.len()).position(|bytes| bytes == marker) {
                found.drain(start..found.len().min(start + written));
            }
            self.taken.extend(found);
        }
        Ok(self.is_done)
    }

    /// The guest stays, and still has its unread input. Returns what else it must be sent.
    pub(crate) fn cancel(mut self) -> Vec<u8> {
        if self.is_done {
            let _ = self.read(self.unread.len());
        }
        self.taken
    }

    fn read(&mut self, most: usize) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; most];
        let length = or_nothing(self.pipe.read(&mut bytes))?;
        bytes.truncate(length);
        Ok(bytes)
    }
}

fn or_nothing(read: io::Result<usize>) -> io::Result<usize> {
    read.or_else(|error| if error.kind() == ErrorKind::WouldBlock { Ok(0) } else { Err(error) })
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd;

    use super::*;

    #[test]
    fn a_stream_stays_whole_beside_a_running_writer() {
        let stream: Vec<u8> = (0..500_000_u32).flat_map(u32::to_ne_bytes).collect();
        let mut successes = 0;
        for round in 0..60 {
            let ((mut reader, mut writer), sent) = (io::pipe().unwrap(), stream.clone());
            let writing = std::thread::spawn(move || sent.chunks(100 << (round % 12)).for_each(|bytes| writer.write_all(bytes).unwrap()));
            let mut got = vec![0; 1 + round * 5000];
            reader.read_exact(&mut got).unwrap();
            let mut refill =
                Refill::new(Descriptor { pid: std::process::id().cast_signed(), fd: reader.as_raw_fd() }, got.clone()).unwrap();
            if refill.put_back().unwrap() && round % 5 != 0 {
                (successes, got) = (successes + 1, Vec::new());
                drop(refill);
            } else {
                got.extend(refill.cancel());
            }
            reader.read_to_end(&mut got).unwrap();
            writing.join().unwrap();
            assert!(got == stream, "round {round}");
        }
        assert!(successes > 0);
    }
}
