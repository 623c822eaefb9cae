//! Relays data from one pipe to another without splitting an atomic write.
//!
//! pipe(7) promises that a write of up to `PIPE_BUF` bytes is not interleaved with other writers' data. The kernel puts such a write into one
//! of the pipe's page buffers, so a relay keeps the promise if it splits data only between buffers. A message therefore consists of full
//! buffers, followed by at most one that is not full.
//!
//! Longer writes of text span buffers, and programs rely on their lines, too. So a buffer that ends within a line does not end a message, and
//! text is split behind a newline.

use std::cell::OnceCell;
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::OwnedFd;

use rustix::pipe::{PipeFlags, SpliceFlags, fcntl_setpipe_size, pipe_with, tee};

use super::{CHUNK_BYTES, read_with};

const PIPE_BUF: usize = libc::PIPE_BUF;

/// The part of a message to write into a pipe with one call. The kernel splits it only between pages.
#[must_use]
pub fn in_lines(bytes: &[u8]) -> &[u8] {
    if bytes.len() <= PIPE_BUF {
        return bytes;
    }
    &bytes[..end_of_last_line(&bytes[..PIPE_BUF]).unwrap_or(bytes.len() - bytes.len() % PIPE_BUF)]
}

/// `None` unless `bytes` are text with a newline.
fn end_of_last_line(bytes: &[u8]) -> Option<usize> {
    const BELL: u8 = 7;
    let newline = bytes.iter().rposition(|byte| *byte == b'\n')?;
    (bytes.iter().min() >= Some(&BELL)).then_some(newline + 1)
}

/// Reads one message from a pipe in non-blocking mode: at most [`CHUNK_BYTES`], and the rest of a line. The pipe may have more.
///
/// # Errors
/// Those of read(2). Nothing is read then.
pub fn read_lines(mut pipe: &File) -> io::Result<Vec<u8>> {
    // All that is in a pipe consists of whole writes.
    if let Ok(all @ 1..=PIPE_BUF) = rustix::io::ioctl_fionread(pipe).map(|bytes| bytes as usize) {
        return read_with(all, |room| pipe.read(room));
    }
    let mut message = Vec::new();
    loop {
        let start = message.len();
        match read_buffer(pipe, &mut message) {
            Err(error) if start == 0 => return Err(error),
            Err(_) | Ok(0) => return Ok(message),
            Ok(_) => {}
        }
        let buffer = &message[start..];
        let is_within_line = end_of_last_line(buffer).is_some_and(|end| end < buffer.len());
        if is_within_line && message.len() >= CHUNK_BYTES {
            read_rest_of_line(pipe, &mut message);
        }
        if message.len() >= CHUNK_BYTES || !is_within_line && message.len() - start != PIPE_BUF {
            return Ok(message);
        }
    }
}

fn read_buffer(mut pipe: &File, message: &mut Vec<u8>) -> io::Result<usize> {
    let start = message.len();
    let length = match peek(pipe, message) {
        Ok(length) => length,
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Err(error),
        // Without a second pipe, a page is the best guess.
        Err(_) => PIPE_BUF,
    };
    message.resize(start + length, 0);
    let count = pipe.read(&mut message[start..]);
    message.truncate(start + *count.as_ref().unwrap_or(&0));
    count
}

fn read_rest_of_line(mut pipe: &File, message: &mut Vec<u8>) {
    let start = message.len();
    let _ = peek(pipe, message);
    let rest = message[start..].iter().position(|byte| *byte == b'\n').map_or(0, |newline| newline + 1);
    let count = pipe.read(&mut message[start..start + rest]).unwrap_or(0);
    message.truncate(start + count);
}

/// Appends the pipe's first buffer, which stays there. tee(2) copies just that into a pipe with room for one.
fn peek(pipe: &File, message: &mut Vec<u8>) -> io::Result<usize> {
    thread_local!(static SLOT: OnceCell<(OwnedFd, OwnedFd)> = const { OnceCell::new() });
    SLOT.with(|slot| {
        let (reader, writer) = match slot.get() {
            Some(ends) => ends,
            None => {
                let ends = pipe_with(PipeFlags::CLOEXEC | PipeFlags::NONBLOCK)?;
                fcntl_setpipe_size(&ends.1, PIPE_BUF)?;
                slot.get_or_init(|| ends)
            }
        };
        let (start, length) = (message.len(), tee(pipe, writer, PIPE_BUF, SpliceFlags::NONBLOCK)?);
        message.resize(start + length, 0);
        Ok(rustix::io::read(reader, &mut message[start..])?)
    })
}

