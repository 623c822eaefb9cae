//! For which processes of this home rules hold: those named, all processes of the programs named, and whatever descends from them.
//!
//! Stubs are in samples like other processes, so it does not matter where a process runs. Samples show who is whose child now. When a parent ends, its children
//! become those of another process; from then on they are named in the rule themselves. So is who becomes another program.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use mosix_api::stored::node::{Process, Rule, Who};
use mosix_eligibility::eligible::is_named;
use mosix_probe::ProcessSample;

/// Most processes that a rule names. More children than that lose it when their parent ends.
const MAX_WHO: usize = 1000;
/// Parents that are followed upwards: a sample is not taken at one moment, so that there might be a ring.
const MAX_DEPTH: usize = 64;

/// Processes with their rules.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Members(BTreeMap<u32, Member>);

#[derive(Debug, PartialEq)]
struct Member {
    started_ns: u64,
    rules: BTreeSet<u64>,
}

type Processes<'a> = HashMap<u32, &'a ProcessSample>;

impl Members {
    /// Takes in a sample. Drops rules whose last process has ended (`lives` knows those that are not in the sample), and adds processes to rules. True if rules have changed.
    pub(super) fn update(&mut self, rules: &mut Vec<Rule>, sample: &[ProcessSample], lives: impl Fn(&Process) -> bool) -> bool {
        let all: Processes<'_> = sample.iter().filter(|process| !process.nested).map(|process| (process.pid, process)).collect();
        let mut changed = false;
        for rule in rules.iter_mut() {
            let before = rule.who.len();
            rule.who.retain(|who| match who {
                Who::Program(_) => true,
                Who::Process(named) => {
                    all.get(&named.pid).is_some_and(|process| named.is(process.pid, process.start_time_ns)) || lives(named)
                }
            });
            changed |= rule.who.len() < before;
        }
        let mut now = find(rules, &all);
        let orphans = self.lost(&now, &all);
        for rule in rules.iter_mut() {
            let own = orphans.iter().filter(|(id, _)| *id == rule.id).map(|(_, process)| *process);
            for process in own.take(MAX_WHO.saturating_sub(rule.who.len())) {
                let named = Process { pid: process.pid, started_ns: process.start_time_ns, name: process.comm.to_string() };
                rule.who.push(Who::Process(named));
                changed = true;
            }
        }
        if !orphans.is_empty() {
            now = find(rules, &all);
        }
        rules.retain(|rule| !rule.who.is_empty());
        *self = now;
        changed
    }

    /// Who had a rule and would not have it any more, without those who would have it from such a parent.
    fn lost<'a>(&self, now: &Self, all: &Processes<'a>) -> Vec<(u64, &'a ProcessSample)> {
        let has_lost = |pid: u32, id: u64| {
            let before = self.0.get(&pid).is_some_and(|member| {
                member.rules.contains(&id) && all.get(&pid).is_some_and(|process| process.start_time_ns == member.started_ns)
            });
            before && !now.of(pid).contains(&id)
        };
        let candidates = self.0.iter().flat_map(|(pid, member)| member.rules.iter().map(|id| (*pid, *id)));
        let lost = candidates.filter(|(pid, id)| has_lost(*pid, *id)).filter_map(|(pid, id)| Some((id, *all.get(&pid)?)));
        lost.filter(|(id, process)| !has_lost(process.ppid, *id)).collect()
    }

    /// Rules that hold for a process.
    pub(super) fn of(&self, pid: u32) -> &BTreeSet<u64> {
        static NONE: BTreeSet<u64> = BTreeSet::new();
        self.0.get(&pid).map_or(&NONE, |member| &member.rules)
    }

    /// All processes for which any rule holds.
    pub(super) fn iter(&self) -> impl Iterator<Item = (u32, &BTreeSet<u64>)> {
        self.0.iter().map(|(pid, member)| (*pid, &member.rules))
    }

    /// Whether no rule holds for anybody.
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// How many processes have a rule.
    pub(super) fn count(&self, id: u64) -> usize {
        self.0.values().filter(|member| member.rules.contains(&id)).count()
    }
}

/// Whether a rule holds for a program of that name and user.
pub(super) fn names(rule: &Rule, comm: &str, uid: u32) -> bool {
    let is_it = |who: &Who| matches!(who, Who::Program(pattern) if is_named(pattern, comm));
    (rule.uid == 0 || rule.uid == uid) && rule.who.iter().any(is_it)
}

