//! Users who compete get their shares of the lent CPUs.

use std::sync::Arc;

use mosix_sim::{Plan, Shares, World};

/// Each user is a number of endless processes, their home, and their start in seconds.
fn run((nodes, cpus): (usize, u16), users: &[(usize, usize, u32)], weights: &[u16], limit_s: u32, seed: u64) -> Shares {
    let mut text = format!("name = 'shares'\nwarmup_s = 10\nlimit_s = {limit_s}\n[[nodes]]\ncount = {nodes}\ncpus = {cpus}\n");
    for (count, home, from_s) in users {
        text += &format!("[[jobs]]\ncount = {count}\nwork_s = 1e6\nfrom_s = {from_s}\nskip_nodes = {home}\non_nodes = 1\n");
    }
    let plan = Plan::parse("shares", &text).unwrap();
    World::new(Arc::new((*plan.runs[0].scenario).clone()), seed).unwrap().run_with_users(weights).unwrap()
}

fn assert_near(found: &[f64], wanted: &[f64]) {
    assert!(found.iter().zip(wanted).all(|(found, wanted)| (found / wanted - 1.0).abs() <= 0.1), "{found:.1?} instead of {wanted:.1?}");
}

fn assert_ceased(shares: &Shares, after_s: f64) {
    assert!(shares.moves_s.iter().all(|at_s| *at_s < after_s), "{} moves, the last at {:?}", shares.moves_s.len(), shares.moves_s.last());
}

#[test]
fn a_single_process_gets_a_cpu_beside_eleven() {
    for (home, seed) in (0..2).flat_map(|home| (1..10).map(move |seed| (home, seed))) {
        let shares = run((3, 1), &[(11, 0, 0), (1, home, 30)], &[], 200, seed);
        assert_near(&shares.rates, &[2.0, 1.0]);
        assert_ceased(&shares, 40.0);
    }
}

#[test]
fn weights_set_the_shares_and_what_is_not_used_goes_to_the_others() {
    let shares = run((19, 4), &[(200, 0, 0), (100, 1, 0), (8, 2, 60)], &[2, 1, 1], 600, 1);
    assert_ceased(&shares, 300.0);
    assert_near(&[shares.lent[0], shares.lent[1], shares.rates[2]], &[40.0, 20.0, 8.0]);
}

#[test]
fn an_owner_comes_first_whatever_the_weights() {
    assert_near(&run((2, 4), &[(20, 0, 0), (6, 1, 30)], &[100, 1], 100, 1).rates, &[4.0, 4.0]);
}

/// They start one after the other, and have from 1.2 to 7 times the processes that their share can run.
fn twenty_users(nodes: usize, cpus: u16, limit_s: u32) {
    let share = (nodes - 20) * usize::from(cpus) / 20;
    let users: Vec<_> = (0..20).map(|user| (share * (12 + 3 * user) / 10 + usize::from(cpus), user, 5 * user as u32)).collect();
    let shares = run((nodes, cpus), &users, &[], limit_s, 1);
    let per_100_s = (0..limit_s / 100).map(|step| shares.moves_s.iter().filter(|at_s| (**at_s / 100.0) as u32 == step).count());
    println!("lent CPUs: {:.1?}; moves in each 100 s: {:?}", shares.lent, per_100_s.collect::<Vec<_>>());
    assert_near(&shares.lent, &[share as f64; 20]);
    assert_ceased(&shares, f64::from(limit_s - 100));
}

#[test]
fn twenty_users_share_a_hundred_nodes() {
    twenty_users(100, 4, 400);
}

#[test]
#[ignore = "takes minutes; docs/guides/sharing.md has its command"]
fn twenty_users_share_a_thousand_nodes() {
    twenty_users(1000, 1, 1500);
}
