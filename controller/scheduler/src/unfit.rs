//! Nodes on which a process cannot be restored, because something is missing there, most often a file.
//!
//! A node that lacks one file of a directory, such as `/tmp`, usually lacks all of them, so other processes with files in that directory avoid it too. The
//! entry expires, because on NFS a new file may just be late; its lifetime doubles each time the finding repeats.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::{Duration, Instant};

use mosix_eligibility::facts::{NamedFile, descendants, named_files};
use mosix_policy::NodeId;
use mosix_probe::Comm;
use tokio::task::spawn_blocking;

use super::Scheduler;

/// Initial lifetime of an entry.
const LIFETIME: Duration = Duration::from_secs(60);
/// Limits the lifetime to about an hour.
const MAX_DOUBLINGS: u32 = 6;
/// Maximum number of entries for processes, and for paths.
const MAX_ENTRIES: usize = 10_000;

/// A process, identified by its policy key and its program; guests have no program.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ProcessRef {
    pub(crate) key: u64,
    pub(crate) program: Option<Comm>,
}

impl ProcessRef {
    /// Looks up the program in the last sample.
    pub(crate) fn of(scheduler: &Scheduler, key: u64) -> Self {
        let sample = scheduler.measured.sample.borrow();
        Self { key, program: sample.processes.iter().find(|process| u64::from(process.pid) == key).map(|process| process.comm) }
    }
}

/// Unfit nodes by process and by path, with expiry times.
#[derive(Debug, Default)]
pub(crate) struct Unfit {
    processes: BTreeMap<(u64, NodeId), (Option<Comm>, Instant)>,
    /// By [`NamedFile::place`].
    places: BTreeMap<(String, NodeId), Missing>,
}

#[derive(Debug, Clone, Copy)]
struct Missing {
    until: Instant,
    doublings: u32,
}

impl Unfit {
    /// Excludes `node` for a process, for the duration `lasts`.
    pub(crate) fn add(&mut self, who: ProcessRef, node: NodeId, lasts: Duration, now: Instant) {
        self.add_until(who, node, now + lasts, now);
    }

    fn add_until(&mut self, who: ProcessRef, node: NodeId, until: Instant, now: Instant) {
        if self.processes.len() >= MAX_ENTRIES {
            self.processes.retain(|_, (_, until)| *until > now);
        }
        if self.processes.len() < MAX_ENTRIES {
            let known = self.processes.get(&(who.key, node)).filter(|(program, _)| *program == who.program);
            self.processes.insert((who.key, node), (who.program, known.map_or(until, |(_, known)| until.max(*known))));
        }
    }

    /// Forgets the processes that have ended.
    pub(crate) fn retain(&mut self, lives: impl Fn(u64) -> bool) {
        self.processes.retain(|(key, _), _| lives(*key));
    }

    /// Records that these files of a process are missing on `node`.
    pub(crate) fn note_missing<'a>(&mut self, who: ProcessRef, node: NodeId, files: impl IntoIterator<Item = &'a NamedFile>, now: Instant) {
        // Several files in one place are one finding.
        for place in files.into_iter().map(NamedFile::place).collect::<BTreeSet<_>>() {
            let key = (place.to_owned(), node);
            if self.places.len() >= MAX_ENTRIES {
                self.places.retain(|_, missing| missing.until > now);
            }
            let doublings = self.places.get(&key).map_or(0, |missing| missing.doublings + 1).min(MAX_DOUBLINGS);
            let until = now + LIFETIME * 2_u32.pow(doublings);
            if self.places.len() < MAX_ENTRIES {
                self.places.insert(key, Missing { until, doublings });
            }
            self.add_until(who, node, until, now);
        }
    }

    /// Records that these files exist on `node`.
    pub(crate) fn note_present(&mut self, node: NodeId, files: &[NamedFile]) {
        let places = files.iter().filter(|_| !self.places.is_empty()).flat_map(places).map(|place| (place.to_owned(), node));
        for place in places.collect::<Vec<_>>() {
            self.places.remove(&place);
        }
    }

    /// Whether any path is recorded as missing on any node.
    pub(crate) fn knows_places(&self) -> bool {
        !self.places.is_empty()
    }

    /// Excludes, for a process with these files, all nodes on which one of them or a parent directory is recorded as missing.
    pub(crate) fn exclude_by_files(&mut self, who: ProcessRef, files: &[NamedFile], now: Instant) {
        let of = |place: &str| {
            let known = self.places.range((place.to_owned(), NodeId(0))..=(place.to_owned(), NodeId(u32::MAX)));
            known.filter(|(_, missing)| missing.until > now).map(|((_, node), missing)| (*node, missing.until)).collect::<Vec<_>>()
        };
        let found: Vec<(NodeId, Instant)> = files.iter().flat_map(places).flat_map(of).collect();
        found.into_iter().for_each(|(node, until)| self.add_until(who, node, until, now));
    }

    /// The nodes that are currently excluded for a process.
    pub(crate) fn nodes(&self, who: ProcessRef, now: Instant) -> Vec<NodeId> {
        let known = self.processes.range((who.key, NodeId(0))..=(who.key, NodeId(u32::MAX)));
        known.filter(|(_, (program, until))| *program == who.program && *until > now).map(|((_, node), _)| *node).collect()
    }
}

