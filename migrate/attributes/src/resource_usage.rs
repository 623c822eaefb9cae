//! Gives a parent the whole resource usage of its children, and a process its own peak memory and event counts: `wait4()`, `getrusage()` and `times()`.
//!
//! A kernel counts only what a task has used under it, and cannot be told the rest. So the parent gets a `ledger` of what is missing for each
//! child, and `thunks` that add it once the child is reaped.
//!
//! * A parent that moves with its children is credited at each move, by `Ledgers`.
//! * The [`Ancestors`] at home are credited when the group's root exits or is rebuilt. Until then the sum travels with the group (`unreported`).

mod ancestors;
mod events;
mod ledger;
mod table;
mod thunks;
mod unreported;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;

use mosix_protocol::agent::Usage;
use mosix_sys::procfs::{self, Stat, TICKS_PER_S, innermost_pid};
use serde::{Deserialize, Serialize};

pub use self::ancestors::{Ancestors, can_correct_wait4};
use self::events::Events;
pub(crate) use self::ledger::{FUNCTIONS, Ledger, Sites};
pub(crate) use self::table::Table;
pub(crate) use self::unreported::Unreported;
use crate::owners::{Owner, Survey};
use crate::side_file::SideFile;
use crate::sys;

const TICK_US: i64 = 1_000_000 / TICKS_PER_S.cast_signed();
/// Less CPU time than this, the resolution of `/proc`, is no reason to patch a process.
const MIN_CPU_US: i64 = TICK_US;
/// The same for memory that a process has freed since its peak. A restore itself needs about as much.
const MIN_FREED_KIB: i64 = 8 << 10;
/// The same for each kind of event. A move itself causes thousands of page faults.
const MIN_EVENTS: i64 = 10_000;

/// What this kernel has counted for a process and its reaped children. `/proc` lacks the peak of those.
fn counted(pid: i32) -> Usage {
    let read = || {
        let (stat, us) = (Stat::read(pid).ok()?, |ticks: u64| ticks.cast_signed() * TICK_US);
        let system = us(stat.system_ticks()?);
        let user = sys::cpu_time_ns(pid).map_or(us(stat.user_ticks()?), |total| total.cast_signed() / 1000 - system);
        Some(Usage::new(user + us(stat.child_user_ticks()?), system + us(stat.child_system_ticks()?), resident_kib(pid).1))
    };
    read().unwrap_or_default() + Events::of(pid).total()
}

/// At present, and at most.
fn resident_kib(pid: i32) -> (i64, i64) {
    let status = procfs::leader_text(pid, "status").unwrap_or_default();
    ["VmRSS", "VmHWM"].map(|name| procfs::number(&status, name).unwrap_or(0)).into()
}

/// Restored `processes` with the zombies and stubs below them, which the source has counted, too.
fn with_descendants(processes: &[i32]) -> Vec<i32> {
    let (mut all, mut unvisited) = (BTreeSet::new(), processes.to_vec());
    while let Some(pid) = unvisited.pop() {
        if all.insert(pid) {
            unvisited.extend(procfs::children(pid, pid).unwrap_or_default());
        }
    }
    all.into_iter().collect()
}

/// For each parent, its children among `processes`, each with the count of its whole subtree. Children are named by their PIDs at home.
fn count_children(processes: &[i32]) -> BTreeMap<i32, BTreeMap<i32, Usage>> {
    let parent = |&pid: &i32| Some((pid, (Stat::of_thread(pid, pid).ok()?.ppid()?, innermost_pid(pid)?)));
    let parents: BTreeMap<i32, (i32, i32)> = processes.iter().filter_map(parent).collect();
    let link = |pid: &i32| parents.get(pid).filter(|(parent, _)| parents.contains_key(parent));
    let mut all: BTreeMap<i32, BTreeMap<i32, Usage>> = BTreeMap::new();
    for pid in processes.iter().filter(|pid| link(pid).is_some()) {
        let own = counted(*pid);
        for (parent, child) in std::iter::successors(link(pid), |(parent, _)| link(parent)).take(processes.len()) {
            let sum = all.entry(*parent).or_default().entry(*child).or_default();
            *sum = *sum + own;
        }
    }
    all
}

/// The counts at the source.
#[derive(Debug, Serialize, Deserialize)]
struct Carried {
    ledger: Ledger,
    peak_kib: i64,
    #[serde(default)]
    events: Events,
    children: BTreeMap<i32, Usage>,
}

impl SideFile for Carried {
    const NAME: &str = "resource-usage";
    const SUBJECT: &str = "the resource usage";
}

/// The tables of the restored processes.
pub(crate) fn tables(images_dir: &Path) -> io::Result<BTreeMap<i32, Table>> {
    let read = |(pid, Carried { ledger, .. })| Some((pid, ledger.fresh_table(pid).ok()?));
    Ok(Carried::load(images_dir)?.into_iter().filter_map(read).collect())
}

/// The ledgers of a group, by PID on this node.
#[derive(Debug)]
pub(crate) struct Ledgers {
    processes: Vec<i32>,
    present: Vec<(i32, Ledger)>,
    missing: Vec<(i32, Sites)>,
}

impl Owner for Ledgers {
    fn examine(survey: &Survey) -> Self {
        let processes: Vec<i32> = survey.processes.iter().map(|process| process.pid).collect();
        let (children, mut present, mut missing) = (count_children(&processes), Vec::new(), Vec::new());
        for (pid, sites) in survey.patchable().filter_map(|(pid, plan)| Some((pid, plan?.usage.clone()?))) {
            let (now, peak) = resident_kib(pid);
            if let Some(ledger) = Ledger::find(pid, &sites) {
                present.push((pid, ledger));
            } else if peak - now >= MIN_FREED_KIB
                || Events::of(pid).total().events.iter().any(|count| *count >= MIN_EVENTS)
                || children.get(&pid).is_some_and(|all| all.values().any(|one| one.cpu_us() >= MIN_CPU_US))
            {
                missing.push((pid, sites));
            }
        }
        Self { processes, present, missing }
    }

    fn make_room(&self) -> Vec<(i32, io::Result<()>)> {
        self.missing.iter().map(|(pid, sites)| (*pid, Ledger::create(*pid, sites).map(drop))).collect()
    }

    fn capture(&self, dir: &Path) -> io::Result<()> {
        let mut children = count_children(if self.present.is_empty() { &[] } else { &self.processes });
        let carried = |(pid, ledger): &(i32, Ledger)| {
            let (events, children) = (Events::of(*pid), children.remove(pid).unwrap_or_default());
            Some((innermost_pid(*pid)?, Carried { ledger: ledger.clone(), peak_kib: resident_kib(*pid).1, events, children }))
        };
        Carried::store(&self.present.iter().filter_map(carried).collect(), dir)
    }

    fn apply(processes: &[i32], dir: &Path) -> Vec<String> {
        let here = std::cell::LazyCell::new(|| count_children(&with_descendants(processes)));
        Carried::apply(processes, dir, |pid, Carried { ledger, peak_kib, events, children }| {
            ledger.connect(pid)?;
            ledger.update(pid, |table| {
                let restoring = Events::of(pid);
                table.own = table.own + Usage::new(0, 0, *peak_kib) + events.own - restoring.own;
                table.credit(table::REAPED, events.reaped - restoring.reaped);
                for (child, before) in children {
                    table.credit(*child, *before - here.get(&pid).and_then(|all| all.get(child)).copied().unwrap_or_default());
                }
            })
        })
    }
}

#[cfg(test)]
mod tests;
