//! Lines in a pipe in which several write.
//!
//! Up to 4096 bytes (PIPE_BUF) that are written at once nobody else's come in between, and programs that share a pipe rely on that for their lines. What we carry from one pipe to another are many
//! of these together: so nothing is cut within a line, neither where it is read nor where it is written.

use std::fs::File;
use std::io::{self, Read};

use rustix::pipe::{PipeFlags, SpliceFlags, pipe_with, tee};

use super::{CHUNK_BYTES, read_with};

const PIPE_BUF: usize = 4096;
/// NUL counts where there is no newline, as in the output of `find -print0`.
const LINE_ENDS: [u8; 2] = *b"\n\0";

/// What of `bytes` to write into a pipe at a time.
#[must_use]
pub fn in_lines(bytes: &[u8]) -> &[u8] {
    match bytes.get(..PIPE_BUF) {
        Some(most) if bytes.len() > PIPE_BUF => {
            LINE_ENDS.iter().find_map(|end| most.iter().rposition(|byte| byte == end)).map_or(most, |end| &most[..=end])
        }
        _ => bytes,
    }
}

/// Reads what is in a pipe; if that is more than [`CHUNK_BYTES`], so much and the rest of a line.
///
/// # Errors
/// Those of read(2). Nothing is read then.
pub fn read_lines(mut pipe: &File) -> io::Result<Vec<u8>> {
    let mut bytes = read_with(CHUNK_BYTES, |room| pipe.read(room))?;
    if bytes.len() == CHUNK_BYTES && bytes.last() != Some(&b'\n') {
        let mut rest = vec![0; rest_of_line(pipe).unwrap_or(0)];
        let count = pipe.read(&mut rest).unwrap_or(0);
        bytes.extend_from_slice(&rest[..count]);
    }
    Ok(bytes)
}

/// Looks at what comes next, which stays there.
fn rest_of_line(pipe: &File) -> io::Result<usize> {
    let (read, write) = pipe_with(PipeFlags::CLOEXEC | PipeFlags::NONBLOCK)?;
    let mut next = vec![0; tee(pipe, write, PIPE_BUF, SpliceFlags::NONBLOCK)?];
    File::from(read).read_exact(&mut next)?;
    Ok(LINE_ENDS.iter().find_map(|end| next.iter().position(|byte| byte == end)).map_or(0, |end| end + 1))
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
    use std::io::Write;

    use super::*;

    #[test]
    fn a_line_is_read_whole_however_full_the_pipe_is() {
        let (read, mut write) = io::pipe().unwrap();
        rustix::pipe::fcntl_setpipe_size(&write, 4 * CHUNK_BYTES).unwrap();
        let text: String = (0..CHUNK_BYTES / 4).map(|number| format!("{number}\n")).collect();
        write.write_all(text.as_bytes()).unwrap();
        drop(write);
        let read = File::from(std::os::fd::OwnedFd::from(read));
        let parts: Vec<Vec<u8>> = std::iter::from_fn(|| read_lines(&read).ok().filter(|part| !part.is_empty())).collect();
        assert!(parts.len() > 1 && parts.iter().all(|part| part.ends_with(b"\n") && part.len() < CHUNK_BYTES + PIPE_BUF));
        assert_eq!(parts.concat(), text.as_bytes());
    }

    #[test]
    fn no_line_is_cut_that_a_pipe_takes_at_once() {
        let text: String = (0..5000).map(|number| format!("{number}\n")).collect();
        let (mut left, mut pieces) = (text.as_bytes(), 0);
        while !left.is_empty() {
            let piece = in_lines(left);
            assert!(piece.len() <= 4096 && piece.ends_with(b"\n"));
            (left, pieces) = (&left[piece.len()..], pieces + 1);
        }
        assert_eq!(pieces, 6);
        assert_eq!(in_lines(&b"name\0".repeat(1000)).len(), 4095);
        assert_eq!((in_lines(&[0; 5000]).len(), in_lines(b"").len(), in_lines(&[b'\n'; 4096]).len()), (4096, 0, 4096));
    }
}
