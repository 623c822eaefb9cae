//! The shipped scenarios show what they are there to show.

use std::path::Path;

use indicatif::ProgressBar;
use mosix_policy::optimal::{bound_s, greedy_s};
use mosix_sim::{Plan, Report, run_plan};

fn report(name: &str) -> Report {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("scenarios").join(format!("{name}.toml"));
    let report = run_plan(&Plan::load(&path).unwrap(), &ProgressBar::hidden()).unwrap();
    println!("{}", report.markdown());
    report
}

fn figure(report: &Report, variant: &str, point: &str, name: &str) -> f64 {
    report.point(variant, point).unwrap().figures.get(name).unwrap().mean
}

/// Of all points of a variant.
fn mean(report: &Report, variant: &str, of: impl Fn(&mosix_sim::Point) -> f64) -> f64 {
    let values: Vec<f64> = report.points.iter().filter(|p| p.variant == variant).map(of).collect();
    values.iter().sum::<f64>() / values.len() as f64
}

#[test]
fn every_shipped_scenario_is_valid() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("scenarios");
    let mut count = 0;
    for entry in std::fs::read_dir(folder).unwrap() {
        let plan = Plan::load(&entry.unwrap().path()).unwrap();
        assert!(!plan.runs.is_empty() && !plan.about.is_empty(), "{}", plan.name);
        count += 1;
    }
    assert!(count >= 15, "{count}");
}

#[test]
fn table_1_rotation_meets_the_bound_and_mosix_the_greedy_optimum() {
    let report = report("table1");
    let rows: Vec<u32> = [17, 20, 24, 25, 27, 30, 31, 32, 33, 36, 38, 40, 43, 47].to_vec();
    let ratio = |variant: &str, row: u32, best: f64| figure(&report, variant, &row.to_string(), "makespan_s") / best;
    let rotation: f64 = rows.iter().map(|&k| ratio("rotation", k, bound_s(k, 16, 300.0))).sum::<f64>() / rows.len() as f64;
    assert!((1.0..1.01).contains(&rotation), "rotation on average {rotation} of the bound");
    for &k in &rows {
        for variant in ["mosix", "mosix, all from one node"] {
            let found = ratio(variant, k, greedy_s(k, 16, 300.0));
            assert!((0.999..1.02).contains(&found), "{variant}, {k}: {found} of the greedy optimum");
        }
        // Static placement takes what its fullest node takes.
        let found = figure(&report, "pvm", &k.to_string(), "makespan_s");
        assert!((found - f64::from(k.div_ceil(16)) * 300.0).abs() < 1e-6, "pvm {k}: {found}");
    }
}

#[test]
fn unequal_speeds_are_within_two_percent_of_clairvoyance() {
    let report = report("unequal");
    let ratio = |p: &mosix_sim::Point| p.figures.get("makespan_to_clairvoyant").unwrap().mean;
    let rotation = mean(&report, "rotation", ratio);
    assert!((1.0..1.02).contains(&rotation), "{rotation}");
    let (pvm, mosix) = (mean(&report, "pvm", ratio), mean(&report, "mosix", ratio));
    assert!(pvm / mosix > 2.0, "PVM {pvm}, MOSIX {mosix}");
}

#[test]
fn idle_nodes_are_not_flooded() {
    for (nodes, needed) in [(16, 2.0), (100, 2.0), (1000, 20.0), (10_000, 200.0)] {
        let report = report(&format!("herd-{nodes}"));
        assert!((report.peak_load - 2.0).abs() < 1e-9, "{nodes}: peak {}", report.peak_load);
        let excess = report.migrations / needed;
        assert!((1.0..=1.15).contains(&excess), "{nodes}: {} moves for {needed}", report.migrations);
    }
}

#[test]
fn a_burst_is_spread() {
    let report = report("burst-1000");
    for (variant, limit_s) in [("moves only", 30.0), ("placed at birth", 2.0)] {
        let point = report.point(variant, "").unwrap();
        assert_eq!(point.never_balanced, 0, "{variant}");
        let after_s = figure(&report, variant, "", "balanced_after_s");
        assert!(after_s <= limit_s, "{variant}: {after_s} s");
    }
}

#[test]
fn placing_a_burst_beats_moving_it() {
    let report = report("burst-256");
    let makespan_s = |variant| mean(&report, variant, |point| point.figures.get("makespan_s").unwrap().mean);
    assert!(3.0 * makespan_s("placement") < makespan_s("balancing"));
}

/// Shapes: PVM is slower by tens of percent, most where its fullest node has one process more than it needs.
#[test]
fn figures_2_and_3_have_the_papers_shapes() {
    let slower = |report: &Report, k: u32| {
        let k = k.to_string();
        figure(report, "pvm", &k, "makespan_s") / figure(report, "mosix", &k, "makespan_s") - 1.0
    };
    let fig2 = report("fig2");
    // The paper: 52 % on average, up to 75 %.
    let average: f64 = [20, 24, 28, 32, 36, 40, 48].iter().map(|&k| slower(&fig2, k)).sum::<f64>() / 7.0;
    assert!((0.25..0.75).contains(&average), "fig. 2: {average}");
    let fig3 = report("fig3");
    // The paper: more than 35 % on average, most (62 %) for 20.
    let rows = [16, 20, 24, 28, 32, 36, 40, 48];
    let average: f64 = rows.iter().map(|&k| slower(&fig3, k)).sum::<f64>() / 8.0;
    assert!((0.25..0.60).contains(&average), "fig. 3: {average}");
    assert!((0.45..0.80).contains(&slower(&fig3, 20)), "fig. 3, 20: {}", slower(&fig3, 20));
    for report in [&fig2, &fig3] {
        assert!(report.points.iter().all(|p| p.figures.get("makespan_s").unwrap().ci95 >= 0.0 && p.runs >= 10));
    }
}

#[test]
fn memory_is_ushered() {
    let report = report("memory");
    let p99 = |variant: &str| figure(&report, variant, "", "p99_slowdown");
    for variant in ["usher, 5 % kept free", "usher, 5 % kept free, placement at birth", "usher, nothing kept free"] {
        assert!(p99(variant) <= 7.0, "{variant}: {}", p99(variant));
    }
    let blind = p99("load only");
    assert!(blind > 2.0 * p99("usher, 5 % kept free"), "{blind}: memory does not matter in this scenario");
}

#[test]
fn the_published_job_mix_is_beaten() {
    let report = report("amir");
    let of = |variant: &str| figure(&report, variant, "", "mean_slowdown");
    for variant in ["mosix", "plain mosix: round robin start, then moves", "opportunity cost"] {
        assert!(of(variant) <= 8.2 && of(variant) < of("pvm"), "{variant}: {}", of(variant));
    }
}

#[test]
fn partners_come_together_and_home_is_known() {
    let pairs = report("pairs");
    let (known, unknown) = (figure(&pairs, "together", "", "makespan_s"), figure(&pairs, "ties unknown", "", "makespan_s"));
    assert!(known < 110.0 && unknown > 140.0, "{known}, {unknown}");
    let home = report("home");
    for kappa in ["1.0", "3.0"] {
        let (known, unknown) = (figure(&home, "home known", kappa, "makespan_s"), figure(&home, "home unknown", kappa, "makespan_s"));
        assert!(known < unknown, "kappa {kappa}: {known}, {unknown}");
        let judged = figure(&home, "judged by results", kappa, "makespan_s");
        assert!(judged < 1.05 * known, "kappa {kappa}: {known}, by results {judged}");
    }
}
