//! What rules mean for the policy: an [`Affinity`] for each process, or tree of processes that can only move together.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::rc::Rc;

use mosix_api::rules::RuleKind;
use mosix_api::stored::node::Rule;
use mosix_policy::{Affinity, NodeId, meeting};
use mosix_probe::{Comm, ProcessSample};
use mosix_scheduler::process_tree::{Family, Top};
use mosix_scheduler::{Migrator as _, Node, process};
use mosix_sys::procfs::text;
use tokio::task::spawn_local;

use super::Rules;
use super::members::names;

/// What moves together, and rules that hold for any part of it.
struct Unit {
    node: NodeId,
    rules: BTreeSet<u64>,
}

/// Finds out anew for whom rules hold; to be called with each sample.
pub(crate) fn take_sample(rules: &Rc<Rules>) {
    if rules.kept.borrow().rules.is_empty() && rules.members.borrow().is_empty() {
        return;
    }
    let changed = {
        let (mut kept, sample) = (rules.kept.borrow_mut(), rules.scheduler.sample());
        rules.members.borrow_mut().update(&mut kept.rules, &sample.processes, |process| {
            i32::try_from(process.pid).ok().and_then(process::with_pid).is_some_and(|found| found.is(process.pid, process.started_ns))
        })
    };
    if changed {
        let rules = rules.clone();
        spawn_local(async move {
            if let Err(error) = rules.save().await {
                tracing::warn!("rules: {error:#}");
            }
        });
    }
    refresh(rules);
}

/// A process of this home is elsewhere now: its new holder should know at once what its user wants.
pub(crate) fn has_moved(rules: &Rules) {
    if !rules.members.borrow().is_empty() {
        refresh(rules);
    }
}

/// Draws the consequences of rules and of where processes are now.
fn refresh(rules: &Rules) {
    let (node, units) = (&rules.node, units(rules));
    let kept = rules.kept.borrow();
    let places = places(&kept.rules, &units);
    let (mut own, mut away) = (BTreeMap::new(), BTreeMap::<NodeId, BTreeMap<u64, Affinity>>::new());
    for (key, unit) in units {
        let affinity = affinity(node, kept.rules.iter().filter(|rule| unit.rules.contains(&rule.id)), true, &places);
        if affinity.is_none() {
            continue;
        }
        if unit.node != node.id() {
            for holder in next_holders(&affinity).chain([unit.node]).filter(|holder| *holder != node.id()) {
                away.entry(holder).or_default().insert(key, affinity.clone());
            }
        }
        own.insert(key, affinity);
    }
    drop(kept);
    rules.scheduler.set_affinities(own);
    if rules.away.replace(away.clone()) != away {
        rules.news.notify_one();
    }
}

/// The nodes to which rules draw a guest. They learn of the rules before it arrives, because they could otherwise send it back at once.
fn next_holders(affinity: &Affinity) -> impl Iterator<Item = NodeId> {
    affinity.together.iter().map(|partner| partner.node).chain(affinity.prefer.iter().copied())
}

/// By policy key, or by group if they are away.
fn units(rules: &Rules) -> BTreeMap<u64, Unit> {
    let (sample, moved, trees) = (rules.scheduler.sample(), rules.shims.processes(), rules.scheduler.trees());
    let family = Family::new(&sample.processes);
    let by_pid: HashMap<u32, &ProcessSample> = sample.processes.iter().map(|process| (process.pid, process)).collect();
    let mut units: BTreeMap<u64, Unit> = BTreeMap::new();
    let own = rules.node.id();
    for (pid, held) in rules.members.borrow().iter() {
        let (key, place) = match moved.get(&(pid as i32)).filter(|process| process.has_left(own)) {
            Some(process) => (process.group, process.node),
            None => {
                let Some(process) = by_pid.get(&pid).copied() else { continue };
                let top = family.line(process).find(|member| trees.contains_key(&Top::Process(member.pid)));
                (u64::from(top.map_or(pid, |top| top.pid)), own)
            }
        };
        units.entry(key).or_insert_with(|| Unit { node: place, rules: BTreeSet::new() }).rules.extend(held);
    }
    units
}

/// How many of those that should be together are where.
type Places = BTreeMap<u64, BTreeMap<NodeId, usize>>;

fn places(rules: &[Rule], units: &BTreeMap<u64, Unit>) -> Places {
    let mut places = Places::new();
    for rule in rules.iter().filter(|rule| rule.kind == RuleKind::Together) {
        for unit in units.values().filter(|unit| unit.rules.contains(&rule.id)) {
            *places.entry(rule.id).or_default().entry(unit.node).or_default() += 1;
        }
    }
    places
}

/// What these rules want for a process that `is_counted` in `places`, or else for a new program.
fn affinity<'a>(node: &Node, rules: impl Iterator<Item = &'a Rule>, is_counted: bool, places: &Places) -> Affinity {
    let mut affinity = Affinity::default();
    let mut members: BTreeMap<NodeId, usize> = BTreeMap::new();
    for rule in rules {
        // Who has left the cluster does not matter any more.
        let named = rule.nodes.iter().filter_map(|name| node.id_of(name));
        match rule.kind {
            RuleKind::Stay => affinity.stays = true,
            RuleKind::Prefer => affinity.prefer.extend(named),
            RuleKind::Avoid => affinity.avoid.extend(named),
            RuleKind::Together => {
                let counts = places.get(&rule.id).filter(|counts| counts.values().sum::<usize>() > usize::from(is_counted));
                counts.into_iter().flatten().for_each(|(place, count)| *members.entry(*place).or_default() += count);
            }
        }
    }
    // If each went for the other, they would change places.
    affinity.together.extend(meeting(members));
    affinity
}

/// What users want of a program that has just been started here, or of the `program` that the process is about to start.
pub(crate) fn of_new_program(rules: &Rules, pid: i32, program: Option<&str>) -> Affinity {
    let kept = rules.kept.borrow();
    if kept.rules.is_empty() {
        return Affinity::default();
    }
    let status = text(pid, "status").unwrap_or_default();
    let number = |name| mosix_sys::procfs::number::<u32>(&status, name);
    let (members, uid, parent) = (rules.members.borrow(), number("Uid"), number("PPid").unwrap_or(0));
    let own = process::with_pid(pid).map(|process| process.name).unwrap_or_default();
    let comm = program.map_or(own, |program| Comm::from(program).to_string());
    let holds = |rule: &&Rule| {
        let is_named = uid.is_some_and(|uid| names(rule, &comm, uid));
        is_named || members.of(parent).contains(&rule.id) || members.of(pid.unsigned_abs()).contains(&rule.id)
    };
    let places = places(&kept.rules, &units(rules));
    affinity(&rules.node, kept.rules.iter().filter(holds), false, &places)
}
