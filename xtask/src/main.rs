//! Set-up, demo, tests and lab from one command: `cargo xtask setup|test|upgrade|up|demo|report|harm|differential|zdtm|suites|services|lab|vm|dist|criu-types`.
//!
//! Every command but `setup --check`, `vm` and `criu-types` first makes sure that the set-up is done, so a fresh checkout needs no other step.

mod cpu_time;
mod criu_types;
mod dist;
mod doctests;
mod junit;
mod release;
mod selection;
mod setup;
mod stress;
mod test;
mod upgrade;
mod vm;
mod workspace;

use std::ffi::OsString;
use std::process::ExitCode;

use anyhow::Result;
use clap::{Parser, Subcommand};
use mosix_criu_build::steplog;

use selection::Selection;
use workspace::Workspace;

#[derive(Debug, Parser)]
#[command(name = "cargo xtask", about = "Set-up, demo, tests and lab of MOSIX on today's Linux")]
struct Arguments {
    #[command(subcommand)]
    command: Task,
}

#[derive(Debug, Subcommand)]
enum Task {
    /// Provide everything that building, testing and running needs (once; later runs only look)
    ///
    /// If no mirror has CRIU's source archive, set `MOSIX_CRIU_TARBALL` to its path.
    Setup {
        /// Only report what is there and what is missing
        #[arg(long)]
        check: bool,
        /// Install the programs of the everyday jobs of `cargo xtask harm` instead (some GB); three jobs also need `micromamba`
        #[arg(long, conflicts_with = "check")]
        jobs: bool,
    },
    /// Run the default set of tests, or those that a filter names; the last line is `N passed, N failed, N skipped`
    ///
    /// A test is skipped, with a reason, if the machine lacks something. A filter that matches no test is an error.
    /// `.config/nextest.toml` says which tests run in parallel or are retried.
    Test {
        /// Only unit tests, the policy and the commit model
        #[arg(long)]
        quick: bool,
        /// The quick tests, and one lab test for each subsystem
        #[arg(long, conflicts_with_all = ["quick", "nextest"])]
        smoke: bool,
        /// All tests, and `upgrade`
        #[arg(long, conflicts_with_all = ["quick", "smoke", "nextest"])]
        full: bool,
        #[command(flatten)]
        stress: stress::Stress,
        /// Further arguments for `cargo nextest run`, e.g. a name to filter by
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        nextest: Vec<OsString>,
    },
    /// Upgrade a lab from a release's programs, with running and saved jobs
    Upgrade(upgrade::Upgrade),
    /// Bring up a cluster to look around in: four workstations on this machine
    Up {
        /// Arguments of `pvm-bench up`: `--nodes 8 --speed 0.1`
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        arguments: Vec<OsString>,
    },
    /// Run the comparison with PVM's static placement in the lab, and print its table
    ///
    /// Tasks `start` where PVM `placed` them, or all at `home`. `bound` is the shortest possible time, `greedy` that of balancing with free
    /// moves, `PVM` that of static placement, and `live` that with `mosixd`. `each ms` is the median downtime. `entitled` is the CPU share
    /// that the worst node got; rows below 0.98 are repeated and marked.
    Demo(release::Demo),
    /// Repeat all experiments of the 1996 paper, and write a page with figures
    Report {
        /// Arguments of `pvm-bench report`: `--quick`, `--full`
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        arguments: Vec<OsString>,
    },
    /// Time ordinary jobs with balancing off and on: is any kind slower?
    ///
    /// `--only everyday` runs the jobs of real programs in `pvm-bench/src/harm/jobs/`, whose output must not change either. It needs
    /// `cargo xtask setup --jobs`, and takes about an hour.
    Harm {
        /// Arguments of `pvm-bench harm`: `--quick`, `--only sqlite,redis`
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        arguments: Vec<OsString>,
    },
    /// Run random programs at home and with moves: does any result differ?
    ///
    /// For a difference, the command prints the seed and the steps that matter, which `--replay FILE` runs again. A seed alone may not
    /// repeat it, because a program begins where the previous one left its processes. Refused moves are counted, but are no difference;
    /// neither is the time that data takes between nodes.
    Differential {
        /// Arguments of `pvm-bench differential`: `--programs 10000`, `--seed 7`
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        arguments: Vec<OsString>,
    },
    /// Run CRIU's own test suite, each test moved from node to node, beside CRIU alone
    Zdtm(release::Zdtm),
    /// Run CPython's tests, stress-ng and fsx, moved from node to node while they work, and compare with unmoved runs
    Suites(release::Suites),
    /// Move redis, nginx and other well-known services from node to node while they are used
    Services(release::Services),
    /// Run the probe's tests on Debian's kernels, or a whole cluster, in virtual machines
    Vm(vm::Vm),
    /// Build a Debian package and a tarball for installation, into target/dist
    Dist(dist::Dist),
    /// Generate the Rust types of CRIU's images and requests, after a patch has changed a `.proto` file
    CriuTypes,
    /// Pass a command to the lab, which starts no daemons: up, down, list, exec, shell, selftest
    #[command(disable_help_flag = true)]
    Lab {
        /// The lab's own arguments; `--help` shows them
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        arguments: Vec<OsString>,
    },
}

