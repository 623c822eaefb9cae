//! `pvm-bench up`: a cluster to look around in, workstations on this machine with a `mosixd` each, which stays up.

use std::path::PathBuf;

use clap::Args;
use mosix_lab::{Folders, Lab, LabSpec, StopFlag, default_run_dir, parse_fraction};

use crate::Result;
use crate::cluster::{Cluster, ClusterSpec, ConfigItem};

/// Workstations, each with a mosixd, that stay up
#[derive(Debug, Args)]
pub struct UpArgs {
    /// Workstations
    #[arg(long, default_value_t = 4)]
    nodes: usize,
    /// Speed of a workstation as a share of one core
    #[arg(long, default_value = "0.25", value_parser = speed)]
    speed: f64,
    /// Setting of the daemons, as in their configuration: `table.key=value`, for one of them `node2:table.key=value`
    #[arg(long, value_name = "SETTING")]
    set: Vec<ConfigItem>,
    /// All nodes have the machine's /tmp, /var/tmp, /dev/shm, /home, /srv and /opt [default: only the first one]
    #[arg(long)]
    shared: bool,
    /// Which lab; two at once need two ids
    #[arg(long, default_value = "bench")]
    id: String,
    /// Folder for its files [default: .lab in the workspace]
    #[arg(long)]
    run_dir: Option<PathBuf>,
}

/// A part of a CPU, as `0.5`, `1/2` or `50%`.
pub fn speed(text: &str) -> std::result::Result<f64, String> {
    parse_fraction(text).ok_or_else(|| format!("`{text}` is not a number, n/m or n%"))
}

/// Brings it up and returns.
///
/// # Errors
/// If the lab or a daemon does not come up; nothing is left then.
pub fn command(args: UpArgs) -> Result<()> {
    let stop = StopFlag::install()?;
    let UpArgs { nodes, speed, set, shared, id, run_dir } = args;
    let spec = LabSpec { id, run_dir: run_dir.unwrap_or_else(default_run_dir), nodes, speed, keep: true, ..LabSpec::default() };
    let lab = Lab::up_with(&spec, Folders::chosen(shared))?;
    boot(&lab, set, &stop).inspect_err(|_| drop(Lab::take_down(lab.id(), lab.dir())))
}

fn boot(lab: &Lab, config: Vec<ConfigItem>, stop: &StopFlag) -> Result<()> {
    lab.set_quota(false)?;
    let cluster = Cluster::boot(lab, &ClusterSpec { config, ..ClusterSpec::default() }, stop)?;
    lab.set_quota(true)?;
    leave(lab, cluster);
    Ok(())
}

/// Leaves a cluster to its user, who is told how to look around.
pub fn leave(lab: &Lab, cluster: Cluster) {
    let socket = cluster.socket(0).map(|socket| socket.display().to_string()).unwrap_or_default();
    println!("\nThe lab is up, a mosixd on each of its {} nodes. From the top of the workspace:", lab.nodes().len());
    println!("  target/release/mosixctl --socket {socket} status");
    println!("  cargo xtask lab --id {} shell node1          a shell on a node (mosixctl works there without --socket)", lab.id());
    println!("  cargo xtask lab --id {} exec --detach node1 target/release/burn --cpu-s 30 --no-barrier     prints its PID", lab.id());
    println!("  cargo xtask lab --id {} exec node1 target/release/mosixctl migrate PID node2", lab.id());
    println!("  cargo xtask lab --id {} down                 removes everything", lab.id());
    cluster.leave_running();
}
