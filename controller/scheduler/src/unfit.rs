//! Nodes on which a process cannot be restored, because something is missing there, most often a file.
//!
//! A node that lacks one file of a folder, such as `/tmp`, most often lacks all of them. So other processes with files there are not sent to it, either, for a while that doubles each
//! time this is found again: on NFS a new file may only be late.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::{Duration, Instant};

use mosix_engine::facts::{NamedFile, descendants, named_files};
use mosix_policy::NodeId;
use mosix_probe::Comm;
use tokio::task::spawn_blocking;

use super::Scheduler;

/// The first time.
const LASTS: Duration = Duration::from_secs(60);
/// No longer than an hour.
const MAX_DOUBLINGS: u32 = 6;
/// Processes that are remembered, and places.
const MAX_ENTRIES: usize = 10_000;

/// A process, by its policy key and its program; guests have none.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Who {
    pub(crate) key: u64,
    pub(crate) program: Option<Comm>,
}

impl Who {
    /// As last measured.
    pub(crate) fn of(scheduler: &Scheduler, key: u64) -> Self {
        let sample = scheduler.measured.sample.borrow();
        Self { key, program: sample.processes.iter().find(|process| u64::from(process.pid) == key).map(|process| process.comm) }
    }
}

/// What is missing where, and until when that counts.
#[derive(Debug, Default)]
pub(crate) struct Unfit {
    processes: BTreeMap<(u64, NodeId), (Option<Comm>, Instant)>,
    /// By [`NamedFile::place`].
    places: BTreeMap<(String, NodeId), Missing>,
}

#[derive(Debug, Clone, Copy)]
struct Missing {
    until: Instant,
    times: u32,
}

impl Unfit {
    /// The process cannot go to `node`, for so long.
    pub(crate) fn add(&mut self, who: Who, node: NodeId, lasts: Duration, now: Instant) {
        self.add_until(who, node, now + lasts, now);
    }

    fn add_until(&mut self, who: Who, node: NodeId, until: Instant, now: Instant) {
        if self.processes.len() >= MAX_ENTRIES {
            self.processes.retain(|_, (_, until)| *until > now);
        }
        if self.processes.len() < MAX_ENTRIES {
            self.processes.insert((who.key, node), (who.program, until));
        }
    }

    /// These files of the process are missing on `node`.
    pub(crate) fn miss<'a>(&mut self, who: Who, node: NodeId, files: impl IntoIterator<Item = &'a NamedFile>, now: Instant) {
        for file in files {
            let key = (file.place().to_owned(), node);
            if self.places.len() >= MAX_ENTRIES {
                self.places.retain(|_, missing| missing.until > now);
            }
            let times = self.places.get(&key).map_or(0, |missing| missing.times + 1).min(MAX_DOUBLINGS);
            let until = now + LASTS * 2_u32.pow(times);
            if self.places.len() < MAX_ENTRIES {
                self.places.insert(key, Missing { until, times });
            }
            self.add_until(who, node, until, now);
        }
    }

    /// All of these files are on `node`.
    pub(crate) fn has(&mut self, node: NodeId, files: &[NamedFile]) {
        let places = files.iter().filter(|_| !self.places.is_empty()).flat_map(places).map(|place| (place.to_owned(), node));
        for place in places.collect::<Vec<_>>() {
            self.places.remove(&place);
        }
    }

    /// Something is missing somewhere.
    pub(crate) fn knows_places(&self) -> bool {
        !self.places.is_empty()
    }

    /// The process has these files: from now on it is left out where others of their places are missing.
    pub(crate) fn compare(&mut self, who: Who, files: &[NamedFile], now: Instant) {
        let of = |place: &str| {
            let known = self.places.range((place.to_owned(), NodeId(0))..=(place.to_owned(), NodeId(u32::MAX)));
            known.filter(|(_, missing)| missing.until > now).map(|((_, node), missing)| (*node, missing.until)).collect::<Vec<_>>()
        };
        let found: Vec<(NodeId, Instant)> = files.iter().flat_map(places).flat_map(of).collect();
        found.into_iter().for_each(|(node, until)| self.add_until(who, node, until, now));
    }

    /// Where it should not be sent.
    pub(crate) fn nodes(&self, who: Who, now: Instant) -> Vec<NodeId> {
        let known = self.processes.range((who.key, NodeId(0))..=(who.key, NodeId(u32::MAX)));
        known.filter(|(_, (program, until))| *program == who.program && *until > now).map(|((_, node), _)| *node).collect()
    }
}

