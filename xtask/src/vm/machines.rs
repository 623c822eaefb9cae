//! `cargo xtask vm up|cluster|compare|ssh|box`: builds the package, and starts `mosix-machines` or Vagrant.

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode};

use anyhow::{Context, Result, bail};
use clap::{Args, Subcommand};
use mosix_criu_build::private_apt;

use super::fetch;
use super::host::{Host, Provider};
use crate::dist::{self, Dist};
use crate::setup;
use crate::workspace::Workspace;

/// What to do with machines.
#[derive(Debug, Subcommand)]
pub(crate) enum Task {
    /// Build the package and the box, and start the cluster with Vagrant; --small for two machines
    Up(Up),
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

/// Arguments of `cargo xtask vm up`.
#[derive(Debug, Args)]
pub(crate) struct Up {
    /// Only the first two machines: a fast one and a slow one
    #[arg(long)]
    small: bool,
    /// What runs the machines [default: $VAGRANT_DEFAULT_PROVIDER; else VirtualBox if it is installed and libvirt is not; else libvirt]
    #[arg(long)]
    provider: Option<Provider>,
    /// Cargo profile of the programs in the package
    #[arg(long, default_value = "dist")]
    profile: String,
    /// Further options of `vagrant up`
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    options: Vec<OsString>,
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
        Task::Up(options) => return up(workspace, options),
        Task::Cluster(WithPackage { profile, rest }) => ("cluster", Some(profile), rest),
        Task::Compare(WithPackage { profile, rest }) => ("compare", Some(profile), rest),
        Task::Ssh(rest) => ("ssh", None, rest),
        Task::Box(rest) => ("box", None, rest),
    };
    if !rest.arguments.iter().any(|argument| argument == "--help" || argument == "-h") {
        setup::ensure(workspace, setup::Scope::Machines)?;
        if let Some(profile) = profile {
            fetch::qemu(workspace)?;
            dist::run(workspace, &Dist::with_profile(profile))?;
        }
    }
    Err(machines(workspace)?.arg(name).args(&rest.arguments).exec()).context("cannot start mosix-machines")
}

fn up(workspace: &Workspace, Up { small, provider, profile, options }: &Up) -> Result<ExitCode> {
    let host = Host::prepare(workspace, *provider)?;
    setup::ensure(workspace, setup::Scope::Machines)?;
    // The box comes first: it needs root, and sudo forgets a password during the long build.
    let made = machines(workspace)?.args(["box", "--provider", host.provider.name()]).status().context("cannot start mosix-machines")?;
    if !made.success() {
        return Ok(ExitCode::FAILURE);
    }
    dist::run(workspace, &Dist::with_profile(profile))?;
    let arguments = ["up", "--provider", host.provider.name()].map(OsString::from).into_iter().chain(options.iter().cloned());
    let mut vagrant = host.vagrant(workspace, arguments);
    Err(vagrant.env("MOSIX_MACHINES", if *small { "2" } else { "all" }).exec()).context("cannot start vagrant")
}

/// Builds `mosix-machines`, and returns its command.
fn machines(workspace: &Workspace) -> Result<Command> {
    let mut cargo = workspace.cargo();
    let built = cargo.args(["build", "--quiet", "--bins", "--package", "mosix-machines", "--package", "mosix-lab"]).status();
    if !built.context("cannot start cargo")?.success() {
        bail!("the programs could not be built; cargo's messages above say why");
    }
    let mut machines = workspace.command(workspace.target().join("debug/mosix-machines"));
    machines.arg("--packages").arg(workspace.target().join("dist")).arg("--mirror").arg(private_apt::mirror());
    Ok(machines)
}
