//! Nothing moves without a reason that lasts.

use std::sync::Arc;

use mosix_sim::{Plan, RunResult, World};

/// Of moves, in seconds: too little to matter to the policy, and more.
const COSTS: [f64; 2] = [0.1, 1.5];

/// 16 nodes of this speed on which daemons wake for moments.
fn cluster(speed: f64, cost_s: f64, limits: &str) -> String {
    format!(
        "name = 'restraint'\nwarmup_s = 10\n{limits}\n[migration]\nbase_s = {cost_s}\n[[nodes]]\ncount = 16\nspeed = {speed}\n\
         [[background]]\ncount = 16\non_s = {{ uniform = [0.1, 0.5] }}\noff_s = {{ uniform = [0.0, 40.0] }}\n"
    )
}

fn runs(text: &str) -> Vec<RunResult> {
    let plan = Plan::parse("restraint", text).unwrap();
    let run = |seed| World::new(Arc::new((*plan.runs[0].scenario).clone()), seed).unwrap().run().unwrap().0;
    (1..=5).map(run).collect()
}

fn moves(text: &str) -> f64 {
    let runs = runs(text);
    runs.iter().map(|run| run.migrations as f64).sum::<f64>() / runs.len() as f64
}

#[test]
fn who_wakes_for_a_moment_drives_nobody_away() {
    for cost_s in COSTS {
        // Eight nodes have two jobs, and give one away when the others have ended.
        let found = moves(&(cluster(1.0, cost_s, "") + "[[jobs]]\ncount = 24\nwork_s = 300.0\n"));
        assert!((8.0..12.0).contains(&found), "{found} moves for 8 that are needed");
    }
}

#[test]
fn nobody_leaves_because_another_has_ended() {
    // Eight nodes have two jobs, one of which soon ends; none ever has more than another by two.
    let jobs = "[[jobs]]\ncount = 8\non_nodes = 8\nwork_s = 100.0\n[[jobs]]\ncount = 16\nwork_s = 1e6\n";
    for cost_s in COSTS {
        let found = moves(&(cluster(1.0, cost_s, "limit_s = 600\nto_the_limit = true") + jobs));
        assert!(found < 2.0, "{found} moves, and none is needed");
    }
}

#[test]
fn the_unit_of_speed_does_not_matter() {
    let jobs = |work_s: f64| format!("[[jobs]]\ncount = 24\nwork_s = {work_s}\n");
    let (fast, slow) = (moves(&(cluster(1.0, 1.5, "") + &jobs(300.0))), moves(&(cluster(0.05, 1.5, "") + &jobs(15.0))));
    assert!((fast - slow).abs() <= 2.0, "{fast} moves, {slow} if a CPU of the same speed counts as 0.05");
}

#[test]
fn equal_loads_stay_for_twenty_minutes() {
    for (jobs, cost_s) in [16, 32].into_iter().flat_map(|jobs| COSTS.map(|cost_s| (jobs, cost_s))) {
        let text = cluster(1.0, cost_s, "limit_s = 1200\nto_the_limit = true") + &format!("[[jobs]]\ncount = {jobs}\nwork_s = 1e6\n");
        assert_eq!(moves(&text), 0.0, "{jobs} jobs, {cost_s} s");
    }
}

#[test]
fn a_slow_node_does_not_send_both_its_jobs_by_slow_moves() {
    // Half of the faster CPU is slightly more than the slower one.
    let with = |params: &str| {
        moves(&format!(
            "name = 'exchange'\nwarmup_s = 10\nlimit_s = 900\n[migration]\nbase_s = 10\n[policy.params]\n{params}\n\
             [[nodes]]\ncount = 1\nspeed = 0.45\n[[nodes]]\ncount = 1\n[[jobs]]\ncount = 2\non_nodes = 1\nwork_s = 1e6\n"
        ))
    };
    assert_eq!([with(""), with("cost_free_s = 100.0")], [1.0, 2.0]);
}

#[test]
fn a_slow_move_does_not_only_reverse_an_imbalance() {
    let with = |speed: f64| {
        moves(&format!(
            "name = 'reversal'\nwarmup_s = 10\nlimit_s = 3000\n[migration]\nbase_s = 10\n\
             [[nodes]]\ncount = 1\nspeed = {speed}\n[[nodes]]\ncount = 1\n[[jobs]]\ncount = 3\non_nodes = 1\nwork_s = 1e6\n"
        ))
    };
    // Equal virtual machines measure speeds that differ as much as the first two.
    assert_eq!([0.92, 0.71, 0.5].map(with), [1.0, 1.0, 2.0]);
}