/// Whether the target is known to lack files in directories that a process uses. Descriptors in `stay` are ignored, because they are not reopened on the
/// target. All such nodes are recorded for later decisions.
pub(crate) async fn is_known_to_lack(scheduler: &Scheduler, who: ProcessRef, pid: i32, stay: BTreeSet<(i32, i32)>, target: NodeId) -> bool {
    if !scheduler.backoff.unfit.borrow().knows_places() {
        return false;
    }
    let found = spawn_blocking(move || named_files(&descendants(pid)?, &stay)).await;
    let files = found.ok().and_then(Result::ok).unwrap_or_default();
    let mut unfit = scheduler.backoff.unfit.borrow_mut();
    unfit.exclude_by_files(who, &files, Instant::now());
    unfit.nodes(who, Instant::now()).contains(&target)
}

/// Records a shim's check of which files of a process the target has.
pub(crate) fn learn(scheduler: &Scheduler, key: u64, target: NodeId, missing: &[NamedFile], present: &[NamedFile]) {
    let mut unfit = scheduler.backoff.unfit.borrow_mut();
    unfit.note_present(target, present);
    unfit.note_missing(ProcessRef::of(scheduler, key), target, missing, Instant::now());
}

/// The path of a file and its ancestors, except the root.
fn places(file: &NamedFile) -> impl Iterator<Item = &str> {
    Path::new(&file.path).ancestors().filter_map(Path::to_str).filter(|place| *place != "/")
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: ProcessRef = ProcessRef { key: 7, program: None };
    const OTHER: ProcessRef = ProcessRef { key: 8, program: None };

    fn files(paths: &[&str]) -> Vec<NamedFile> {
        paths.iter().map(|path| NamedFile { path: (*path).into(), is_dir: false, bytes: None }).collect()
    }

    #[test]
    fn a_process_is_not_sent_again_where_a_file_is_missing() {
        let (mut unfit, now) = (Unfit::default(), Instant::now());
        unfit.add(ONE, NodeId(2), LIFETIME, now);
        unfit.note_missing(ONE, NodeId(3), &files(&["/tmp/a"]), now);
        unfit.add(OTHER, NodeId(1), LIFETIME, now);
        assert_eq!(unfit.nodes(ONE, now), [NodeId(2), NodeId(3)]);
        assert_eq!(unfit.nodes(ProcessRef { program: Some(Comm::default()), ..ONE }, now), [], "another program with this pid");
        assert_eq!(unfit.nodes(ONE, now + LIFETIME), []);
    }

    #[test]
    fn a_lasting_entry_ends_only_with_its_process() {
        let (mut unfit, now) = (Unfit::default(), Instant::now());
        unfit.add(ONE, NodeId(2), 1000 * LIFETIME, now);
        unfit.note_missing(ONE, NodeId(2), &files(&["/tmp/a"]), now);
        unfit.retain(|key| key == ONE.key);
        assert_eq!(unfit.nodes(ONE, now + 999 * LIFETIME), [NodeId(2)]);
        unfit.retain(|key| key != ONE.key);
        assert_eq!(unfit.nodes(ONE, now), []);
    }

    #[test]
    fn other_processes_with_files_in_the_same_directory_avoid_the_node() {
        let (mut unfit, now) = (Unfit::default(), Instant::now());
        unfit.note_missing(ONE, NodeId(3), &files(&["/tmp/a"]), now);
        unfit.exclude_by_files(OTHER, &files(&["/home/x", "/tmpfs/y"]), now);
        assert_eq!(unfit.nodes(OTHER, now), [], "it has none there");
        unfit.exclude_by_files(OTHER, &files(&["/home/x", "/tmp/job/b"]), now);
        assert_eq!(unfit.nodes(OTHER, now), [NodeId(3)]);
    }

    #[test]
    fn repeated_findings_last_longer_and_present_files_clear_them() {
        let (mut unfit, now) = (Unfit::default(), Instant::now());
        let lasts = |unfit: &mut Unfit, later: Instant| {
            unfit.exclude_by_files(OTHER, &files(&["/tmp/b"]), later);
            let found = unfit.nodes(OTHER, later) == [NodeId(3)];
            unfit.processes.clear();
            found
        };
        unfit.note_missing(ONE, NodeId(3), &files(&["/tmp/a", "/tmp/job/a"]), now);
        assert!(lasts(&mut unfit, now) && !lasts(&mut unfit, now + LIFETIME));
        unfit.note_missing(ONE, NodeId(3), &files(&["/tmp/c"]), now);
        assert!(lasts(&mut unfit, now + LIFETIME) && !lasts(&mut unfit, now + 2 * LIFETIME));
        unfit.note_present(NodeId(3), &files(&["/tmp/job/d"]));
        assert!(!lasts(&mut unfit, now) && !unfit.knows_places());
    }
}