fn find(rules: &[Rule], all: &Processes<'_>) -> Members {
    let mut named: HashMap<u32, BTreeSet<u64>> = HashMap::new();
    for rule in rules {
        for who in &rule.who {
            if let Who::Process(process) = who {
                named.entry(process.pid).or_default().insert(rule.id);
            }
        }
        if rule.who.iter().any(|who| matches!(who, Who::Program(_))) {
            for process in all.values().filter(|process| names(rule, &process.comm, process.uid)) {
                named.entry(process.pid).or_default().insert(rule.id);
            }
        }
    }
    if named.is_empty() {
        return Members::default();
    }
    let member = |process| {
        let rules: BTreeSet<u64> = line(process, all).filter_map(|member| named.get(&member.pid)).flatten().copied().collect();
        (!rules.is_empty()).then_some((process.pid, Member { started_ns: process.start_time_ns, rules }))
    };
    Members(all.values().copied().filter_map(member).collect())
}

/// The process, its parent, and so on.
fn line<'a>(process: &'a ProcessSample, all: &'a Processes<'a>) -> impl Iterator<Item = &'a ProcessSample> {
    std::iter::successors(Some(process), |process| all.get(&process.ppid).copied()).take(MAX_DEPTH)
}

#[cfg(test)]
mod tests {
    use mosix_api::rules::RuleKind;

    use super::*;

    fn process(pid: u32, ppid: u32, comm: &str) -> ProcessSample {
        ProcessSample { pid, ppid, comm: comm.into(), uid: 1000, start_time_ns: u64::from(pid) << 32, ..ProcessSample::default() }
    }

    fn rule(id: u64, uid: u32, who: &[&ProcessSample], programs: &[&str]) -> Rule {
        let processes = who.iter().map(|p| Who::Process(Process { pid: p.pid, started_ns: p.start_time_ns, name: p.comm.to_string() }));
        let who = processes.chain(programs.iter().map(|name| Who::Program((*name).into()))).collect();
        Rule { id, kind: RuleKind::Stay, uid, who, nodes: Vec::new() }
    }

    fn pids(members: &Members, id: u64) -> Vec<u32> {
        members.iter().filter(|(_, rules)| rules.contains(&id)).map(|(pid, _)| pid).collect()
    }

    #[test]
    fn descendants_have_the_rules_of_their_ancestors() {
        let all = [process(1, 0, "init"), process(5, 1, "sh"), process(6, 5, "make"), process(7, 6, "cc1"), process(8, 1, "make")];
        let mut other = process(9, 1, "make");
        other.uid = 1001;
        let nested = ProcessSample { nested: true, ..process(10, 3, "make") };
        let sample = [all.as_slice(), &[other, nested]].concat();
        let mut rules = vec![rule(1, 1000, &[&all[1]], &[]), rule(2, 1000, &[], &["ma*"]), rule(3, 0, &[], &["make"])];
        let mut members = Members::default();
        assert!(!members.update(&mut rules, &sample, |_| false));
        assert_eq!(
            [1, 2, 3].map(|id| pids(&members, id)),
            [vec![5, 6, 7], vec![6, 7, 8], vec![6, 7, 8, 9]],
            "a guest has those of its home"
        );
        assert_eq!((members.count(1), members.of(7).len(), members.of(1).len()), (3, 3, 0));
    }

    #[test]
    fn orphans_keep_them_and_so_does_who_becomes_another_program() {
        let family = [process(5, 1, "sh"), process(6, 5, "sh"), process(7, 6, "job"), process(8, 1, "wrapper")];
        let mut rules = vec![rule(1, 1000, &[&family[0]], &[]), rule(2, 1000, &[], &["wrapper"])];
        let mut members = Members::default();
        members.update(&mut rules, &family, |_| false);
        // Their parent has ended; a wrapper has become what it wraps.
        let later = [process(6, 1, "sh"), process(7, 6, "job"), process(8, 1, "simulate")];
        assert!(members.update(&mut rules, &later, |_| false));
        assert_eq!((pids(&members, 1), pids(&members, 2)), (vec![6, 7], vec![8]));
        assert_eq!(rules[0], rule(1, 1000, &[&later[0]], &[]));
        assert!(!members.update(&mut rules, &later, |_| false));
        // Another process with the same number is not meant.
        let reused = ProcessSample { start_time_ns: 1, ..process(6, 1, "sh") };
        assert!(members.update(&mut rules, &[reused], |_| false));
        assert_eq!(rules, [rule(2, 1000, &[], &["wrapper"])], "the program may come again");
        assert_eq!(members, Members::default());
    }

    #[test]
    fn a_rule_does_not_end_because_a_sample_lacks_its_process() {
        let mut rules = vec![rule(1, 0, &[&process(5, 1, "sh")], &[])];
        assert!(!Members::default().update(&mut rules, &[], |process| process.pid == 5));
        assert_eq!(rules.len(), 1);
    }
}
