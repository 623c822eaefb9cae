//! Flight recorder: what has happened on this node, for `mosixctl events`.
//!
//! The last events are in memory, all of them in [`segments`] on the disk as far as there is room. A thread of its own writes: if the disk is full or slow,
//! events are dropped and counted, and nothing waits. [`watch`] notices nodes that come and go. [`replay`] keeps the whole picture.

mod replay;
mod segments;
mod watch;
mod writer;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::path::PathBuf;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use mosix_api::events::{Event, Query, Reader, What};
use mosix_api::recording;
use mosix_api::view::View;
use mosix_config::Config;
use replay::Replay;
use segments::Segments;
use tokio::task::spawn_blocking;
use writer::Writer;

use crate::service;

/// Events in memory.
const MAX_RECENT: usize = 512;
/// Events in one answer.
const MAX_ANSWER: usize = 10_000;
/// Moves under way whose reasons are kept.
const MAX_REASONS: usize = 64;
/// Decisions by the same rule about the same process are recorded once in this time.
const REPEATS: Duration = Duration::from_secs(60);
/// Processes whose last decisions are known.
const MAX_REPEATS: usize = 1000;

/// The record of this node.
pub(crate) struct Recorder {
    recent: RefCell<VecDeque<Event>>,
    /// Number of the last event.
    last: Cell<u64>,
    /// `None`: nothing is kept on the disk.
    disk: Option<(PathBuf, Writer)>,
    replay: Option<Replay>,
    /// Number of the last event that it has.
    replayed: Cell<u64>,
    /// Reasons of moves that this node wants, by the number of the request, each with whether it is public.
    reasons: RefCell<VecDeque<(u64, (String, bool))>>,
    repeats: RefCell<Repeats>,
}

/// Answer to a query.
pub(crate) struct Found {
    /// Oldest first.
    pub(crate) events: Vec<Event>,
    /// There are older ones that were not asked for.
    pub(crate) has_more: bool,
    /// Number of the last event of all.
    pub(crate) last: u64,
}

fn now_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |time| u64::try_from(time.as_millis()).unwrap_or(u64::MAX))
}

impl Recorder {
    /// Continues the record of the `mosixd` before.
    pub(crate) fn open(config: &Config) -> Self {
        let folder = service::folder(config);
        let replay_bytes = config.events.replay_mib << 20;
        let replay = (replay_bytes > 0).then(|| Replay::start(Segments::public(folder.join(recording::FOLDER), replay_bytes))).flatten();
        Self { replay, ..Self::in_folder(folder.join("events"), config.events.size_mib << 20) }
    }

    fn in_folder(dir: PathBuf, size_bytes: u64) -> Self {
        let last = segments::last(&dir);
        let disk = (size_bytes > 0).then(|| Writer::start(Segments::new(dir.clone(), size_bytes)));
        Self {
            recent: RefCell::default(),
            last: Cell::new(last),
            disk: disk.flatten().map(|writer| (dir, writer)),
            replay: None,
            replayed: Cell::new(last),
            reasons: RefCell::default(),
            repeats: RefCell::default(),
        }
    }

    /// Something has happened just now.
    pub(crate) fn note(&self, what: What) {
        self.keep(Event { seq: 0, time_ms: now_ms(), what });
    }

    fn keep(&self, mut event: Event) {
        event.seq = self.last.get() + 1;
        self.last.set(event.seq);
        if let Some((_, writer)) = &self.disk {
            writer.write(&event);
        }
        let mut recent = self.recent.borrow_mut();
        if recent.len() >= MAX_RECENT {
            recent.pop_front();
        }
        recent.push_back(event);
    }

    /// The cluster looks like this now: for `mosixctl top --replay`, whose files all users can read.
    fn show(&self, view: View) {
        let Some(replay) = &self.replay else { return };
        let recent = self.recent.borrow();
        let news = recent.iter().filter(|event| event.seq > self.replayed.get() && !event.is_detail());
        if replay.show(now_ms(), view, news.filter_map(|event| event.clone().shown_to(Reader::Anybody)).collect()) {
            self.replayed.set(self.last.get());
        }
    }

