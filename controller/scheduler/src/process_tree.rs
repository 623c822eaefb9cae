//! Units of migration: a process with all its descendants.
//!
//! Most processes that want a CPU have no children and form a tree of one. A child moves alone while its parent stays, unless it shares a resource that cannot
//! be shared between nodes, such as memory (Python's `multiprocessing`). Once an inspection has found that, it is *bound* and moves with its parent.
//!
//! The tree of a guest's first process is identified by its agent. Children are split off a guest only if several of its processes want a CPU: moving the whole
//! guest is cheaper than keeping a stub for the child beside it and another deputy at home.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use mosix_probe::{Comm, ProcessSample};

/// Maximum number of ancestors to follow. A sample is not atomic, so parent links may form a cycle.
const MAX_DEPTH: usize = 64;

/// A process and its descendants, of which at least one wants a CPU.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Tree {
    /// Threads that want a CPU.
    pub(crate) demand: f64,
    /// CPUs actually used by the processes that want one.
    pub(crate) cpu_rate: f64,
    /// Total CPU time of the processes that want a CPU.
    pub(crate) cpu_ns: u64,
    /// Pid of the process with the highest demand.
    pub(crate) busiest: u32,
    /// Memory of all its processes, including swap; shared memory counts once.
    pub(crate) rss_bytes: u64,
    /// The tree has subtrees that can move on their own, so it stays.
    pub(crate) has_subtrees: bool,
}

impl Tree {
    /// How many CPUs it can use at once.
    pub(crate) fn cpus(&self) -> u16 {
        (self.demand.round() as u16).max(1)
    }
}

/// The root of a tree.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Top {
    /// A process of this node.
    Process(u32),
    /// The agent of a guest: the parent of its first process. Agents are not in samples.
    Agent(u32),
}

/// Finds all trees of a sample that contain a `wanting` process. A `bound` process belongs to its parent's tree.
pub(crate) fn find(
    processes: &[ProcessSample],
    wanting: impl Fn(&ProcessSample) -> bool,
    bound: impl Fn(&ProcessSample) -> bool,
) -> BTreeMap<Top, Tree> {
    let mut trees: BTreeMap<Top, Tree> = BTreeMap::new();
    if !processes.iter().any(&wanting) {
        return trees;
    }
    let family = Family::new(processes);
    let crowded = family.crowded(processes.iter().filter(|process| wanting(process)));
    let bound = |process: &ProcessSample| bound(process) || family.agent(process).is_some_and(|agent| !crowded.contains(&agent));
    let mut most: HashMap<Top, f64> = HashMap::new();
    for process in processes.iter().filter(|process| wanting(process)) {
        let top = family.top(process, bound);
        let (tree, most) = (trees.entry(top).or_default(), most.entry(top).or_insert(-1.0));
        if process.demand > *most {
            (tree.busiest, *most) = (process.pid, process.demand);
        }
        tree.demand += process.demand;
        tree.cpu_rate += process.cpu_rate;
        tree.cpu_ns = tree.cpu_ns.saturating_add(process.cpu_ns);
    }
    let mut most_shared: HashMap<Top, u64> = HashMap::new();
    for process in processes {
        let mut above = family.tops(process).filter(|top| trees.contains_key(top));
        let (own, next) = (above.next(), above.next());
        drop(above);
        if let Some((top, tree)) = own.and_then(|top| Some((top, trees.get_mut(&top)?))) {
            // Assume that the process with the most shared memory maps all of the tree's shared memory.
            let (shared, most) = (process.rss_file_bytes.saturating_add(process.rss_shared_bytes), most_shared.entry(top).or_default());
            let alone = process.rss_bytes.saturating_sub(shared).saturating_add(process.swap_bytes);
            tree.rss_bytes = tree.rss_bytes.saturating_add(alone).saturating_add(shared.saturating_sub(*most));
            *most = shared.max(*most);
        }
        if let Some(tree) = next.and_then(|top| trees.get_mut(&top)) {
            tree.has_subtrees = true;
        }
    }
    trees
}

/// Children of one parent with the same command name, such as the workers of a pool. If one of them cannot move alone, neither can the others, including future
/// ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SiblingGroup {
    pub(crate) parent: u32,
    comm: Comm,
}

impl SiblingGroup {
    pub(crate) fn of(process: &ProcessSample) -> Self {
        Self { parent: process.ppid, comm: process.comm }
    }
}

/// Parent links between the processes of a sample.
pub struct Family<'a> {
    by_pid: HashMap<u32, &'a ProcessSample>,
}

impl<'a> Family<'a> {
    /// Indexes the processes by pid.
    pub fn new(processes: &'a [ProcessSample]) -> Self {
        Self { by_pid: processes.iter().map(|process| (process.pid, process)).collect() }
    }

