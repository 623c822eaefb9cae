//! CPU features that the processes here may use.
//!
//! A process needs the features of the node on which its program was started (`mosix_policy::Features`). For a program that was started
//! here these are known. A guest brings its needs along; if this CPU has more features and the guest starts a program here, that program
//! may use them. A new program is recognized by the random address of its arguments: each exec(2) chooses a new one, and neither fork(2)
//! nor a move changes it. The same holds for a library that is loaded here and asks the CPU itself ([`Libraries`]).

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use mosix_criu::freezer::Freezer;
use mosix_model::Features;
use mosix_stub::stub_image::is_stub;

use super::libraries::Libraries;

/// CPU features that a guest may use.
#[derive(Debug, Clone)]
pub(crate) struct Needs {
    /// Features that it was allowed to use on arrival.
    before: Features,
    /// Features of this node.
    own: Features,
    /// Its processes.
    group: Freezer,
    /// Programs that it had on arrival, by the random address of their arguments. Empty if this CPU has no additional features.
    programs: BTreeSet<u64>,
    /// Libraries that it had on arrival, or that have been inspected. Empty if this CPU has no additional features.
    libraries: Arc<Mutex<Libraries>>,
    /// It has loaded a library here that asks the CPU for its features.
    has_asked: Arc<AtomicBool>,
}

impl Needs {
    pub(crate) fn new(before: Features, own: Features, group: Freezer) -> Self {
        Self { before, own, group, programs: BTreeSet::new(), libraries: Arc::default(), has_asked: Arc::default() }
    }

    /// Call this when the guest is complete and has not run yet.
    pub(crate) fn record_programs(&mut self) {
        if !self.before.covers(self.own) {
            self.programs = self.group.members().into_iter().filter_map(program_of).collect();
            *self.libraries() = Libraries::of(&self.group.members());
        }
    }

    /// Inspects the libraries that were loaded here, unless `granted` covers this CPU anyway. Blocks.
    pub(crate) fn inspect_libraries(&self, granted: Features) {
        if !granted.covers(self.own) && self.libraries().inspect(&self.processes()) {
            self.has_asked.store(true, Ordering::Relaxed);
        }
    }

    /// Whether [`Self::inspect_libraries`] has something to do.
    pub(crate) fn has_new_libraries(&self, granted: Features) -> bool {
        !granted.covers(self.own) && self.libraries().has_news(&self.processes())
    }

    fn libraries(&self) -> MutexGuard<'_, Libraries> {
        self.libraries.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn processes(&self) -> Vec<i32> {
        self.group.members().into_iter().filter(|pid| !is_stub(*pid)).collect()
    }

    /// The features that it may use now.
    pub(crate) fn now(&self) -> Features {
        let is_new = |pid| program_of(pid).is_some_and(|program| !self.programs.contains(&program));
        let has_chosen = || self.has_asked.load(Ordering::Relaxed) || self.group.members().into_iter().any(is_new);
        if self.before.covers(self.own) || !has_chosen() { self.before } else { self.before.and(self.own) }
    }
}

/// Identifies the program of a process. `None` if the process has ended, or is a stub.
fn program_of(pid: i32) -> Option<u64> {
    if is_stub(pid) {
        return None;
    }
    // The address of the arguments. `auxv` has random bytes, too, but reading it would block while
    // a program is being started, which may itself wait for its files.
    Some(mosix_sys::procfs::Stat::read(pid).ok()?.arguments()?.start).filter(|at| *at != 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fork_is_the_same_program_and_an_exec_another() {
        let own = program_of(std::process::id() as i32).unwrap();
        let mut other = std::process::Command::new("sleep").arg("60").spawn().unwrap();
        // During exec(2) there is no address for a moment.
        let found = std::iter::repeat_with(|| program_of(other.id() as i32)).find(Option::is_some).flatten();
        other.kill().unwrap();
        other.wait().unwrap();
        assert!(found.is_some_and(|found| found != own));
    }
}
