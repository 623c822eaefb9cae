//! The lab that a command runs in, as its options say it.

use std::path::PathBuf;

use clap::Args;
use mosix_lab::{Folders, Lab, LabSpec, SlowNodes, default_run_dir};

use crate::up;

/// Part of the machine that the nodes of a lab without a speed limit claim. Only the lab's own check reads it.
pub(crate) const CLAIM: f64 = 0.8;

/// Starts a lab for a command that switches the speed limit off.
pub(crate) fn unlimited_lab(id: &str, run_dir: PathBuf, nodes: usize) -> mosix_lab::Result<Lab> {
    Ok(Lab::up(&LabSpec { id: id.into(), run_dir, nodes, speed: CLAIM / nodes as f64, ..LabSpec::default() })?.with_failure_logs())
}

/// The lab to run in; it is taken down at the end.
#[derive(Debug, Clone, Args)]
pub(crate) struct LabArgs {
    /// Workstations
    #[arg(long, default_value_t = 16)]
    nodes: usize,
    /// Speed of a workstation as a share of one core
    #[arg(long, default_value = "0.05", value_parser = up::speed)]
    speed: f64,
    /// Slower workstations, e.g. 13-16:1/3
    #[arg(long)]
    slow: Vec<SlowNodes>,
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

impl LabArgs {
    /// Starts it.
    pub(crate) fn up(&self, keep: bool) -> mosix_lab::Result<Lab> {
        let Self { nodes, speed, slow, shared, id, run_dir } = self.clone();
        let spec = LabSpec { id, run_dir: run_dir.unwrap_or_else(default_run_dir), nodes, speed, slow, keep, ..LabSpec::default() };
        Ok(Lab::up_with(&spec, Folders::chosen(shared))?.with_failure_logs())
    }
}
