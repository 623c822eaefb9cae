//! Why balancing skips a busy process of this home. Balancing and `explain` ask the same function.

use mosix_eligibility::batch;
use mosix_eligibility::eligible::AutoRules;
use mosix_policy::Stance;
use mosix_probe::ProcessSample;
use mosix_sys::procfs::{self, Stat, TICKS_PER_S};

use super::backoff::is_pinned;
use super::process_tree::{Family, Top, Tree};
use super::{Scheduler, measure, pools};

/// A process younger than this many periods may leave only once its communication has been measured.
const IPC_WAIT_PERIODS: f64 = 3.0;

pub(crate) const IS_PARENT: &str = "its children are judged separately, and it stays here as their parent: ask about them";
pub(crate) const IS_IDLE: &str = "it needs less than half a CPU";
pub(crate) const RUNS_SHORT_COMMANDS: &str = "its work is done by short commands, which end before balancing has measured them. They leave as a burst \
    if many run at once, or with their shell script if they run one after the other and mostly compute. Give each command more work, or move it with \
    `mosixctl migrate`";
pub(crate) const IS_TOO_LARGE: &str = "copying its memory would take longer than `timing.copy_ms` allows";

/// Only the cheap rules are checked here; `may_leave` checks the rest for the chosen process.
pub(crate) fn of(scheduler: &Scheduler, family: &Family<'_>, process: &ProcessSample, tree: &Tree) -> Option<&'static str> {
    let is_open = scheduler.constraints.stance.get() == Stance::Open;
    Some(if process.uid < scheduler.node.config.automatic.min_uid {
        "its user ID is below `automatic.min_uid`"
    } else if scheduler.jobs.borrow().holds(process.pid.cast_signed()) {
        "it is part of a burst, and waits to be placed"
    } else if is_open && tree.has_subtrees {
        IS_PARENT
    } else if awaits_ipc_measurement(scheduler, tree, measure::age_s(process)) {
        "it has just started, and waits a few periods until its communication has been measured"
    } else if is_open && [process.pid, tree.busiest].iter().any(|pid| scheduler.measured.phases.borrow().is_starting(*pid)) {
        "it is loading its libraries, which would take longer on another node; it can leave after that"
    } else if is_too_large(scheduler, tree) {
        IS_TOO_LARGE
    } else if is_pinned(scheduler, process.pid.into(), Some(process.comm)) {
        "its last move failed, and the next attempt is not due yet"
    } else if batch::system_of(process.pid.cast_signed()).is_some() {
        "it belongs to a job of a batch system"
    } else if is_open && family.line(process).nth(1).is_some_and(|parent| pools::is_starting(process, parent, pools::has_semaphores)) {
        "it looks like a new worker of a pool, and waits until it has opened the pool's semaphores or finished its start-up"
    } else {
        return None;
    })
}

impl Scheduler {
    /// The rules for automatic moves that apply to this process.
    pub(crate) fn rules_for(&self, pid: i32) -> AutoRules {
        self.measured.scripts.borrow().rules_for(pid.cast_unsigned(), &self.node.config.automatic)
    }
}

/// As [`of`], for a candidate's key. `None` for a guest.
pub(crate) fn of_key(scheduler: &Scheduler, key: u64) -> Option<&'static str> {
    let (trees, sample) = (scheduler.trees(), scheduler.measured.sample.borrow());
    let process = sample.processes.iter().find(|process| u64::from(process.pid) == key)?;
    of(scheduler, &Family::new(&sample.processes), process, trees.get(&Top::Process(process.pid))?)
}

/// Whether the reaped children of a process have computed for half a second in all, and none of its children is older than two seconds.
pub(crate) fn runs_short_commands(pid: i32) -> bool {
    let reaped_ticks = Stat::read(pid).ok().and_then(|stat| Some(stat.child_user_ticks()? + stat.child_system_ticks()?));
    let children = procfs::children(pid, pid).unwrap_or_default();
    // One that has ended meanwhile has no start time.
    let start_ns = |child: &i32| Some(Stat::read(*child).ok()?.start_ticks()? * (1_000_000_000 / TICKS_PER_S));
    reaped_ticks >= Some(TICKS_PER_S / 2)
        && !children.is_empty()
        && children.iter().filter_map(start_ns).all(|ns| measure::seconds_since(ns) < 2.0)
}

/// Whether a new process must wait until its communication has been measured. It waits for at most [`IPC_WAIT_PERIODS`].
fn awaits_ipc_measurement(scheduler: &Scheduler, tree: &Tree, age_s: f64) -> bool {
    scheduler.constraints.stance.get() == Stance::Open
        && age_s < IPC_WAIT_PERIODS * scheduler.params.period_s
        && !scheduler.measured.ipc.borrow().is_known(tree.busiest)
}

/// Whether copying the tree's memory would take too long for a move that is optional.
pub(crate) fn is_too_large(scheduler: &Scheduler, tree: &Tree) -> bool {
    !scheduler.must_shed() && scheduler.costs.borrow().copying_s(tree.rss_bytes) > scheduler.node.config.copy_timeout().as_secs_f64()
}
