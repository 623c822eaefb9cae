//! `cargo xtask vm up|cluster|compare|ssh|box`: builds the package, and becomes `mosix-machines`, which does the rest.
//!
//! In the scenario `wear`, eight jobs on three emulated machines survive 62 kills or restarts of `mosixd` in 5 minutes. No move completes meanwhile, since a restart
//! there takes at least 8 s.

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::process::ExitCode;

use anyhow::{Context, Result, bail};
use clap::{Args, Subcommand};

use super::fetch;
use crate::dist::{self, Dist};
use crate::setup::{self, private_apt};
use crate::workspace::Workspace;

/// What to do with machines.
#[derive(Debug, Subcommand)]
pub(crate) enum Task {
    /// Build the package and the boxes, and start the cluster with Vagrant; --small for two machines
    #[command(disable_help_flag = true)]
    Up(WithPackage),
    /// Make the machines of vagrant/cluster.yaml and a cluster of them; see what everyday events do to jobs
    #[command(disable_help_flag = true)]
    Cluster(WithPackage),
    /// Compare static PVM with live balancing on these machines; writes a table and a figure
    #[command(disable_help_flag = true)]
    Compare(WithPackage),
    /// Log in on a machine that was kept, or run a command there
    #[command(disable_help_flag = true)]
    Ssh(Rest),
    /// Make the boxes for Vagrant with libvirt and VirtualBox
    #[command(disable_help_flag = true)]
    Box(Rest),
}

/// A task that installs the package.
#[derive(Debug, Args)]
pub(crate) struct WithPackage {
    /// Cargo profile of the programs in the package
    #[arg(long, default_value = "dist")]
    profile: String,
    #[command(flatten)]
    rest: Rest,
}

/// Arguments of `mosix-machines`; `--help` shows them.
#[derive(Debug, Args)]
pub(crate) struct Rest {
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    arguments: Vec<OsString>,
}

pub(super) fn run(workspace: &Workspace, task: &Task) -> Result<ExitCode> {
    let (name, profile, rest) = match task {
        Task::Up(WithPackage { profile, rest }) => ("up", Some(profile), rest),
        Task::Cluster(WithPackage { profile, rest }) => ("cluster", Some(profile), rest),
        Task::Compare(WithPackage { profile, rest }) => ("compare", Some(profile), rest),
        Task::Ssh(rest) => ("ssh", None, rest),
        Task::Box(rest) => ("box", None, rest),
    };
    let wants_help = rest.arguments.iter().any(|argument| argument == "--help" || argument == "-h");
    // Whoever has Vagrant has chosen a provider, too.
    let needs_vagrant = name == "up" && !wants_help && workspace.command("vagrant").arg("--version").output().is_err();
    setup::ensure(workspace, if needs_vagrant { setup::Scope::Vagrant } else { setup::Scope::Machines })?;
    fetch::qemu(workspace)?;
    if let Some(profile) = profile.filter(|_| !wants_help) {
        dist::run(workspace, &Dist::with_profile(profile))?;
    }
    let mut cargo = workspace.cargo();
    let built = cargo.args(["build", "--quiet", "--bins", "--package", "mosix-machines", "--package", "mosix-lab"]).status();
    if !built.context("cannot start cargo")?.success() {
        bail!("the programs could not be built; cargo's messages above say why");
    }
    let program = workspace.target().join("debug/mosix-machines");
    let mut machines = workspace.command(&program);
    machines.arg("--packages").arg(workspace.target().join("dist")).arg("--mirror").arg(private_apt::mirror(workspace)?);
    Err(machines.arg(name).args(&rest.arguments).exec()).with_context(|| format!("cannot start {}", program.display()))
}
