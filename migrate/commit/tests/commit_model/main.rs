//! An adversary against the commit protocol: see the promise in `mosix_commit`.

mod home;
mod source;
mod world;

use home::Kind;
use proptest::prelude::*;
use world::{Body, Tally, World};

/// One step: what, and which of the messages.
type Step = (u8, u8);

fn step(world: &mut World, kinds_of_steps: u8, (what, which): Step) {
    let even = which.is_multiple_of(2);
    let chosen = (!world.net.is_empty()).then(|| usize::from(which) % world.net.len().max(1));
    match (what % kinds_of_steps, chosen) {
        // Delivering is the most common, so that runs get somewhere.
        (0..=11, Some(at)) => {
            let message = world.net.remove(at);
            world.deliver(message);
        }
        (12 | 13, _) if !world.sent.is_empty() => {
            let message = world.sent[usize::from(which) % world.sent.len()].clone();
            world.deliver(message);
        }
        (14, Some(at)) => {
            world.net.remove(at);
        }
        (15, _) => world.begin(),
        (16 | 17, _) => world.write_log(),
        (18, _) => world.finish_dump(which % 8 != 0),
        (19..=22, _) => world.destination_works(which % 8 != 0),
        (23, _) => world.timeouts(),
        (24, _) if which % 4 == 0 => world.cut(),
        (25, _) => world.notice(even),
        (26, _) => world.join(),
        (27, _) if even => world.lease(),
        (28, _) => world.home_gives_up(),
        (29, _) if which % 4 == 0 => world.crash_destination(),
        (30, _) if which % 16 == 0 => world.kill_source(),
        (31, _) if which % 4 < 2 => world.restart_home(even),
        (32, _) if even => world.fetch_pages(),
        (32, _) if which % 8 == 1 => world.lose_source_pages(),
        (33, _) => world.advance_home_dump(),
        (34 | 35, _) => world.finish_introduction(),
        _ => {}
    }
}

/// The adversary comes after so many undisturbed steps, so that late states get their share of trouble.
fn run(kind: Kind, is_post_copy: bool, quiet: u8, steps: &[Step]) -> (World, Tally) {
    let mut world = World::new(kind);
    world.is_post_copy = is_post_copy;
    world.begin();
    for _ in 0..quiet {
        world.quietly();
    }
    for &next in steps {
        step(&mut world, if kind == Kind::Bare { 33 } else { 36 }, next);
        world.check();
    }
    world.settle();
    let tally = world.tally.clone();
    (world, tally)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 16000, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn never_two_and_never_none(is_post_copy in any::<bool>(), quiet in 0..24u8, steps in proptest::collection::vec(any::<Step>(), 0..160)) {
        run(Kind::Bare, is_post_copy, quiet, &steps);
    }

    #[test]
    fn the_order_at_home_holds(
        kind in proptest::sample::select(&[Kind::FirstMove, Kind::Hop, Kind::Checkpoint][..]),
        is_post_copy in any::<bool>(),
        quiet in 0..24u8,
        steps in proptest::collection::vec(any::<Step>(), 0..160),
    ) {
        run(kind, is_post_copy, quiet, &steps);
    }
}

/// The adversary is no straw man: in its hands every outcome happens.
#[test]
fn every_outcome_is_reached() {
    [Kind::Bare, Kind::FirstMove, Kind::Hop].into_iter().for_each(reaches_every_outcome);
}

fn reaches_every_outcome(kind: Kind) {
    let mut sum = Tally::default();
    let mut seed = 1u64;
    for round in 0..4000 {
        let steps: Vec<Step> = (0..120)
            .map(|_| {
                seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
                ((seed >> 33) as u8, (seed >> 48) as u8)
            })
            .collect();
        let (_, tally) = run(kind, round % 2 == 1, seed as u8 % 24, &steps);
        sum.moved += tally.moved;
        sum.stayed += tally.stayed;
        sum.in_doubt += tally.in_doubt;
        sum.lost += tally.lost;
        sum.ended += tally.ended;
        sum.filled += tally.filled;
        sum.lost_pages += tally.lost_pages;
    }
    println!("{sum:?}");
    assert!(sum.moved > 0 && sum.stayed > 0 && sum.in_doubt > 0 && sum.lost > 0 && sum.ended > 0, "{kind:?}: {sum:?}");
    assert!(sum.filled > 0 && sum.lost_pages > 0, "{kind:?}: {sum:?}");
}

#[test]
fn undisturbed_it_moves() {
    for kind in [Kind::Bare, Kind::FirstMove, Kind::Hop] {
        for is_post_copy in [false, true] {
            let (world, tally) = run(kind, is_post_copy, 0, &[]);
            assert_eq!(tally, Tally { moved: 1, filled: is_post_copy.into(), ..Tally::default() });
            assert_eq!((world.source_body, world.copy), (Body::None, Body::Running));
        }
    }
}
