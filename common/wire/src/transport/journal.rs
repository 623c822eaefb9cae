//! The bytes of a stream that the peer may not have received.

use std::collections::VecDeque;
use std::io::IoSlice;

/// Growth after which acknowledged bytes are dropped. The journal is thus bounded by this, the socket's send buffer and what is unsent.
const TRIM_BYTES: usize = 64 << 10;

#[derive(Debug, Default)]
pub(super) struct Journal {
    kept: VecDeque<u8>,
    /// Position of the first kept byte in the stream.
    start: u64,
    /// So many of the last bytes have not been given to the present socket.
    unsent: usize,
    /// Length after the last trim.
    trimmed: usize,
}

impl Journal {
    /// Appends the first `count` bytes of `parts`, as unsent.
    pub(super) fn append(&mut self, parts: &[IoSlice<'_>], count: usize) {
        let mut left = count;
        for part in parts {
            let taken = left.min(part.len());
            self.kept.extend(&part[..taken]);
            left -= taken;
        }
        self.unsent += count - left;
    }

    pub(super) fn unsent_bytes(&self) -> usize {
        self.unsent
    }

    /// The beginning of what is unsent.
    pub(super) fn next(&self) -> &[u8] {
        let ((front, back), sent) = (self.kept.as_slices(), self.kept.len() - self.unsent);
        if sent < front.len() { &front[sent..] } else { &back[sent - front.len()..] }
    }

    /// The socket has taken so many more.
    pub(super) fn advance(&mut self, count: usize) {
        self.unsent -= count;
    }

    pub(super) fn wants_trim(&self) -> bool {
        self.kept.len() >= self.trimmed + TRIM_BYTES
    }

    /// The peer has all that the socket has taken, except for the last `unacknowledged` bytes.
    pub(super) fn trim(&mut self, unacknowledged: usize) {
        let dropped = self.kept.len().saturating_sub(self.unsent + unacknowledged);
        self.kept.drain(..dropped);
        self.start += dropped as u64;
        self.trimmed = self.kept.len();
    }

    /// The peer has `received` bytes, and all later ones are unsent. Returns whether the journal has these.
    pub(super) fn rewind(&mut self, received: u64) -> bool {
        let known = received.checked_sub(self.start).and_then(|known| usize::try_from(known).ok());
        let Some(unsent) = known.and_then(|known| self.kept.len().checked_sub(known)) else { return false };
        self.unsent = unsent;
        self.trim(0);
        true
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn the_peer_gets_each_byte_once(steps in prop::collection::vec((0..4_u8, 0..300_usize), 0..200)) {
            let (mut journal, mut written, mut sent, mut acknowledged) = (Journal::default(), Vec::<u8>::new(), Vec::<u8>::new(), 0);
            for (step, size) in steps {
                match step {
                    0 => {
                        let bytes: Vec<u8> = (written.len()..written.len() + size + 9).map(|at| (at % 251) as u8).collect();
                        journal.append(&[IoSlice::new(&bytes[..7]), IoSlice::new(&bytes[7..])], size);
                        written.extend(&bytes[..size]);
                    }
                    1 => {
                        let count = size.min(journal.next().len());
                        sent.extend(&journal.next()[..count]);
                        journal.advance(count);
                    }
                    2 => {
                        acknowledged = sent.len().min(acknowledged + size);
                        journal.trim(sent.len() - acknowledged);
                    }
                    _ => {
                        sent.truncate(acknowledged + size);
                        acknowledged = sent.len();
                        prop_assert!(journal.rewind(sent.len() as u64));
                    }
                }
                prop_assert!(written.starts_with(&sent));
                prop_assert_eq!(sent.len() + journal.unsent_bytes(), written.len());
                prop_assert_eq!(journal.next().is_empty(), sent.len() == written.len());
            }
        }
    }

    #[test]
    fn a_count_outside_of_the_journal_is_refused() {
        let mut journal = Journal::default();
        journal.append(&[IoSlice::new(&[0; 10])], 10);
        journal.advance(10);
        journal.trim(4);
        assert_eq!([5, 11, u64::MAX, 6].map(|received| journal.rewind(received)), [false, false, false, true]);
    }
}
