//! Explores all orders of steps, daemon crashes and broken connections while a job is parked, resumed and handed over between three nodes.

use std::collections::BTreeSet;

use mosix_api::stored::ledger::{Ledger, State, Verdict};

const NODES: usize = 3;
const MAX_EPOCH: u32 = 4;

/// Processes of the job, with the epoch in which they were started.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Body {
    #[default]
    None,
    Runs(u32),
    Frozen(u32),
    Held(u32),
}

#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Node {
    ledger: Option<Ledger>,
    body: Body,
    /// Its images have the job's latest state.
    has_latest: bool,
    /// Its daemon is in the middle of an operation.
    is_busy: bool,
    /// The node whose connection it has.
    source: Option<usize>,
}

type World = [Node; NODES];
type Judge = fn(Option<&Ledger>, u32) -> Verdict;

/// Lets processes run, which outdates all images. `Err`: they repeat work.
fn run(world: &mut World, at: usize, epoch: u32) -> Result<(), &'static str> {
    let is_latest = world[at].has_latest;
    world.iter_mut().for_each(|node| node.has_latest = false);
    world[at].body = Body::Runs(epoch);
    if is_latest { Ok(()) } else { Err("an outdated copy runs") }
}

fn steps(world: &World, at: usize, judge: Judge) -> Result<Vec<World>, &'static str> {
    let (node, mut all) = (&world[at], Vec::new());
    let Some(ledger) = &node.ledger else { return Ok(all) };
    let mut step = |change: &dyn Fn(&mut World) -> Result<(), &'static str>| {
        let mut next = world.clone();
        change(&mut next).map(|()| all.push(next))
    };
    let set = |new: Node| {
        move |world: &mut World| {
            world[at] = new.clone();
            Ok(())
        }
    };
    let done = |ledger: Ledger| Node { ledger: Some(ledger), is_busy: false, source: None, ..node.clone() };
    let (is_parked, running) = (ledger.state == State::Parked, Ledger { state: State::Running, ..*ledger });
    // The daemon gives up, or crashes: its connections break.
    step(&|world| {
        world.iter_mut().for_each(|other| other.source = other.source.filter(|source| *source != at));
        set(done(ledger.cut_off()))(world)
    })?;
    match node.body {
        Body::Runs(epoch) if ledger.epoch < MAX_EPOCH => {
            step(&set(Node { body: Body::Frozen(epoch), has_latest: true, is_busy: true, ..node.clone() }))?
        }
        Body::Frozen(_) if node.is_busy => step(&set(done(ledger.commit(None))))?,
        Body::Frozen(epoch) if !ledger.supersedes(epoch) => step(&|world| run(world, at, epoch))?,
        Body::Held(epoch) if !node.is_busy && ledger.lets_run(epoch) => step(&|world| run(world, at, epoch))?,
        Body::Frozen(_) | Body::Held(_) if !node.is_busy => step(&set(Node { body: Body::None, ..node.clone() }))?,
        Body::Held(_) if is_parked => step(&set(done(running.clone())))?,
        Body::None if is_parked && !node.is_busy => {
            step(&set(Node { body: Body::Held(ledger.epoch), is_busy: true, ..node.clone() }))?;
            step(&set(Node { is_busy: ledger.epoch < MAX_EPOCH, ..node.clone() }))?;
        }
        _ => {}
    }
    for (to, other) in world.iter().enumerate().filter(|(to, _)| *to != at) {
        let may_offer = node.is_busy && !matches!(node.body, Body::Held(_));
        let offer = Ledger::offered(other.ledger.as_ref(), ledger.epoch + 1).filter(|_| may_offer && other.body == Body::None);
        if offer.is_some() && world.iter().all(|any| any.source != Some(at)) {
            let new =
                Node { ledger: offer, body: Body::Held(ledger.epoch + 1), has_latest: node.has_latest, is_busy: true, source: Some(at) };
            step(&|world| {
                world[to] = new.clone();
                Ok(())
            })?;
        }
        // It has answered "prepared", and may have crashed since.
        let is_prepared = other.source == Some(at) && other.body == Body::Held(ledger.epoch + 1);
        if may_offer && is_prepared {
            step(&set(done(ledger.commit(Some(&to.to_string())))))?;
        }
        if ledger.state == State::Leaving(to.to_string()) {
            step(&set(done(ledger.resolve(judge(other.ledger.as_ref(), ledger.epoch)))))?;
        }
        if node.source == Some(to) && other.ledger == Some(Ledger { epoch: ledger.epoch, state: State::Leaving(at.to_string()) }) {
            step(&set(done(running.clone())))?;
        }
    }
    Ok(all)
}

/// Whether the job runs on this node, or will when its operations have been settled.
fn has_job(world: &World, node: &Node) -> bool {
    node.ledger.as_ref().is_some_and(|ledger| match (&ledger.state, node.body) {
        (State::New | State::Running, body) => body != Body::None,
        (State::Parked, _) => node.has_latest,
        (State::Leaving(to), _) => {
            let other = to.parse().ok().and_then(|to: usize| world[to].ledger.as_ref().map(Ledger::cut_off));
            node.has_latest && Ledger::verdict(other.as_ref(), ledger.epoch) == Verdict::Dropped
        }
        _ => false,
    })
}

/// Returns the number of states.
fn explore(judge: Judge) -> Result<usize, String> {
    let mut first = World::default();
    first[0] = Node { ledger: Some(Ledger { epoch: 0, state: State::New }), body: Body::Runs(0), ..Node::default() };
    let (mut seen, mut open) = (BTreeSet::new(), vec![first]);
    while let Some(world) = open.pop() {
        let owners = world.iter().filter(|node| has_job(&world, node)).count();
        if owners != 1 || world.iter().filter(|node| matches!(node.body, Body::Runs(_))).count() > 1 {
            return Err(format!("{owners} nodes have the job: {world:#?}"));
        }
        for at in 0..NODES {
            open.extend(
                steps(&world, at, judge).map_err(|why| format!("{why}: {world:#?}"))?.into_iter().filter(|next| seen.insert(next.clone())),
            );
        }
    }
    Ok(seen.len())
}

#[test]
fn a_job_is_never_doubled_lost_or_repeated() {
    let states = explore(Ledger::verdict).unwrap_or_else(|why| panic!("{why}"));
    assert!(states > 10_000, "{states}");
}

#[test]
fn the_model_finds_a_home_that_guesses_the_verdict() {
    assert!(explore(|_, _| Verdict::Taken).is_err() && explore(|_, _| Verdict::Dropped).is_err());
}
