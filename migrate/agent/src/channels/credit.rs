//! How much output home can still take.

use mosix_protocol::agent::{OUTPUT_WINDOW_BYTES, OVERDRAFT_BYTES, message_cost};

/// Of one channel. The last message may take more than there was: so much more must be granted before the next.
pub(crate) struct Credit(isize);

impl Default for Credit {
    fn default() -> Self {
        Self(OUTPUT_WINDOW_BYTES as isize)
    }
}

impl Credit {
    pub(crate) fn left(&self) -> usize {
        self.0.max(0).unsigned_abs()
    }

    /// A message with so many bytes has been sent.
    pub(crate) fn spend(&mut self, length: usize) {
        self.0 -= message_cost(length) as isize;
    }

    /// Allows [`OVERDRAFT_BYTES`] more until [`Self::repay`]. Nothing may be granted in between.
    pub(crate) fn overdraw(&mut self) {
        self.0 += OVERDRAFT_BYTES as isize;
    }

    /// What was spent of the overdraft must be granted before the next message.
    pub(crate) fn repay(&mut self) {
        self.0 -= OVERDRAFT_BYTES as isize;
    }

    /// Home has taken so much. What it took of a former holder is more than this one has spent.
    pub(crate) fn grant(&mut self, bytes: usize) {
        self.0 = self.0.saturating_add_unsigned(bytes).min(OUTPUT_WINDOW_BYTES as isize);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_overdrafts_do_not_add_up() {
        let (mut credit, mut kept) = (Credit::default(), 0);
        for _ in 0..10 {
            credit.overdraw();
            while credit.left() > 0 {
                credit.spend(1000);
                kept += message_cost(1000);
            }
            credit.repay();
        }
        assert_eq!((credit.left(), kept / OUTPUT_WINDOW_BYTES), (0, 1 + OVERDRAFT_BYTES / OUTPUT_WINDOW_BYTES));
    }

    #[test]
    fn what_home_must_keep_does_not_grow() {
        let (mut credit, mut kept) = (Credit::default(), 0);
        const LONGEST: usize = 300_000;
        for length in (0..100_000).map(|round| round * 7919 % LONGEST) {
            while credit.left() > 0 {
                credit.spend(length);
                kept += message_cost(length);
            }
            assert!(kept < OUTPUT_WINDOW_BYTES + LONGEST);
            let taken = kept.min(message_cost(length) / 3);
            kept -= taken;
            credit.grant(taken);
        }
    }
}
