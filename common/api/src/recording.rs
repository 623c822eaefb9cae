//! Plays what a node's recorder has kept of its [`View`]. Only the folder is needed, not the daemon.

use std::collections::VecDeque;
use std::io;
use std::path::{Path, PathBuf};

use crate::events::Event;
use crate::segments;
use crate::view::{Change, View};

/// Folder of this record beside that of the events.
pub const FOLDER: &str = "replay";
/// Something is recorded at least so often, also if nothing changes. Where there is nothing for longer, the daemon was down.
pub const HEARTBEAT_MS: u64 = 5 * 60_000;
/// Events in memory.
const MAX_EVENTS: usize = 200;

/// A record, at one point in time. One of its files is in memory.
#[derive(Debug)]
pub struct Recording {
    files: Vec<(u64, PathBuf)>,
    /// The next of them to be read.
    next_file: usize,
    /// What follows in the current one.
    changes: VecDeque<Change>,
    time_ms: u64,
    view: View,
    events: VecDeque<Event>,
}

impl Recording {
    /// Opens a record at its beginning.
    ///
    /// # Errors
    /// The folder cannot be read, or the directory contains no recording.
    pub fn open(dir: &Path) -> io::Result<Self> {
        std::fs::read_dir(dir)?;
        let files = segments::files(dir);
        let mut recording =
            Self { files, next_file: 0, changes: VecDeque::new(), time_ms: 0, view: View::default(), events: VecDeque::new() };
        let Some(first_ms) = recording.next_ms() else {
            return Err(io::Error::new(io::ErrorKind::NotFound, "the directory contains no recording"));
        };
        recording.go_to(first_ms);
        Ok(recording)
    }

    /// Time of the last entry.
    pub fn end_ms(&self) -> u64 {
        let last = |(_, path): &(u64, PathBuf)| read(path).back().map(|change| change.time_ms);
        self.files.iter().rev().find_map(last).unwrap_or(self.time_ms)
    }

    /// The time that was gone to.
    pub fn time_ms(&self) -> u64 {
        self.time_ms
    }

    /// The view at that time.
    pub fn view(&self) -> &View {
        &self.view
    }

    /// The last events until then, oldest first.
    pub fn events(&self) -> impl Iterator<Item = &Event> {
        self.events.iter()
    }

    /// Time of the next entry; `None` at the end.
    pub fn next_ms(&mut self) -> Option<u64> {
        while self.changes.is_empty() {
            let (_, path) = self.files.get(self.next_file)?;
            self.changes = read(path);
            self.next_file += 1;
        }
        self.changes.front().map(|change| change.time_ms)
    }

    /// Goes to a point in time, forwards or backwards.
    pub fn go_to(&mut self, time_ms: u64) {
        let time_ms = time_ms.max(self.files.first().map_or(0, |(first, _)| *first));
        // By their names: only if the clock was set back these are later than what is in the files.
        let file = self.files.partition_point(|(first, _)| *first <= time_ms).saturating_sub(1);
        if time_ms < self.time_ms || file > self.next_file {
            // Each file begins with a whole view.
            (self.next_file, self.time_ms) = (file, 0);
            self.changes.clear();
            self.events.clear();
        }
        while self.next_ms().is_some_and(|next| next <= time_ms) {
            self.step();
        }
        self.pass(time_ms);
    }

    /// Goes to the next entry with events. False if there is none: then it is at the end.
    pub fn go_to_event(&mut self) -> bool {
        while self.next_ms().is_some() {
            if self.step() {
                return true;
            }
        }
        false
    }

    /// Takes the next entry; tells whether it has events.
    fn step(&mut self) -> bool {
        let Some(change) = self.changes.pop_front() else { return false };
        self.pass(change.time_ms);
        self.view.apply(&change);
        let has_events = !change.events.is_empty();
        self.events.extend(change.events);
        let surplus = self.events.len().saturating_sub(MAX_EVENTS);
        self.events.drain(..surplus);
        has_events
    }

    fn pass(&mut self, time_ms: u64) {
        if self.time_ms > 0 {
            self.view.grow_older(time_ms.saturating_sub(self.time_ms) as f64 / 1000.0);
        }
        self.time_ms = time_ms;
    }
}

/// A file that has just been deleted is as good as an empty one.
fn read(path: &Path) -> VecDeque<Change> {
    let bytes = segments::read(path).unwrap_or_default();
    let changes = bytes.split(|byte| *byte == b'\n').filter_map(|line| serde_json::from_slice::<Change>(line).ok());
    changes.skip_while(|change| !change.is_whole).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::ProcessRow;
    use crate::events::What;

    /// A process that is on node N from second N on, four entries in each file.
    fn record(dir: &Path) {
        let view = |second: u64| {
            let process = ProcessRow {
                pid: 5,
                command: "job".into(),
                uid: 0,
                node: format!("ws{second}"),
                since_s: 0.0,
                cpu_s: 0.0,
                rss_bytes: 0,
                moves: 0,
                state: "running".into(),
                rules: Vec::new(),
                paging: None,
            };
            View { this_node: "ws1".into(), processes: vec![process], ..View::default() }
        };
        for first in [1, 5, 9] {
            let line = |second: u64| {
                let events = vec![Event { seq: second, time_ms: second * 1000, what: What::Stopped }];
                let change = if second == first {
                    Change::whole(second * 1000, &view(second), events)
                } else {
                    Change::between(&view(second - 1), &view(second), second * 1000, events)
                };
                serde_json::to_string(&change).unwrap() + "\n"
            };
            let text: String = (first..first + 4).map(line).collect();
            std::fs::write(dir.join(format!("{}.{}", first * 1000, segments::EXTENSION)), text).unwrap();
        }
    }

    #[test]
    fn any_point_in_time_can_be_reached() {
        let dir = tempfile::tempdir().unwrap();
        record(dir.path());
        let mut recording = Recording::open(dir.path()).unwrap();
        assert_eq!((recording.time_ms(), recording.end_ms()), (1000, 12_000));
        for (time_ms, node, since_s) in
            [(4500, "ws4", 0.5), (5000, "ws5", 0.0), (1000, "ws1", 0.0), (11_000, "ws11", 0.0), (6200, "ws6", 0.2), (20_000, "ws12", 8.0)]
        {
            recording.go_to(time_ms);
            let process = &recording.view().processes[0];
            assert_eq!((process.node.as_str(), recording.events().last().unwrap().seq), (node, node[2..].parse().unwrap()), "{time_ms}");
            assert!((process.since_s - since_s).abs() < 1e-9, "{time_ms}: {}", process.since_s);
        }
        assert_eq!(recording.next_ms(), None);
        recording.go_to(2500);
        assert!(recording.go_to_event() && recording.time_ms() == 3000);
    }

    #[test]
    fn torn_lines_and_empty_folders_are_no_trouble() {
        let dir = tempfile::tempdir().unwrap();
        assert!(Recording::open(dir.path()).is_err());
        record(dir.path());
        let file = dir.path().join(format!("5000.{}", segments::EXTENSION));
        let text = std::fs::read_to_string(&file).unwrap();
        std::fs::write(&file, &text[..text.len() - 10]).unwrap();
        let mut recording = Recording::open(dir.path()).unwrap();
        recording.go_to(8500);
        assert_eq!(recording.view().processes[0].node, "ws7");
        recording.go_to(9000);
        assert_eq!(recording.view().processes[0].node, "ws9");
    }
}
