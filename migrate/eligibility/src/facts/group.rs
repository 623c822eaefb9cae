//! The facts of a group: a process with all that descend from it.

use std::collections::BTreeSet;

use mosix_attributes::inside;

use super::{Facts, FactsError, Proc, alone, confirm, is_alive, objects, share, system_v};

/// A process and its descendants. Most groups are of one.
#[derive(Debug, Clone, PartialEq)]
pub struct Group {
    /// The process from which all others descend.
    pub root: Facts,
    /// The others, parents before their children.
    pub others: Vec<Facts>,
    /// Children that have ended, whether or not their parents have noticed: CRIU carries what is left of them.
    pub ended: Vec<i32>,
}

impl Group {
    /// A process alone.
    #[must_use]
    pub fn of_one(root: Facts) -> Self {
        Self { root, others: Vec::new(), ended: Vec::new() }
    }

    /// All, the root first.
    pub fn members(&self) -> impl Iterator<Item = &Facts> {
        std::iter::once(&self.root).chain(&self.others)
    }

    /// The same, to be changed.
    pub fn members_mut(&mut self) -> impl Iterator<Item = &mut Facts> {
        std::iter::once(&mut self.root).chain(&mut self.others)
    }

    /// Has the processes tell what nobody else can find out. Each is stopped for some 100 us.
    pub fn ask(&mut self) {
        let pids: Vec<i32> = self.members().filter(|member| is_alive(member)).map(|member| member.pid).collect();
        let mut told = inside::ask(&pids);
        self.members_mut().for_each(|member| member.inside = told.remove(&member.pid).unwrap_or_default());
    }
}

/// Reads the facts of `pid` and of all its descendants, as [`collect`] does. One that is born meanwhile may be missing, but not of a group that
/// is frozen.
///
/// # Errors
/// As [`collect`].
pub fn collect_group(pid: i32) -> Result<Group, FactsError> {
    collect_trees(pid, &[], |_| false, &BTreeSet::new())
}

/// The same with the trees of `siblings` as further members. The descriptors of the processes that the caller is going to ignore need not be
/// looked at. It is also going to remove the members that are `stubs`.
pub(crate) fn collect_trees(pid: i32, siblings: &[i32], is_ignored: fn(i32) -> bool, stubs: &BTreeSet<i32>) -> Result<Group, FactsError> {
    let mut group = Group::of_one(alone(pid)?);
    let mut next = 0;
    let mut waiting = [&group.root.children, siblings].concat();
    loop {
        for child in std::mem::take(&mut waiting) {
            match alone(child) {
                Ok(facts) if is_alive(&facts) => group.others.push(facts),
                Ok(_) | Err(FactsError::Gone { .. }) => group.ended.push(child),
                Err(error) => return Err(error),
            }
        }
        let Some(member) = group.others.get(next) else { break };
        waiting.clone_from(&member.children);
        next += 1;
    }
    if is_alive(&group.root) {
        share::survey(&mut group.members_mut().collect::<Vec<_>>(), is_ignored, stubs)?;
        objects::survey(&mut group.members_mut().collect::<Vec<_>>())?;
        system_v::survey(&mut group.members_mut().collect::<Vec<_>>());
    }
    confirm(&mut group.root)?;
    let mut living = Vec::with_capacity(group.others.len());
    for mut member in std::mem::take(&mut group.others) {
        match confirm(&mut member) {
            Ok(()) if is_alive(&member) => living.push(member),
            Ok(()) | Err(FactsError::Gone { .. }) => group.ended.push(member.pid),
            Err(error) => return Err(error),
        }
    }
    group.others = living;
    Ok(group)
}

/// The pids of `pid` and of all its descendants, parents before their children.
///
/// # Errors
/// `pid` has ended.
pub fn descendants(pid: i32) -> Result<Vec<i32>, FactsError> {
    /// The kernel's maximum of `kernel.pid_max`.
    const PID_MAX_LIMIT: usize = 1 << 22;
    descendants_up_to(pid, PID_MAX_LIMIT)
}

/// The same, failing for a tree of more than `limit` processes.
pub(super) fn descendants_up_to(pid: i32, limit: usize) -> Result<Vec<i32>, FactsError> {
    let mut pids = vec![pid];
    let mut next = 0;
    while let Some(&parent) = pids.get(next) {
        match children_of(parent) {
            Ok(children) => pids.extend(children),
            Err(FactsError::Gone { .. }) if parent != pid => {}
            Err(error) => return Err(error),
        }
        if pids.len() > limit {
            return Err(FactsError::TooMany { pid, what: "processes in its tree", limit });
        }
        next += 1;
    }
    Ok(pids)
}

fn children_of(pid: i32) -> Result<Vec<i32>, FactsError> {
    let proc = Proc { pid };
    let threads: Vec<super::Thread> =
        proc.numbers("task")?.into_iter().map(|tid| super::Thread { tid, ..super::Thread::default() }).collect();
    super::children(&proc, &threads)
}
