//! `pvm-bench echo`: does a move leave room on the link for a terminal?

use anyhow::{Result, ensure};
use clap::Args;
use mosix_lab::{Exec, StopFlag, default_run_dir, find_beside};

use crate::cluster::{Cluster, ClusterSpec};
use crate::lab_args::unlimited_lab;

/// The echo of keys in a moved shell, while memory is copied over the same link; use it with --link
#[derive(Debug, Args)]
pub(crate) struct EchoArgs {
    /// Size of the process that is copied
    #[arg(long, default_value_t = 1024)]
    mib: u16,
    /// Which lab; two at once need two ids
    #[arg(long, default_value = "echo")]
    id: String,
}

pub(crate) fn command(args: &EchoArgs) -> Result<()> {
    let lab = unlimited_lab(&args.id, default_run_dir(), 2)?;
    let cluster = Cluster::boot(&lab, &ClusterSpec { balance: false, ..ClusterSpec::default() }, &StopFlag::default())?;
    lab.set_quota(false)?;
    let argv = [
        "/usr/bin/python3".into(),
        "-c".into(),
        include_str!("echo.py").into(),
        find_beside("mosixctl")?.into_os_string(),
        args.mib.to_string().into(),
    ];
    let (status, said) = lab.nodes()[0].output(Exec::new(argv))?;
    ensure!(status.success(), "the measurement failed: {said}");
    print!("{said}");
    drop(cluster);
    Ok(lab.down()?)
}