    fn keep_reason(&self, request: u64, why: String, is_public: bool) {
        let mut reasons = self.reasons.borrow_mut();
        if reasons.len() >= MAX_REASONS {
            reasons.pop_front();
        }
        reasons.push_back((request, (why, is_public)));
    }

    /// Takes what a shim tells of a move. The reason is known where it was decided.
    pub(crate) fn take(&self, request: u64, mut event: Event) {
        let reasons = self.reasons.borrow();
        let known = reasons.iter().rev().find(|(id, _)| *id == request).map(|(_, why)| why.clone());
        drop(reasons);
        match &mut event.what {
            What::MoveBegan(of) | What::Moved { of, .. } | What::MoveFailed { of, .. } => {
                let of_shim = Some(std::mem::take(&mut of.why)).filter(|why| !why.is_empty()).map(|why| (why, false));
                (of.why, of.is_why_public) = of_shim.or(known).unwrap_or_else(|| (format!("requested by {}", of.from), true));
            }
            What::Left(of) => (of.why, of.is_why_public) = known.unwrap_or_default(),
            _ => {}
        }
        self.keep(event);
    }

    /// Events that were not written: the disk is full or too slow.
    pub(crate) fn dropped(&self) -> u64 {
        self.disk.as_ref().map_or(0, |(_, writer)| writer.dropped())
    }

    /// Waits a moment until everything is written, because this process is about to end.
    pub(crate) fn flush(&self) {
        if let Some((_, writer)) = &self.disk {
            writer.flush();
        }
    }

    /// Looks through the record.
    pub(crate) async fn find(&self, mut query: Query, reader: Reader) -> Found {
        query.limit = query.limit.clamp(1, MAX_ANSWER);
        let last = self.last.get();
        // The record was begun anew since.
        query.after = query.after.filter(|after| *after <= last);
        // One more shows that there are more. Newest first.
        let wanted = query.limit + 1;
        let (mut events, oldest) = {
            let recent = self.recent.borrow();
            let selected = recent.iter().rev().filter(|event| query.selects(event));
            let selected: Vec<Event> = selected.filter_map(|event| event.clone().shown_to(reader)).take(wanted).collect();
            (selected, recent.front().map_or(last + 1, |event| event.seq))
        };
        let is_in_memory = events.len() == wanted || query.after.is_some_and(|after| after + 1 >= oldest);
        if let Some((dir, _)) = self.disk.as_ref().filter(|_| !is_in_memory) {
            let (dir, query, missing) = (dir.clone(), query.clone(), wanted - events.len());
            events.extend(spawn_blocking(move || segments::read(&dir, oldest, missing, &query, reader)).await.unwrap_or_default());
        }
        let has_more = events.len() == wanted;
        events.truncate(query.limit);
        events.reverse();
        Found { events, has_more, last }
    }
}

impl mosix_scheduler::Recorder for Recorder {
    /// Records only decisions that say more than the move that follows from them.
    fn decided(&self, rule: &str, pid: Option<i32>, uid: Option<u32>, text: &str) {
        if matches!(rule, "none" | "moved" | "placed") {
            return;
        }
        if let Some(more) = self.repeats.borrow_mut().take(rule, pid, Instant::now()) {
            self.note(What::Decision { rule: rule.to_owned(), pid, uid, text: text.to_owned(), more });
        }
    }

    fn because(&self, request: u64, why: String) {
        self.keep_reason(request, why, true);
    }

    fn privately_because(&self, request: u64, why: String) {
        self.keep_reason(request, why, false);
    }
}

/// Leaves out decisions that repeat themselves: while all nodes are full there is one in each period.
#[derive(Default)]
struct Repeats {
    /// When the last one was recorded, and how many have been left out since.
    last: BTreeMap<(String, Option<i32>), (Instant, u32)>,
}

