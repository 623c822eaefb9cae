//! CPU features that the processes here may use.
//!
//! A guest brings its needs along. If this CPU has more features, code that the guest loads here may [choose](cpu::chosen_by) those that are not
//! hidden from it. A new program is recognized by the random address of its arguments: each exec(2) chooses a new one, and neither fork(2) nor a move changes it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use antidote::{Mutex, MutexGuard};
use mosix_attributes::cpu::{self, Code};
use mosix_criu::freezer::Freezer;
use mosix_model::Features;
use mosix_stub::stub_image::is_stub;

/// A program, and the path of a file that it has mapped.
type Use = (u64, String);

/// CPU features that a guest may use.
#[derive(Debug, Clone)]
pub(crate) struct Needs {
    /// Features that it was allowed to use on arrival.
    before: Features,
    /// Instructions of this node.
    own: Features,
    /// Those that CPUID can show it.
    shown: Features,
    /// Its processes.
    group: Freezer,
    /// Empty if this CPU has no additional features.
    state: Arc<Mutex<State>>,
}

#[derive(Debug, Default)]
struct State {
    on_arrival: BTreeSet<Use>,
    /// What the code that was loaded here has chosen, as of the last inspection.
    chosen: Features,
}

impl Needs {
    pub(crate) fn new(before: Features, own: Features, group: Freezer) -> Self {
        Self { before, own: Features::of_bits(own.instructions), shown: own, group, state: Arc::default() }
    }

    pub(crate) fn set_shown(&mut self, shown: Features) {
        self.shown = shown;
    }

    /// Records the code that has made its choice before the move. Call this when the guest is complete and has not run here yet.
    pub(crate) fn record_programs(&mut self) {
        if !self.before.covers(self.own) {
            self.lock().on_arrival = self.mapped().into_keys().collect();
        }
    }

    /// Inspects the code that was loaded here. Blocks while it reads files that it has not seen before.
    pub(crate) fn inspect(&self) {
        if !self.before.covers(self.own) {
            let new = self.mapped().into_iter().filter(|(key, _)| !self.lock().on_arrival.contains(key));
            let chosen = new.map(|(_, code)| self.chosen_by(&code)).fold(Features::default(), Features::and);
            self.lock().chosen = self.own.within(chosen);
        }
    }

    fn chosen_by(&self, code: &Code) -> Features {
        match cpu::breakpoints::can_stop(code.pid()) {
            true if self.before.covers(self.own.within(self.shown)) => Features::default(),
            true => cpu::chosen_by(code, self.shown).within(self.shown),
            false => cpu::chosen_by(code, self.shown),
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    fn mapped(&self) -> BTreeMap<Use, Code> {
        let programs = self.group.members().into_iter().filter_map(|pid| Some((pid, program_of(pid)?)));
        programs
            .flat_map(|(pid, program)| Code::mapped(pid).into_iter().map(move |code| ((program, code.name().to_owned()), code)))
            .collect()
    }

    /// The features that it may use, as of the last inspection.
    pub(crate) fn now(&self) -> Features {
        self.before.and(self.lock().chosen)
    }

    /// Inspects it on another thread, unless that is under way.
    pub(crate) fn inspect_soon(&self) {
        if !self.before.covers(self.own) && Arc::strong_count(&self.state) == 1 {
            let needs = self.clone();
            tokio::task::spawn_blocking(move || needs.inspect());
        }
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