    pub(crate) fn get(&self, pid: u32) -> Option<&'a ProcessSample> {
        self.by_pid.get(&pid).copied()
    }

    /// The process and its ancestors, nearest first.
    pub fn line<'b>(&'b self, process: &'a ProcessSample) -> impl Iterator<Item = &'a ProcessSample> + use<'a, 'b> {
        std::iter::successors(Some(process), |process| self.by_pid.get(&process.ppid).copied()).take(MAX_DEPTH)
    }

    /// Roots of all trees to which a process could belong, smallest tree first.
    fn tops(&self, process: &'a ProcessSample) -> impl Iterator<Item = Top> {
        self.line(process).map(|member| self.as_top(member))
    }

    fn as_top(&self, process: &ProcessSample) -> Top {
        let is_first = process.nested && !self.by_pid.contains_key(&process.ppid);
        if is_first { Top::Agent(process.ppid) } else { Top::Process(process.pid) }
    }

    /// Agents of guests in which several processes want a CPU.
    fn crowded(&self, wanting: impl Iterator<Item = &'a ProcessSample>) -> BTreeSet<u32> {
        let mut agents: Vec<u32> = wanting.filter_map(|process| self.agent(process)).collect();
        agents.sort_unstable();
        agents.windows(2).filter(|pair| pair[0] == pair[1]).map(|pair| pair[0]).collect()
    }

    /// Pid of the agent, if the process belongs to a guest. For a process in an unrelated pid namespace the result matches no guest.
    pub(crate) fn agent(&self, process: &'a ProcessSample) -> Option<u32> {
        self.line(process).take_while(|member| member.nested).last().map(|top| top.ppid)
    }

    /// The root of the tree with which a process moves.
    pub(crate) fn top(&self, process: &'a ProcessSample, bound: impl Fn(&ProcessSample) -> bool) -> Top {
        let top = self.line(process).find(|member| !bound(member) || !self.by_pid.contains_key(&member.ppid));
        self.as_top(top.unwrap_or(process))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn process(pid: u32, ppid: u32, demand: f64) -> ProcessSample {
        ProcessSample { pid, ppid, demand, cpu_ns: 10, rss_bytes: 100, ..ProcessSample::default() }
    }

    fn nested(pid: u32, ppid: u32, demand: f64) -> ProcessSample {
        ProcessSample { nested: true, ..process(pid, ppid, demand) }
    }

    fn trees(processes: &[ProcessSample], bound: &[u32]) -> BTreeMap<Top, Tree> {
        find(processes, |process| process.demand >= 0.5, |process| bound.contains(&process.pid))
    }

    fn tree(busiest: u32, demand: f64, wanting: u64, all: u64, has_subtrees: bool) -> Tree {
        Tree { demand, cpu_rate: 0.0, cpu_ns: 10 * wanting, busiest, rss_bytes: 100 * all, has_subtrees }
    }

    #[test]
    fn busy_children_move_alone_with_their_sleeping_descendants() {
        let all = [process(1, 0, 0.0), process(5, 1, 0.0), process(6, 5, 1.0), process(7, 5, 3.7), process(8, 7, 0.1)];
        let found = trees(&all, &[]);
        assert_eq!(found, BTreeMap::from([(Top::Process(6), tree(6, 1.0, 1, 1, false)), (Top::Process(7), tree(7, 3.7, 1, 2, false))]));
        assert_eq!(found[&Top::Process(7)].cpus(), 4);
        assert!(trees(&all[..2], &[]).is_empty());
    }

    #[test]
    fn bound_children_move_with_their_parent_unless_it_has_free_subtrees() {
        let all = [process(5, 1, 0.0), process(6, 5, 1.0), process(7, 5, 1.0)];
        assert_eq!(trees(&all, &[6, 7]), BTreeMap::from([(Top::Process(5), tree(6, 2.0, 2, 3, false))]));
        let half = trees(&all, &[6]);
        assert_eq!(half, BTreeMap::from([(Top::Process(5), tree(6, 1.0, 1, 2, true)), (Top::Process(7), tree(7, 1.0, 1, 1, false))]));
        // The parent is not in the sample, so the process is its own root.
        assert_eq!(trees(&all[1..2], &[6]).into_keys().collect::<Vec<_>>(), [Top::Process(6)]);
    }

    #[test]
    fn a_guests_orphans_go_with_its_first_process() {
        let all = [process(3, 1, 1.0), nested(10, 9, 0.0), nested(11, 10, 0.0), nested(12, 9, 1.0), nested(20, 19, 1.0)];
        let found = trees(&all, &[]);
        let guests = [(Top::Agent(9), tree(12, 1.0, 1, 3, false)), (Top::Agent(19), tree(20, 1.0, 1, 1, false))];
        assert_eq!(found, [(Top::Process(3), tree(3, 1.0, 1, 1, false))].into_iter().chain(guests).collect());
    }

    #[test]
    fn a_guest_splits_only_if_several_processes_are_busy() {
        let all = [nested(10, 9, 0.0), nested(11, 10, 1.0), nested(12, 10, 1.0), nested(20, 19, 0.0), nested(21, 20, 1.0)];
        let alone = |pid| (Top::Process(pid), tree(pid, 1.0, 1, 1, false));
        assert_eq!(trees(&all, &[]), BTreeMap::from([alone(11), alone(12), (Top::Agent(19), tree(21, 1.0, 1, 2, false))]));
        assert_eq!(trees(&all[..3], &[11, 12]), BTreeMap::from([(Top::Agent(9), tree(11, 2.0, 2, 3, false))]));
    }

    #[test]
    fn shared_memory_counts_once_and_swap_counts() {
        let member = |pid, shared, swap_bytes| ProcessSample { rss_shared_bytes: shared, swap_bytes, ..process(pid, 5, 0.0) };
        let all = [process(5, 1, 1.0), member(6, 90, 0), member(7, 80, 7)];
        assert_eq!(trees(&all, &[])[&Top::Process(5)].rss_bytes, 100 + 100 + (20 + 7));
    }

    #[test]
    fn a_cycle_of_parents_terminates() {
        assert_eq!(trees(&[process(5, 6, 1.0), process(6, 5, 1.0)], &[5, 6]).len(), 2, "each is its own");
    }
}