/// Makes room in a pipe for `bytes` more, as far as the kernel allows: without `CAP_SYS_RESOURCE`, up to `pipe-max-size`.
pub fn enlarge_pipe(pipe: std::os::fd::BorrowedFd<'_>, bytes: usize) {
    /// Bounds a pipe that is enlarged again and again. Its contents must fit into a message.
    const MAX_BYTES: usize = super::MAX_MESSAGE_BYTES / 2;
    let Ok(size) = rustix::pipe::fcntl_getpipe_size(pipe) else { return };
    // Whole lines may fill only half of each page.
    let mut wanted = (size + 2 * bytes).next_power_of_two().min(MAX_BYTES);
    while wanted > size && rustix::pipe::fcntl_setpipe_size(pipe, wanted).is_err() {
        wanted /= 2;
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::io::Write;

    use super::*;

    /// Makes these writes to a pipe, and returns the offsets at which a relay lets other writers in.
    fn splits(writes: &[Vec<u8>]) -> BTreeSet<usize> {
        let (reader, mut writer) = io::pipe().unwrap();
        fcntl_setpipe_size(&writer, 1 << 20).unwrap();
        writes.iter().for_each(|bytes| writer.write_all(bytes).unwrap());
        drop(writer);
        let (reader, mut relayed, mut splits) = (File::from(OwnedFd::from(reader)), Vec::new(), BTreeSet::new());
        while let Some(message) = Some(read_lines(&reader).unwrap()).filter(|message| !message.is_empty()) {
            assert!(message.len() <= CHUNK_BYTES + 2 * PIPE_BUF);
            let mut rest = message.as_slice();
            while !rest.is_empty() {
                // A full pipe accepts only some of the pages.
                for page in in_lines(rest).chunks(PIPE_BUF) {
                    relayed.extend_from_slice(page);
                    splits.insert(relayed.len());
                    rest = &rest[page.len()..];
                }
            }
        }
        assert!(relayed == writes.concat());
        splits
    }

    fn assert_whole(writes: &[Vec<u8>]) {
        let ends = writes.iter().scan(0, |end, bytes| {
            *end += bytes.len();
            Some(*end)
        });
        assert!(splits(writes).is_subset(&ends.collect()));
    }

    #[test]
    fn binary_records_are_never_split() {
        for size in [8, 64, 100, 3000, PIPE_BUF] {
            assert_whole(
                &(0..300_000 / size).map(|number| (number..number + size).map(|it| (it % 11) as u8).collect()).collect::<Vec<_>>(),
            );
        }
    }

    #[test]
    fn records_of_several_lines_are_never_split() {
        assert_whole(&(0..5000).map(|number| format!(">{number}\n{}\n", "ACGT".repeat(number % 30)).into_bytes()).collect::<Vec<_>>());
    }

    #[test]
    fn long_writes_of_text_are_split_between_lines() {
        let lines: Vec<String> = (0..50_000).map(|number| format!("{number}\n")).collect();
        let text = lines.concat().into_bytes();
        for count in [900, 1500, lines.len()] {
            let writes: Vec<Vec<u8>> = lines.chunks(count).map(|lines| lines.concat().into_bytes()).collect();
            assert!(splits(&writes).iter().all(|end| text[end - 1] == b'\n'), "{count} lines in each write");
        }
    }

    #[test]
    fn bulk_data_is_relayed_in_large_pieces() {
        let (reader, mut writer) = io::pipe().unwrap();
        writer.write_all(&vec![0; CHUNK_BYTES]).unwrap();
        assert_eq!(in_lines(&read_lines(&File::from(OwnedFd::from(reader))).unwrap()).len(), CHUNK_BYTES);
    }
}