fn main() -> ExitCode {
    let done = match std::env::args_os().collect::<Vec<_>>().as_slice() {
        [_, verb, program, arguments @ ..] if verb == "measure" => cpu_time::measure(program, arguments),
        _ => run(Arguments::parse().command),
    };
    done.unwrap_or_else(|error| {
        eprintln!("xtask: {error:#}");
        ExitCode::FAILURE
    })
}

fn run(task: Task) -> Result<ExitCode> {
    let workspace = Workspace::find()?;
    match task {
        Task::Setup { check: true, .. } => setup::check(&workspace).map(|()| ExitCode::SUCCESS),
        Task::Setup { jobs: true, .. } => setup::run(&workspace, setup::Scope::Jobs).map(|()| ExitCode::SUCCESS),
        Task::Setup { .. } => {
            let scopes = [setup::Scope::Everything, setup::Scope::Zdtm, setup::Scope::Suites];
            scopes.into_iter().try_for_each(|scope| setup::run(&workspace, scope)).map(|()| ExitCode::SUCCESS)
        }
        Task::Test { quick: true, nextest, .. } => test::run(&workspace, Selection::Quick, &nextest),
        Task::Test { smoke: true, nextest, .. } => test::run(&workspace, Selection::Smoke, &nextest),
        Task::Test { full: true, .. } => test::run_full(&workspace),
        Task::Test { stress, nextest, .. } if stress.name.is_some() => test::run_stress(&workspace, &stress, &nextest),
        Task::Test { nextest, .. } if nextest.is_empty() => test::run(&workspace, Selection::Default, &[]),
        Task::Test { nextest, .. } => test::run(&workspace, Selection::All, &nextest),
        Task::Upgrade(upgrade) => upgrade::run(&workspace, &upgrade).map(|()| ExitCode::SUCCESS),
        Task::Zdtm(zdtm) => release::zdtm(&workspace, &zdtm),
        Task::Suites(suites) => release::suites(&workspace, &suites),
        Task::Services(services) => release::services(&workspace, &services),
        Task::Up { arguments } => release::up(&workspace, arguments),
        Task::Demo(demo) => release::demo(&workspace, &demo),
        Task::Report { arguments } => release::report(&workspace, arguments),
        Task::Harm { arguments } => release::harm(&workspace, arguments),
        Task::Differential { arguments } => release::differential(&workspace, arguments),
        Task::Dist(dist) => dist::run(&workspace, &dist),
        Task::CriuTypes => criu_types::run(&workspace).map(|()| ExitCode::SUCCESS),
        Task::Vm(vm) => vm::run(&workspace, &vm),
        Task::Lab { arguments } => release::lab(&workspace, &arguments),
    }
}
