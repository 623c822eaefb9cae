//! The numbers that the guest's new processes get: those that home keeps free for it, so that each can have the same number there.
//!
//! The kernel gives one number after the other, from a cursor that can be read and set (`ns_last_pid`). It is set to the range once before the guest
//! runs, and again whenever most of the range is used; numbers that are in use are left out by the kernel. So a fork costs the guest nothing.
//! And whoever reads the cursor knows, for a microsecond's work, whether anything has been started since.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::time::{SystemTime, UNIX_EPOCH};

use mosix_protocol::agent::Numbers;

pub(crate) const CURSOR: &str = "/proc/sys/kernel/ns_last_pid";
/// Below are the numbers of a machine's first processes.
const LOWEST: i32 = 300;

/// The kernel's cursor in the guest's pid namespace.
pub(crate) struct Cursor {
    /// `None`: it cannot be had, and whatever has been started must be looked for.
    file: Option<File>,
    range: Option<Numbers>,
    seen: i32,
}

impl Cursor {
    /// Sets it for a guest that is about to run.
    pub(crate) fn start(range: Numbers, largest: i32) -> Self {
        let file = File::options().read(true).write(true).open(CURSOR).ok();
        let fits = range.first >= LOWEST && range.count > 0 && i64::from(range.first) + i64::from(range.count) <= i64::from(largest);
        let cursor = Self { file, range: fits.then_some(range), seen: 0 };
        // Anywhere in the first half: a number that was used before the last hop should not come again at once.
        let clock = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().subsec_micros();
        cursor.set(i32::try_from(clock).unwrap_or(0) % (range.count / 2).max(1));
        cursor
    }

    fn set(&self, offset: i32) {
        if let (Some(file), Some(range)) = (&self.file, self.range) {
            // Left alone, it gives other numbers, and home has no stubs of their processes.
            let _ = file.write_all_at((range.first - 1 + offset).to_string().as_bytes(), 0);
        }
    }

    /// Whether a process or thread may have been started since this was last asked.
    pub(crate) fn has_moved(&mut self) -> bool {
        let Some(last) = self.file.as_ref().and_then(read) else { return true };
        if last == self.seen {
            return false;
        }
        self.seen = last;
        if self.range.is_some_and(|range| is_used_up(range, last)) {
            self.set(0);
            self.seen = self.file.as_ref().and_then(read).unwrap_or(0);
        }
        true
    }
}

pub(crate) fn read(file: &File) -> Option<i32> {
    let mut text = [0; 16];
    let count = file.read_at(&mut text, 0).ok()?;
    std::str::from_utf8(text.get(..count)?).ok()?.trim().parse().ok()
}

/// Three quarters of the range are behind the cursor, or it is somewhere else.
fn is_used_up(range: Numbers, last: i32) -> bool {
    last < range.first - 1 || i64::from(last) > i64::from(range.first) + i64::from(range.count) * 3 / 4
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cursor_is_set_back_before_the_range_ends() {
        let range = Numbers { first: 1000, count: 400 };
        for (last, used_up) in [(999, false), (1000, false), (1300, false), (1301, true), (1400, true), (998, true), (i32::MAX, true)] {
            assert_eq!(is_used_up(range, last), used_up, "{last}");
        }
    }
}
