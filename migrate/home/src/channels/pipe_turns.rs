//! Shares a full pipe between relayed output and guests that write to it through the file service.
//!
//! A served writer needs a round trip to use the room that the reader makes, and by then the relay has filled it. So the relay pauses when a served
//! write has found the pipe full, until the pipe is empty or full again: a fixed time could be shorter than that round trip.
//! The two may belong to different deputies, hence the table is the shim's.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::time::{Duration, Instant};

/// Minimum time for which either side may fill the pipe.
const TURN: Duration = Duration::from_millis(50);
/// Maximum length of a pause: the reader may be waiting for the relayed writer, and not empty the pipe.
const MAX_PAUSE: Duration = Duration::from_secs(1);
/// Interval at which a pausing relay checks whether the pipe is empty.
const CHECK_INTERVAL: Duration = Duration::from_millis(2);

thread_local! {
    /// The last or next pause of each pipe, by its inode. Ended ones are removed when the next begins.
    static PAUSES: RefCell<BTreeMap<u64, Range<Instant>>> = const { RefCell::new(BTreeMap::new()) };
}

/// A served write has found this pipe full.
pub(crate) fn note_full(pipe: &File, now: Instant) {
    let Ok(found) = pipe.metadata() else { return };
    PAUSES.with_borrow_mut(|pauses| {
        pauses.retain(|_, pause| now < pause.end + TURN);
        let pause = pauses.entry(found.ino()).or_insert(now..now + MAX_PAUSE);
        // The served writers have had their turn, and get the next one after the relay's.
        if now >= pause.end.min(pause.start + TURN) {
            let start = pause.end.min(now) + TURN;
            *pause = start..start + MAX_PAUSE;
        }
    });
}

/// Returns when the relay may write.
pub(super) async fn await_turn(pipe: &File) {
    while must_pause(pipe, Instant::now()) {
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

fn must_pause(pipe: &File, now: Instant) -> bool {
    PAUSES.with_borrow_mut(|pauses| {
        let is_it = |inode: u64| pipe.metadata().is_ok_and(|found| found.ino() == inode);
        let Some((_, pause)) = pauses.iter_mut().find(|(inode, pause)| pause.contains(&now) && is_it(**inode)) else { return false };
        if !rustix::io::ioctl_fionread(pipe).is_ok_and(|bytes| bytes > 0) {
            pause.end = now;
        }
        pause.contains(&now)
    })
}

#[cfg(test)]
mod tests {
    use std::io::{PipeReader, Read, Write};
    use std::os::fd::OwnedFd;

    use super::*;

    fn paused() -> (PipeReader, File, Instant) {
        let (reader, writer) = std::io::pipe().unwrap();
        let (mut pipe, start) = (File::from(OwnedFd::from(writer)), Instant::now());
        pipe.write_all(b"x").unwrap();
        note_full(&pipe, start);
        (reader, pipe, start)
    }

    #[test]
    fn the_relay_gets_every_other_turn_beside_a_fast_writer() {
        let (_reader, pipe, start) = paused();
        let pauses = [0, 1, 2, 3].map(|turn| {
            note_full(&pipe, start + TURN * turn);
            must_pause(&pipe, start + TURN * turn)
        });
        assert_eq!(pauses, [true, false, true, false]);
    }

    #[test]
    fn the_relay_waits_for_a_slow_writer_until_the_pipe_is_empty() {
        let (mut reader, mut pipe, start) = paused();
        assert!(must_pause(&pipe, start + 5 * TURN) && !must_pause(&pipe, start + MAX_PAUSE));
        reader.read_exact(&mut [0]).unwrap();
        assert!(!must_pause(&pipe, start + 6 * TURN));
        pipe.write_all(b"x").unwrap();
        note_full(&pipe, start + 6 * TURN);
        assert!(!must_pause(&pipe, start + 6 * TURN) && must_pause(&pipe, start + 7 * TURN));
    }
}
