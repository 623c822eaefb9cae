//! The policy against itself: small clusters, a few hundred steps.

use crate::common::Cluster;
use mosix_policy::Params;
use proptest::prelude::*;

fn spread(cluster: &Cluster) -> usize {
    let loads = cluster.loads();
    loads.iter().max().unwrap() - loads.iter().min().unwrap()
}

#[test]
fn two_nodes_share_and_then_rest() {
    let mut cluster = Cluster::new(Params::default(), &[1.0, 1.0], 1);
    cluster.start(0, 7);
    cluster.run(40);
    assert_eq!(spread(&cluster), 1, "{:?}", cluster.loads());
    assert_eq!(cluster.trace.len(), 3, "{:?}", cluster.trace);
    cluster.run(200);
    assert_eq!(cluster.trace.len(), 3, "went on moving: {:?}", cluster.trace);
}

#[test]
fn sixteen_nodes_balance_17_and_33_processes_from_one() {
    for (processes, needed) in [(17, 15), (33, 30)] {
        for seed in 0..4 {
            let mut cluster = Cluster::new(Params::default(), &[1.0; 16], seed);
            cluster.start(0, processes);
            cluster.run(120);
            assert!(spread(&cluster) <= 1, "seed {seed}: {:?}", cluster.loads());
            let moves = cluster.trace.len();
            assert!(moves >= needed && moves <= 2 * needed, "seed {seed}: {moves} moves for {needed}");
            cluster.run(300);
            assert_eq!(cluster.trace.len(), moves, "seed {seed}: constant load, but it went on moving");
        }
    }
}

/// A lab that runs 20 times faster behaves the same.
#[test]
fn scaled_time_balances_as_well() {
    let mut cluster = Cluster::new(Params::scaled(0.05), &[1.0; 16], 3);
    cluster.start(0, 33);
    cluster.run(120);
    assert!(spread(&cluster) <= 1, "{:?}", cluster.loads());
    let moves = cluster.trace.len();
    cluster.run(300);
    assert_eq!(cluster.trace.len(), moves);
}

#[test]
fn slow_nodes_get_their_share_and_nothing_oscillates() {
    // 12 fast and 4 of a third, as in the paper.
    let mut speeds = vec![1.0; 12];
    speeds.extend([1.0 / 3.0; 4]);
    for seed in 0..3 {
        let mut cluster = Cluster::new(Params::default(), &speeds, seed);
        cluster.start(0, 60);
        cluster.run(300);
        let loads = cluster.loads();
        let fast = &loads[..12];
        assert!(fast.iter().max().unwrap() - fast.iter().min().unwrap() <= 1, "seed {seed}: {loads:?}");
        for slow in &loads[12..] {
            assert!((1..=2).contains(slow), "seed {seed}: {loads:?}");
        }
        let moves = cluster.trace.len();
        cluster.run(300);
        assert_eq!(cluster.trace.len(), moves, "seed {seed}: {loads:?}");
    }
}

/// 15 nodes with three processes each, one idle, and all know it at once.
fn herd(handshake: bool, seed: u64) -> Cluster {
    let mut cluster = Cluster::new(Params::default(), &[1.0; 16], seed);
    cluster.handshake = handshake;
    for node in 1..16 {
        cluster.start(node, 3);
    }
    cluster.run(1);
    cluster.announce(0);
    cluster.run(60);
    cluster
}

#[test]
fn an_idle_node_is_not_flooded() {
    for seed in 0..10 {
        let cluster = herd(true, seed);
        assert_eq!(cluster.peak[0], 2, "seed {seed}");
        assert_eq!(cluster.trace.len(), 2, "seed {seed}: {:?}", cluster.trace);
        assert_eq!(cluster.loads()[0], 2);
    }
    // The test can fail: without asking, the same cluster floods it.
    let flooded = herd(false, 0);
    assert!(flooded.peak[0] > 5, "{}", flooded.peak[0]);
}

#[test]
fn the_same_seed_gives_the_same_trace() {
    let run = |seed| {
        let mut cluster = Cluster::new(Params::default(), &[1.0; 16], seed);
        cluster.start(0, 20);
        cluster.start(5, 20);
        cluster.run(100);
        cluster.trace
    };
    assert_eq!(run(7), run(7));
    assert_ne!(run(7), run(8));
}

/// A process that comes to need its home returns there, and stays.
#[test]
fn home_bound_processes_return() {
    let mut cluster = Cluster::new(Params::default(), &[1.0, 1.0], 2);
    cluster.start(0, 2);
    cluster.run(5);
    assert_eq!(cluster.loads(), [1, 1]);
    // Now both need their home so much that sharing its one CPU is better than having another alone.
    for node in &mut cluster.nodes {
        for p in &mut node.processes {
            p.kappa = 3.0;
        }
    }
    cluster.run(10);
    assert_eq!(cluster.loads(), [2, 0]);
    let moves = cluster.trace.len();
    cluster.run(50);
    assert_eq!(cluster.trace.len(), moves);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(40))]

    /// Whatever the nodes and the start: it comes to rest, no process wanders, and (inside the loop) no move ever makes
    /// its process slower.
    #[test]
    fn every_constant_cluster_comes_to_rest(
        nodes in prop::collection::vec((prop_oneof![Just(1.0), 0.1..4.0], 0_usize..12), 2..10),
        seed in any::<u64>(),
    ) {
        let speeds: Vec<f64> = nodes.iter().map(|n| n.0).collect();
        let mut cluster = Cluster::new(Params::default(), &speeds, seed);
        for (i, (_, count)) in nodes.iter().enumerate() {
            cluster.start(i, *count);
        }
        cluster.run(250);
        let moves = cluster.trace.len();
        let processes: usize = cluster.loads().iter().sum();
        prop_assert!(moves <= 3 * processes, "{} moves of {} processes", moves, processes);
        prop_assert!(cluster.moves().values().all(|&m| m <= 8), "{:?}", cluster.moves());
        cluster.run(100);
        prop_assert_eq!(cluster.trace.len(), moves, "still moving: {:?}", cluster.loads());
    }
}
