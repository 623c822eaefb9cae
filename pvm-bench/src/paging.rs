//! `pvm-bench paging`: a NumPy program that is larger than its node.

use std::ffi::OsString;

use anyhow::{Context, Result, ensure};
use clap::{Args, ValueEnum};
use mosix_lab::{Exec, StopFlag, default_run_dir, find_beside};

use crate::cluster::{Cluster, ClusterSpec};
use crate::lab_args::unlimited_lab;
use crate::memory_limit::MemoryLimit;
use crate::stats::Spread;

/// What `paging.py` measures, with the digits to show.
const FIGURES: [(&str, usize); 5] = [("fill, MiB/s", 0), ("read, MiB/s", 0), ("update, MiB/s", 0), ("cold access, us", 0), ("sort, s", 1)];

/// A NumPy program (package python3-numpy) that is larger than its node, with borrowed memory and with a mapped file
#[derive(Debug, Args)]
pub(crate) struct PagingArgs {
    /// Size of its array
    #[arg(long, default_value_t = 600, value_parser = clap::value_parser!(u32).range(16..))]
    mib: u32,
    /// Memory of its node
    #[arg(long, default_value_t = 300)]
    node_mib: u32,
    /// Runs of each way
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    runs: u32,
    /// What to compare
    #[arg(long, value_delimiter = ',', default_value = "enough,alone,borrow,diskless,file")]
    ways: Vec<Way>,
    /// Which lab; two at once need two ids
    #[arg(long, default_value = "paging")]
    id: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Way {
    /// The node has enough memory
    Enough,
    /// It has not, and nothing helps
    Alone,
    /// `mosixctl run --borrow`, with two nodes that lend
    Borrow,
    /// The same with `memory.disk_mib = 0`
    Diskless,
    /// The array is a mapped file on the node's disk
    File,
}

pub(crate) fn command(args: &PagingArgs) -> Result<()> {
    let stop = StopFlag::install()?;
    println!("{} MiB on a node of {} MiB, {} runs", args.mib, args.node_mib, args.runs);
    println!("{:10}{}", "", FIGURES.map(|(title, _)| format!("{title:>22}")).concat());
    for way in &args.ways {
        let runs: Vec<_> = (0..args.runs).map(|_| run(args, *way, &stop)).collect::<Result<_>>()?;
        let cell =
            |(index, (_, digits))| Spread::of(runs.iter().flatten().map(|run| run[index])).map(|it| format!("{:>22}", it.text(digits)));
        let killed = runs.iter().filter(|run| run.is_none()).count();
        let cells: String =
            FIGURES.into_iter().enumerate().filter_map(cell).chain((killed > 0).then(|| format!("  killed: {killed}"))).collect();
        println!("{:10}{cells}", format!("{way:?}").to_lowercase());
    }
    Ok(())
}

/// `None`: the OOM killer has ended the program.
fn run(args: &PagingArgs, way: Way, stop: &StopFlag) -> Result<Option<[f64; FIGURES.len()]>> {
    // It is dropped after the lab.
    let mut limit = None;
    let lab = unlimited_lab(&args.id, default_run_dir(), 3)?;
    lab.set_quota(false)?;
    let lenders = ["node2", "node3"].map(|node| format!("{node}:memory.lend_mib={}", 2 * u64::from(args.mib)));
    // The lab's other nodes would have room for the whole program.
    let settings =
        lenders.into_iter().chain(["policy.usher=false".into()]).chain((way == Way::Diskless).then(|| "memory.disk_mib=0".into()));
    let config = settings.map(|item| item.parse().map_err(anyhow::Error::msg)).collect::<Result<_>>()?;
    let cluster = Cluster::boot(&lab, &ClusterSpec { config, ..ClusterSpec::default() }, stop)?;
    if way != Way::Enough {
        limit = Some(MemoryLimit::new(&lab, 0, args.node_mib.into())?);
    }
    let mut argv: Vec<OsString> = Vec::new();
    if matches!(way, Way::Borrow | Way::Diskless) {
        cluster.wait_for_lenders(2, stop)?;
        argv.extend([find_beside("mosixctl")?.into(), "run".into(), "--borrow".into()]);
    }
    argv.extend(["/usr/bin/python3", "-c", include_str!("paging.py"), &args.mib.to_string()].map(Into::into));
    argv.extend((way == Way::File).then(|| lab.dir().join("array").into()));
    let (status, said) = lab.nodes()[0].output(Exec::new(argv))?;
    let is_killed = limit.as_ref().and_then(MemoryLimit::kills) > Some(0);
    ensure!(status.success() || is_killed, "the program has ended with {status}: {said}");
    drop(cluster);
    lab.down()?;
    status.success().then(|| serde_json::from_str(&said).context(said)).transpose()
}
