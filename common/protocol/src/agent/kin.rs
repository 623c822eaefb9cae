//! The guest's processes as home is told of them.

use serde::{Deserialize, Serialize};

/// Longest command line that is told, bytes.
pub const COMMAND_LINE_BYTES: usize = 4096;

/// Numbers that home keeps free for the processes which a guest starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Numbers {
    /// The first.
    pub first: i32,
    /// How many.
    pub count: i32,
}

impl Numbers {
    /// Whether this is one of them.
    pub fn contains(&self, pid: i32) -> bool {
        pid >= self.first && i64::from(pid) < i64::from(self.first) + i64::from(self.count)
    }

    /// Those of them that a short write contains as decimal text, as a PID file does.
    pub fn named_in(self, bytes: &[u8]) -> impl Iterator<Item = i32> {
        const MAX_BYTES: usize = 512;
        let words = if bytes.len() <= MAX_BYTES { bytes } else { &[] }.split(|byte| !byte.is_ascii_digit());
        words.filter_map(|digits| str::from_utf8(digits).ok()?.parse().ok()).filter(move |pid| self.contains(*pid))
    }
}

/// A process of the guest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Kin {
    /// Its number.
    pub pid: i32,
    /// Its parent; 1 if that has ended.
    pub ppid: i32,
    /// Process group.
    pub pgid: i32,
    /// Session.
    pub sid: i32,
    /// Short name, at most 15 bytes.
    pub comm: Vec<u8>,
    /// Arguments, each with a NUL behind it; at most [`COMMAND_LINE_BYTES`]. Empty: unknown, or as before.
    pub command_line: Vec<u8>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decimal_numbers_are_found_in_any_text() {
        let found = Numbers { first: 10, count: 5000 }.named_in(b"17\n{\"pid\":4711}\xff99999999999 5");
        assert_eq!(found.collect::<Vec<_>>(), [17, 4711]);
    }
}