impl Repeats {
    /// How many were left out before this one; `None`: this one is, too.
    fn take(&mut self, rule: &str, pid: Option<i32>, now: Instant) -> Option<u32> {
        if matches!(rule, "burst" | "job" | "lost" | "restored") {
            return Some(0);
        }
        // Refusals come in turn for all processes that could leave.
        let key = (rule.to_owned(), pid.filter(|_| rule != "refused"));
        if let Some((at, more)) = self.last.get_mut(&key)
            && now.duration_since(*at) < REPEATS
        {
            *more += 1;
            return None;
        }
        if self.last.len() >= MAX_REPEATS {
            self.last.retain(|_, (at, _)| now.duration_since(*at) < REPEATS);
        }
        if self.last.len() >= MAX_REPEATS {
            return None;
        }
        Some(self.last.insert(key, (now, 0)).map_or(0, |(_, more)| more))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROOT: Reader = Reader::User(0);

    fn query(limit: usize) -> Query {
        Query { limit, details: true, ..Query::default() }
    }

    fn seqs(found: &Found) -> Vec<u64> {
        found.events.iter().map(|event| event.seq).collect()
    }

    #[tokio::test(flavor = "current_thread")]
    async fn a_new_daemon_continues_the_record() {
        let dir = tempfile::tempdir().unwrap();
        let first = Recorder::in_folder(dir.path().into(), 1 << 20);
        (0..600).for_each(|_| first.note(What::Stopped));
        first.flush();
        drop(first);
        // The machine lost power while it wrote a line.
        let file = std::fs::read_dir(dir.path()).unwrap().next().unwrap().unwrap().path();
        let mut bytes = std::fs::read(&file).unwrap();
        bytes.truncate(bytes.len() - 10);
        std::fs::write(&file, bytes).unwrap();
        let second = Recorder::in_folder(dir.path().into(), 1 << 20);
        second.note(What::Started { version: "2".into() });
        second.flush();
        let found = second.find(query(3), ROOT).await;
        assert_eq!((seqs(&found), found.has_more, found.last), (vec![598, 599, 600], true, 600));
        assert_eq!(found.events[2].what, What::Started { version: "2".into() });
        assert_eq!(seqs(&second.find(Query { after: Some(599), ..query(9) }, ROOT).await), [600]);
        let third = Recorder::in_folder(dir.path().into(), 1 << 20);
        assert_eq!(third.find(query(1000), ROOT).await.events.len(), 600, "the line after the torn one is whole");
    }

    #[tokio::test(flavor = "current_thread")]
    async fn without_a_disk_the_last_events_are_known_and_the_rest_is_counted() {
        let dir = tempfile::tempdir().unwrap();
        let off = Recorder::in_folder(dir.path().join("off"), 0);
        off.note(What::Stopped);
        assert_eq!((seqs(&off.find(query(5), ROOT).await), off.dropped()), (vec![1], 0));
        assert!(!dir.path().join("off").exists());
        // A file is where the folder should be: no event can be written, as on a full disk.
        std::fs::write(dir.path().join("file"), "").unwrap();
        let broken = Recorder::in_folder(dir.path().join("file"), 1 << 20);
        (0..3).for_each(|_| broken.note(What::Stopped));
        broken.flush();
        assert_eq!((seqs(&broken.find(query(5), ROOT).await), broken.dropped()), (vec![1, 2, 3], 3));
    }

    #[tokio::test(flavor = "current_thread")]
    async fn a_follower_of_an_older_record_gets_the_new_one() {
        let dir = tempfile::tempdir().unwrap();
        let recorder = Recorder::in_folder(dir.path().into(), 0);
        recorder.note(What::Stopped);
        assert_eq!(seqs(&recorder.find(Query { after: Some(4711), ..query(9) }, ROOT).await), [1]);
    }

    #[test]
    fn decisions_that_repeat_themselves_are_counted() {
        let (mut repeats, start) = (Repeats::default(), Instant::now());
        assert_eq!(repeats.take("refused", Some(1), start), Some(0));
        assert_eq!(repeats.take("refused", Some(2), start), None);
        assert_eq!(repeats.take("stays", Some(1), start), Some(0));
        assert_eq!(repeats.take("stays", Some(2), start), Some(0));
        assert_eq!(["lost"; 2].map(|rule| repeats.take(rule, Some(1), start)), [Some(0); 2]);
        assert_eq!(repeats.take("refused", Some(1), start + REPEATS), Some(1));
    }
}