/// Whether the target is known to lack files of the same places as those of a process. Descriptors in `stay` are not opened there. The balancer knows of all such nodes
/// from now on.
pub(crate) async fn is_known_to_lack(scheduler: &Scheduler, who: Who, pid: i32, stay: BTreeSet<(i32, i32)>, target: NodeId) -> bool {
    if !scheduler.backoff.unfit.borrow().knows_places() {
        return false;
    }
    let found = spawn_blocking(move || named_files(&descendants(pid)?, &stay)).await;
    let files = found.ok().and_then(Result::ok).unwrap_or_default();
    let mut unfit = scheduler.backoff.unfit.borrow_mut();
    unfit.compare(who, &files, Instant::now());
    unfit.nodes(who, Instant::now()).contains(&target)
}

/// A shim has asked the target for the files of a process.
pub(crate) fn learn(scheduler: &Scheduler, key: u64, target: NodeId, missing: &[NamedFile], present: &[NamedFile]) {
    let mut unfit = scheduler.backoff.unfit.borrow_mut();
    unfit.has(target, present);
    unfit.miss(Who::of(scheduler, key), target, missing, Instant::now());
}

/// The file and the folders above it, but for the root.
fn places(file: &NamedFile) -> impl Iterator<Item = &str> {
    Path::new(&file.path).ancestors().filter_map(Path::to_str).filter(|place| *place != "/")
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: Who = Who { key: 7, program: None };
    const OTHER: Who = Who { key: 8, program: None };

    fn files(paths: &[&str]) -> Vec<NamedFile> {
        paths.iter().map(|path| NamedFile { path: (*path).into(), is_dir: false, bytes: None }).collect()
    }

    #[test]
    fn a_process_is_not_sent_again_where_a_file_is_missing() {
        let (mut unfit, now) = (Unfit::default(), Instant::now());
        unfit.add(ONE, NodeId(2), LASTS, now);
        unfit.miss(ONE, NodeId(3), &files(&["/tmp/a"]), now);
        unfit.add(OTHER, NodeId(1), LASTS, now);
        assert_eq!(unfit.nodes(ONE, now), [NodeId(2), NodeId(3)]);
        assert_eq!(unfit.nodes(Who { program: Some(Comm::default()), ..ONE }, now), [], "another program with this pid");
        assert_eq!(unfit.nodes(ONE, now + LASTS), []);
    }

    #[test]
    fn nor_are_others_with_files_in_the_same_folder() {
        let (mut unfit, now) = (Unfit::default(), Instant::now());
        unfit.miss(ONE, NodeId(3), &files(&["/tmp/a"]), now);
        unfit.compare(OTHER, &files(&["/home/x", "/tmpfs/y"]), now);
        assert_eq!(unfit.nodes(OTHER, now), [], "it has none there");
        unfit.compare(OTHER, &files(&["/home/x", "/tmp/job/b"]), now);
        assert_eq!(unfit.nodes(OTHER, now), [NodeId(3)]);
    }

    #[test]
    fn what_is_found_again_lasts_longer_and_what_is_seen_there_is_forgotten() {
        let (mut unfit, now) = (Unfit::default(), Instant::now());
        let lasts = |unfit: &mut Unfit, later: Instant| {
            unfit.compare(OTHER, &files(&["/tmp/b"]), later);
            let found = unfit.nodes(OTHER, later) == [NodeId(3)];
            unfit.processes.clear();
            found
        };
        unfit.miss(ONE, NodeId(3), &files(&["/tmp/a"]), now);
        assert!(lasts(&mut unfit, now) && !lasts(&mut unfit, now + LASTS));
        unfit.miss(ONE, NodeId(3), &files(&["/tmp/c"]), now);
        assert!(lasts(&mut unfit, now + LASTS) && !lasts(&mut unfit, now + 2 * LASTS));
        unfit.has(NodeId(3), &files(&["/tmp/job/d"]));
        assert!(!lasts(&mut unfit, now) && !unfit.knows_places());
    }
}
