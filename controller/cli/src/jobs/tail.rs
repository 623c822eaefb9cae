//! The last lines of a job's output, for `logs -n`.

use std::collections::VecDeque;

use mosix_api::jobs::Stream;

/// Holds no more than the job's log, which `jobs.output_mib` bounds.
#[derive(Debug)]
pub(super) struct Tail {
    limit: usize,
    /// Each ends with its only newline, or has none.
    pieces: VecDeque<(Stream, Vec<u8>)>,
    newlines: usize,
}

impl Tail {
    pub(super) fn new(lines: usize) -> Self {
        Self { limit: lines, pieces: VecDeque::new(), newlines: 0 }
    }

    pub(super) fn push(&mut self, stream: Stream, bytes: &[u8]) {
        for piece in bytes.split_inclusive(|byte| *byte == b'\n') {
            let is_complete = piece.ends_with(b"\n");
            self.newlines += usize::from(is_complete);
            self.pieces.push_back((stream, piece.to_vec()));
            while self.newlines + usize::from(!is_complete) > self.limit
                && let Some((_, oldest)) = self.pieces.pop_front()
            {
                self.newlines -= usize::from(oldest.ends_with(b"\n"));
            }
        }
    }

    pub(super) fn into_pieces(self) -> impl Iterator<Item = (Stream, Vec<u8>)> {
        self.pieces.into_iter()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_may_be_split_or_incomplete() {
        for (lines, expected) in [(0, ""), (1, "four"), (2, "three\nfour"), (3, "two\nthree\nfour"), (9, "one\ntwo\nthree\nfour")] {
            let mut tail = Tail::new(lines);
            ["one\nt", "wo\nthree\n", "fo", "ur"].iter().for_each(|part| tail.push(Stream::Stdout, part.as_bytes()));
            assert_eq!(tail.into_pieces().flat_map(|(_, piece)| piece).collect::<Vec<_>>(), expected.as_bytes());
        }
    }
}
