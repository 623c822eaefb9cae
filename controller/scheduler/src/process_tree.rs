//! What moves together: a process with all that descend from it.
//!
//! Most processes that want a CPU have no children, and are a tree of one. A child moves alone while its parent stays. Those cannot that share with others what cannot be shared
//! between nodes, e.g. memory (Python's `multiprocessing`): they are *bound*, and move with their parent, once a look at them has told so. A guest's first process has its agent on top. Its
//! children part from it only where several want a CPU: to move one guest is cheaper than to keep a stub of its child beside it and another deputy at home.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use mosix_probe::{Comm, ProcessSample};

/// Parents that are followed upwards: a sample is not taken at one moment, so that there might be a ring.
const MAX_DEPTH: usize = 64;

/// A process and its descendants, of which at least one wants a CPU.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Tree {
    /// Threads that want a CPU.
    pub(crate) demand: f64,
    /// CPUs that the processes which want one get.
    pub(crate) cpu_rate: f64,
    /// What the processes that want one have used.
    pub(crate) cpu_ns: u64,
    /// The one of these that wants most.
    pub(crate) busiest: u32,
    /// Memory that goes with them, swapped memory included: of all, but what they share once.
    pub(crate) rss_bytes: u64,
    /// Below it are trees that may move by themselves: it stays.
    pub(crate) leads: bool,
}

impl Tree {
    /// How many CPUs it can use at once.
    pub(crate) fn cpus(&self) -> u16 {
        (self.demand.round() as u16).max(1)
    }
}

/// Who is on top of a tree.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Top {
    /// A process of this node.
    Process(u32),
    /// The agent of a guest, which is not in samples: the parent of its first process.
    Agent(u32),
}

/// All trees of a sample with a process that is `wanting`. Those that are `bound` belong to their parent's.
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
            // Whoever has most of it is taken to have all of it.
            let (shared, most) = (process.rss_file_bytes.saturating_add(process.rss_shared_bytes), most_shared.entry(top).or_default());
            let alone = process.rss_bytes.saturating_sub(shared).saturating_add(process.swap_bytes);
            tree.rss_bytes = tree.rss_bytes.saturating_add(alone).saturating_add(shared.saturating_sub(*most));
            *most = shared.max(*most);
        }
        if let Some(tree) = next.and_then(|top| trees.get_mut(&top)) {
            tree.leads = true;
        }
    }
    trees
}

/// The children of one parent that have one name. What cannot leave one of them cannot leave the others, nor those that come later: workers of a pool.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Kind {
    pub(crate) parent: u32,
    comm: Comm,
}

impl Kind {
    pub(crate) fn of(process: &ProcessSample) -> Self {
        Self { parent: process.ppid, comm: process.comm }
    }
}

/// Who descends from whom.
pub struct Family<'a> {
    by_pid: HashMap<u32, &'a ProcessSample>,
}

impl<'a> Family<'a> {
    pub fn new(processes: &'a [ProcessSample]) -> Self {
        Self { by_pid: processes.iter().map(|process| (process.pid, process)).collect() }
    }

    pub(crate) fn get(&self, pid: u32) -> Option<&'a ProcessSample> {
        self.by_pid.get(&pid).copied()
    }

    /// The process, its parent, and so on.
    pub fn line<'b>(&'b self, process: &'a ProcessSample) -> impl Iterator<Item = &'a ProcessSample> + use<'a, 'b> {
        std::iter::successors(Some(process), |process| self.by_pid.get(&process.ppid).copied()).take(MAX_DEPTH)
    }

    /// All trees to which it could belong, the smallest first.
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

    /// The agent that holds it, if it is a guest's (or in another's pid namespace: then it is not found among the guests).
    pub(crate) fn agent(&self, process: &'a ProcessSample) -> Option<u32> {
        self.line(process).take_while(|member| member.nested).last().map(|top| top.ppid)
    }

    /// With whom it moves.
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

    fn tree(busiest: u32, demand: f64, wanting: u64, all: u64, leads: bool) -> Tree {
        Tree { demand, cpu_rate: 0.0, cpu_ns: 10 * wanting, busiest, rss_bytes: 100 * all, leads }
    }

    #[test]
    fn children_go_alone_and_parents_with_those_that_sleep() {
        let all = [process(1, 0, 0.0), process(5, 1, 0.0), process(6, 5, 1.0), process(7, 5, 3.7), process(8, 7, 0.1)];
        let found = trees(&all, &[]);
        assert_eq!(found, BTreeMap::from([(Top::Process(6), tree(6, 1.0, 1, 1, false)), (Top::Process(7), tree(7, 3.7, 1, 2, false))]));
        assert_eq!(found[&Top::Process(7)].cpus(), 4);
        assert!(trees(&all[..2], &[]).is_empty());
    }

    #[test]
    fn the_bound_go_with_their_parent_unless_others_below_it_are_free() {
        let all = [process(5, 1, 0.0), process(6, 5, 1.0), process(7, 5, 1.0)];
        assert_eq!(trees(&all, &[6, 7]), BTreeMap::from([(Top::Process(5), tree(6, 2.0, 2, 3, false))]));
        let half = trees(&all, &[6]);
        assert_eq!(half, BTreeMap::from([(Top::Process(5), tree(6, 1.0, 1, 2, true)), (Top::Process(7), tree(7, 1.0, 1, 1, false))]));
        // Its parent is not known: it cannot be followed.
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
    fn a_guests_children_part_only_from_a_crowd() {
        let all = [nested(10, 9, 0.0), nested(11, 10, 1.0), nested(12, 10, 1.0), nested(20, 19, 0.0), nested(21, 20, 1.0)];
        let alone = |pid| (Top::Process(pid), tree(pid, 1.0, 1, 1, false));
        assert_eq!(trees(&all, &[]), BTreeMap::from([alone(11), alone(12), (Top::Agent(19), tree(21, 1.0, 1, 2, false))]));
        assert_eq!(trees(&all[..3], &[11, 12]), BTreeMap::from([(Top::Agent(9), tree(11, 2.0, 2, 3, false))]));
    }

    #[test]
    fn what_a_tree_shares_counts_once_and_what_is_swapped_counts() {
        let member = |pid, shared, swap_bytes| ProcessSample { rss_shared_bytes: shared, swap_bytes, ..process(pid, 5, 0.0) };
        let all = [process(5, 1, 1.0), member(6, 90, 0), member(7, 80, 7)];
        assert_eq!(trees(&all, &[])[&Top::Process(5)].rss_bytes, 100 + 100 + (20 + 7));
    }

    #[test]
    fn a_ring_of_parents_ends() {
        assert_eq!(trees(&[process(5, 6, 1.0), process(6, 5, 1.0)], &[5, 6]).len(), 2, "each is its own");
    }
}
