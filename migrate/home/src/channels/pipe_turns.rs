//! Shares a full pipe between relayed output and guests that write to it through the file service.
//!
//! A served writer needs a round trip to use the room that the reader makes, and by then the relay has filled it. So the relay pauses when a served
//! write has found the pipe full. The two may belong to different deputies, hence the table is the shim's.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::time::{Duration, Instant};

/// Length of a pause, and of the relay's turn after it.
const TURN: Duration = Duration::from_millis(50);
/// Interval at which a pausing relay checks whether the pipe is empty.
const CHECK_INTERVAL: Duration = Duration::from_millis(2);

thread_local! {
    /// The beginning of each pause within the last two turns, by the pipe's inode.
    static PAUSES: RefCell<BTreeMap<u64, Instant>> = const { RefCell::new(BTreeMap::new()) };
}

/// A served write has found this pipe full.
pub(crate) fn note_full(pipe: &File, now: Instant) {
    let Ok(found) = pipe.metadata() else { return };
    PAUSES.with_borrow_mut(|pauses| {
        pauses.retain(|_, since| now < *since + 2 * TURN);
        pauses.entry(found.ino()).or_insert(now);
    });
}

/// Returns when the relay may write.
pub(super) async fn await_turn(pipe: &File) {
    while must_pause(pipe, Instant::now()) {
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

/// The reader of an empty pipe is never kept waiting.
fn must_pause(pipe: &File, now: Instant) -> bool {
    let is_paused = |(inode, since): (&u64, &Instant)| now < *since + TURN && pipe.metadata().is_ok_and(|found| found.ino() == *inode);
    PAUSES.with_borrow(|pauses| pauses.iter().any(is_paused)) && rustix::io::ioctl_fionread(pipe).is_ok_and(|bytes| bytes > 0)
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::os::fd::OwnedFd;

    use super::*;

    #[test]
    fn the_relay_pauses_every_other_turn_unless_the_pipe_is_empty() {
        let (_reader, writer) = std::io::pipe().unwrap();
        let (mut pipe, start) = (File::from(OwnedFd::from(writer)), Instant::now());
        note_full(&pipe, start);
        assert!(!must_pause(&pipe, start));
        pipe.write_all(b"x").unwrap();
        let pauses = [0, 1, 2, 3].map(|turn| {
            note_full(&pipe, start + TURN * turn);
            must_pause(&pipe, start + TURN * turn)
        });
        assert_eq!(pauses, [true, false, true, false]);
    }
}
