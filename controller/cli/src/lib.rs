//! mosixctl shows and steers the cluster: the command line of its own node's `mosixd`.
//!
//! Every command is one request on the daemon's control socket (see [`mosix_api::control`]), but `cluster` and `join`, which
//! work on a folder of keys and need no daemon, `build-criu`, `leave`, and `run`, which starts a program and asks for its move.
//!
//! Exit codes: 0 done, 1 refused or failed (one line on standard error says why), 2 wrong usage;
//! `run` and `restore` exit as the program does.

mod access;
mod address;
mod baseline;
mod build_criu;
mod checkpoint;
mod client;
mod cluster;
mod complete;
mod doctor;
mod events;
mod explain;
mod help;
mod jobs;
mod join;
mod leave;
mod machine;
mod node;
mod output;
mod restore;
mod rules;
mod run;
mod setup;
mod show;
mod suspend;
mod top;
mod usage;
mod values;
mod wide;

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Result, bail};
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand, ValueEnum, ValueHint};
use mosix_api::control::{Reply, Request};
use mosix_api::format;
use mosix_api::output::{Balance, Borrowing, Cluster, Printed, Renewed};
use mosix_api::rules::RuleKind;

use client::Client;
pub use complete::VARIABLE as COMPLETION_VARIABLE;
use jobs::process::PidOrJob;
use output::Output;

/// Where the daemon listens unless told otherwise.
const DEFAULT_SOCKET: &str = "/run/mosix/control.sock";

const AFTER_HELP: &str = "\
After `migrate`, a process runs on another node, and still needs this one, its home.
After `handover`, a job runs on another node, and this one may be switched off.
After `park`, a job is stopped on disk until `resume`.
After `checkpoint`, a process runs on, and `restore` starts its saved copy.

`mosixctl help COMMAND` describes a command. Commands can be shortened as long as they are unique: `mosixctl ex 4711`.

Exit codes: 0 done, 1 refused or failed (standard error says why), 2 wrong usage.
`run`, `restore`, `wait` and `attach` exit with the program's status, or 128 + signal if it was killed; `run`: 126 or 127 if it cannot start.";

#[derive(Debug, Parser)]
#[command(name = "mosixctl", version = mosix_api::release!(), about = "Show and control the MOSIX cluster from this node")]
#[command(infer_subcommands = true, after_help = AFTER_HELP)]
struct Arguments {
    /// Print JSON instead of text
    #[arg(long, global = true)]
    json: bool,
    /// Control socket of this node's mosixd [default: $MOSIX_SOCKET, else /run/mosix/control.sock]
    #[arg(long, global = true, value_name = "PATH")]
    socket: Option<PathBuf>,
    #[command(subcommand)]
    command: Command,
}

// The aliases are abbreviations that scripts may use, and that newer commands would make ambiguous.
#[derive(Debug, Subcommand)]
enum Command {
    /// Show the nodes: load, memory, guests
    ///
    /// Problems come first: silent nodes, stuck jobs, failing checkpoints, memory shortage, and processes lost in the last hour. This node's
    /// parked jobs follow. A node is `up`, `closed` (to guests), `silent` (not heard lately) or `unknown` (never heard).
    Status,
    /// List processes started on this node that are away or busy
    Ps {
        /// Also list processes that are idle or cannot move
        #[arg(long, short)]
        all: bool,
    },
    /// List processes and jobs from other nodes that run here, or set limits for them (root)
    ///
    /// `rules` shows the limits. In `--welcome`, a day without a time means the whole day.
    Guests(rules::Terms),
    /// Move a running process to another node
    ///
    /// The move continues if this command is interrupted.
    Migrate {
        /// PID on this node, the home of the process, or the name of a job
        #[arg(value_name = "PID|JOB", add = complete::pids())]
        process: PidOrJob,
        /// Name of the destination node, or `home`
        #[arg(value_parser = values::node, add = complete::targets())]
        node: String,
    },
    /// Keep processes and their children where they are; `migrate` still moves them
    Stay(rules::Who),
    /// Run processes on a node as long as it has a free CPU
    Prefer(rules::WhoAndNodes),
    /// Keep processes off a node; those already there leave
    ///
    /// A process leaves for any node on which it is not ten times slower.
    #[command(alias = "a")]
    Avoid(rules::WhoAndNodes),
    /// Keep processes together on one node
    ///
    /// They meet on the node that has most of them.
    Together(rules::Who),
    /// List or remove the rules created by `stay`, `prefer`, `avoid` and `together`
    Rules {
        /// Without it: list them
        #[command(subcommand)]
        command: Option<rules::Command>,
    },
    /// Bring all your processes home, and keep them here
    ///
    /// For root this applies to the processes of all users. It adds a rule, which `rules remove` removes.
    Bring,
    /// Save a running process to a directory, once or periodically
    ///
    /// Only root can name a directory, because the images determine the user of the restored process. Such a directory is never
    /// deleted, and needs no `--copy-to` if it is on a file server. For other users `--restart` is always on. `--cut-files` needs
    /// `--restart`.
    Checkpoint(checkpoint::Options),
    /// Verify a checkpoint and show its contents
    ///
    /// Any missing, short or changed file is named. Checkpoints of the first release have no checksums: only their total size is checked.
    Inspect {
        /// Checkpoint directory; if it holds several, the newest is shown
        #[arg(value_hint = ValueHint::DirPath)]
        dir: PathBuf,
    },
    /// Restore a saved process as a child of this command, and wait for it (root)
    ///
    /// Signals are forwarded to the process. Without `--force`, the command refuses while the original or a restored copy runs on this
    /// node, and while the home of the job is up or has been lost for less than the lease.
    ///
    /// Saved programs and libraries that have since changed are kept in `/var/tmp/mosix-restored-*` while the command runs. It uses the
    /// CRIU of the local `mosixd`, else the one that saved the process, else one on `PATH`.
    #[command(alias = "res")]
    Restore(restore::Options),
    /// Show this node's event log: moves and their reasons, refusals, node changes
    Events(events::Options),
    /// Watch nodes, processes and moves on one screen
    ///
    /// `?` lists the keys, and `NO_COLOR` disables colours. For `--replay`, the daemon records changes every 5 s in
    /// `/var/lib/mosix/replay`; processes that never moved appear once they are 10 s old.
    Top(top::Options),
    /// Start a program on the best node; it keeps this terminal, and its exit status is returned
    ///
    /// Programs do not notice that they have moved: `hostname` prints this node's name wherever it runs. The node is printed if stderr is a terminal, and `mosixctl ps`
    /// shows it. The program starts here, so one that exits at once never moves.
    /// Without `--on`, a shell script stays here and its children spread.
    #[command(
        after_help = "Exit codes: those of the program; 128 + signal if it was killed, 126 or 127 if it cannot start.\nWith --detach: 0 if it has started, else 1."
    )]
    Run {
        /// Start it on this node instead (`home`: here)
        #[arg(long, value_name = "NODE", value_parser = values::node, add = complete::targets())]
        on: Option<String>,
        /// Set the variables of `env` for it; without `--on` it starts here, and balancing spreads its workers
        #[arg(long)]
        wide: bool,
        /// Limit it to the CPU features that all nodes have, or to a level such as x86-64-v3, so that it can move to older CPUs
        #[arg(long, value_name = "LEVEL", num_args = 0..=1, require_equals = true, default_missing_value = "cluster", value_parser = baseline::Baseline::parse)]
        baseline: Option<baseline::Baseline>,
        /// Keep it here, and let it borrow memory of other nodes when this one has none left
        #[arg(long, conflicts_with_all = ["on", "wide", "baseline"])]
        borrow: bool,
        /// Run it in the background as a job with a name, for `logs`, `wait` and `kill`; it outlives your login
        #[arg(long, short, conflicts_with_all = ["on", "borrow"])]
        detach: bool,
        /// Start it again up to N times if one of its processes is lost with a node, or this node goes down
        #[arg(long, value_name = "N", requires = "detach", default_value_t = 0, hide_default_value = true)]
        retry: u32,
        /// The program and its arguments
        #[arg(trailing_var_arg = true, required = true, value_name = "COMMAND")]
        command: Vec<std::ffi::OsString>,
    },
    /// Let a process and its children borrow memory of other nodes when this one has none left
    ///
    /// They stay here, as by `stay`. For a program that fills the memory at once, use `run --borrow`.
    Borrow {
        /// Its PID, or the name of a job
        #[arg(value_name = "PID|JOB", add = complete::pids())]
        process: PidOrJob,
    },
    /// Print the number of CPUs that the cluster offers you now
    ///
    /// These are all CPUs of this node, and the free CPUs of the nodes to which balancing would move your processes. `--json` lists each
    /// node, and why it does not count. If the daemon does not answer, the number is that of this machine, with a warning.
    Nproc,
    /// Print shell commands that make Python, make, CMake, cargo and R start a worker for each CPU of `nproc`
    ///
    /// Use `eval "$(mosixctl env)"`, or in fish `mosixctl env --shell fish | source`.
    ///
    /// It sets MOSIX_NPROC, PYTHON_CPU_COUNT (Python 3.13 and newer), LOKY_MAX_CPU_COUNT, PYTEST_XDIST_AUTO_NUM_WORKERS,
    /// CMAKE_BUILD_PARALLEL_LEVEL, CARGO_BUILD_JOBS and MC_CORES, and adds `-j` to MAKEFLAGS. Values that you have set stay. joblib and
    /// older Pythons never count more CPUs than this machine has: pass them MOSIX_NPROC as the number of workers.
    Env {
        /// Name or path of the shell: sh, bash, dash, ksh, zsh, fish, csh or tcsh
        #[arg(long, value_parser = wide::Shell::parse, default_value = "sh")]
        shell: wide::Shell,
        /// Print the variables of `run --baseline` instead
        #[arg(long, value_name = "LEVEL", num_args = 0..=1, require_equals = true, default_missing_value = "cluster", value_parser = baseline::Baseline::parse)]
        baseline: Option<baseline::Baseline>,
    },
    /// Show where a process runs, whether it can move, and what balancing does with it
    ///
    /// With `--json` the answer includes the inputs of recent decisions, which `pvm-bench sim --replay FILE` repeats.
    Explain(explain::Options),
    /// Switch automatic balancing on this node; manual moves still work (root)
    Balance {
        /// New state; it lasts until the machine reboots
        #[arg(ignore_case = true)]
        state: Switch,
    },
    /// Open a node to guests, evict them, or drain the node (root)
    #[command(alias = "n")]
    Node(node::Options),
    #[command(flatten)]
    Jobs(jobs::Command),
    /// Restart the daemon with the installed program and configuration; processes keep running (root)
    Renew,
    /// Build and install the patched CRIU, which `cargo install` does not provide
    ///
    /// For a mosixctl in PREFIX/bin the result is PREFIX/lib/mosix/criu, where mosixd looks first unless `programs.criu` is set. Root gets
    /// missing build tools installed with apt-get. The build runs in $TMPDIR, else in /var/tmp. A failure or Ctrl-C leaves the installed
    /// CRIU unchanged.
    BuildCriu(build_criu::Options),
    /// Show the CPU time that the nodes have lent and borrowed, by user
    ///
    /// The exit code is 1 if a node does not answer.
    Usage(usage::Options),
    /// Show the counters and the load of this node
    Stats {
        /// Explain names and units instead
        #[arg(long)]
        describe: bool,
    },
    /// Check this node and its compatibility with other nodes
    ///
    /// Ports, clocks, software, users, CPUs and shared files are compared with NODE, or with up to 16 other nodes. The exit code is 1 if
    /// anything but `privileges` or `sockets` is missing.
    Doctor {
        /// Check only the compatibility with this node
        #[arg(value_parser = values::node, add = complete::nodes())]
        node: Option<String>,
        /// Also move a test process to each node and back
        #[arg(long = "move")]
        moves: bool,
    },
    /// Make this machine a member of a cluster
    #[command(aliases = ["j", "jo"])]
    Join(join::Options),
    /// Remove this node from its cluster; processes keep running
    ///
    /// The command names the jobs that still need this node, and fails if there are any.
    #[command(alias = "l")]
    Leave(leave::Options),
    /// Create a cluster and manage its members
    #[command(subcommand)]
    Cluster(cluster::Command),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Switch {
    /// Move processes automatically
    On,
    /// Move nothing; `status` and `explain` show what would move
    Observe,
    /// Move nothing automatically
    Off,
}

/// The command line's definition, from which also manual pages and completions are made (`examples/manual.rs`).
pub fn command() -> clap::Command {
    help::grouped(Arguments::command())
}

/// The program.
pub fn main() -> ExitCode {
    if std::env::args_os().skip(1).eq([mosix_keeper::ARGUMENT]) {
        mosix_keeper::run_task();
        return ExitCode::SUCCESS;
    }
    if std::env::args_os().skip(1).eq([mosix_keeper::IDLE_ARGUMENT]) {
        // With a PAM session, systemd 252 never sees a service of the type `exec` start.
        let _ = sd_notify::notify(&[sd_notify::NotifyState::Ready]);
        loop {
            std::thread::park();
        }
    }
    // Does not return if a shell asks for completions.
    clap_complete::CompleteEnv::with_factory(command).var(complete::VARIABLE).complete();
    let matches = command().get_matches_from(jobs::signal::spell_out(std::env::args_os().collect()));
    let arguments = Arguments::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    execute(arguments).unwrap_or_else(|error| fail(&error))
}

/// Prints an error, and returns the exit code for it.
fn fail(error: &anyhow::Error) -> ExitCode {
    eprintln!("mosixctl: {}", format::clean(&format!("{error:#}")));
    ExitCode::FAILURE
}

fn execute(arguments: Arguments) -> Result<ExitCode> {
    let output = Output::new(arguments.json);
    let client = Client::new(socket(arguments.socket));
    match arguments.command {
        Command::Cluster(command) => cluster::execute(&command, &client, output)?,
        Command::BuildCriu(options) => build_criu::execute(&options, output)?,
        Command::Join(options) => join::execute(&options, &client, output)?,
        Command::Leave(options) => leave::execute(&options, &client, output)?,
        Command::Events(options) => events::execute(&options, &client, output)?,
        Command::Top(options) => top::execute(&options, &client, output)?,
        Command::Run { borrow: true, command, .. } => return run::borrowing(&client, &command),
        Command::Run { detach: true, wide, baseline, retry, command, .. } => {
            run::detached(&client, wide, baseline, retry, &command, output)?
        }
        Command::Usage(options) => return usage::execute(&options, &client, output),
        Command::Borrow { process } => {
            let pid = process.find(&client)?.local_pid()?;
            client.ask(&Request::Borrow { pid })?;
            output.print(&Borrowing { pid }, || format!("process {pid} and its children stay here, and may borrow memory\n"))?;
        }
        Command::Run { on, wide, baseline, command, .. } => return run::execute(client, on, wide, baseline, &command, output),
        Command::Nproc => wide::nproc(&client, output)?,
        Command::Env { shell, baseline } => wide::env(&client, shell, baseline, output)?,
        Command::Status => query(&client, &Request::Status, output)?,
        Command::Ps { all } => query(&client, &Request::Ps { all }, output)?,
        Command::Guests(terms) if terms.are_none() => query(&client, &Request::Guests, output)?,
        Command::Guests(terms) => rules::ask(&client, &terms.order(), output)?,
        Command::Stay(who) => rules::ask(&client, &who.order(&client, RuleKind::Stay)?, output)?,
        Command::Together(who) => rules::ask(&client, &who.order(&client, RuleKind::Together)?, output)?,
        Command::Prefer(order) => rules::ask(&client, &order.order(&client, RuleKind::Prefer)?, output)?,
        Command::Avoid(order) => rules::ask(&client, &order.order(&client, RuleKind::Avoid)?, output)?,
        Command::Rules { command: None } => rules::ask(&client, &Request::Rules, output)?,
        Command::Rules { command: Some(command) } => rules::remove(&client, command, output)?,
        Command::Bring => return rules::bring(&client, output),
        Command::Checkpoint(options) => checkpoint::execute(options, &client, output)?,
        Command::Inspect { dir } => checkpoint::inspect(&dir, output)?,
        Command::Restore(options) => return restore::execute(&options, &client, output),
        Command::Migrate { process, node } => migrate(&client, &process, node, output)?,
        Command::Explain(options) => explain::execute(&options, &client, output)?,
        Command::Stats { describe: true } => output.print(&show::metric_rows(), show::metrics)?,
        Command::Stats { .. } => query(&client, &Request::Stats, output)?,
        Command::Doctor { node, moves } => return doctor::execute(&client, node, moves, output),
        Command::Balance { state } => {
            let (on, observe) = (state == Switch::On, state == Switch::Observe);
            let text = match state {
                Switch::On => "automatic balancing is on at this node\n",
                Switch::Observe => "balancing moves nothing at this node; `mosixctl status` sums up what it would move\n",
                Switch::Off => "automatic balancing is off at this node\n",
            };
            order(&client, &Request::Balance { on, observe }, output, &Balance { balance: on }, text.to_owned())?;
        }
        Command::Renew => {
            let text = "the daemon now runs with the installed program and configuration\n".to_owned();
            order(&client, &Request::Renew, output, &Renewed { renewed: true }, text)?;
        }
        Command::Node(options) => return node::execute(&options, &client, output),
        Command::Jobs(command) => return jobs::execute(command, &client, output),
    }
    Ok(ExitCode::SUCCESS)
}

fn migrate(client: &Client, process: &PidOrJob, target: String, output: Output) -> Result<()> {
    let process = process.find(client)?;
    match process.ask(client, &Request::Migrate { pid: process.pid, target }, |stage| output.progress(stage))? {
        Reply::Moved(moved) => output.print(&moved, || show::moved(&moved)),
        other => bail!("{}", unexpected(&other)),
    }
}

/// Gives an order that is only acknowledged.
fn order(client: &Client, request: &Request, output: Output, json: &impl Printed, text: String) -> Result<()> {
    match client.ask(request)? {
        Reply::Done => output.print(json, || text),
        other => bail!("{}", unexpected(&other)),
    }
}

/// Asks, and shows the answer.
fn query(client: &Client, request: &Request, output: Output) -> Result<()> {
    let reply = client.ask_patiently(request, |stage| output.progress(stage))?;
    if !answers(&reply, request) {
        bail!("{}", unexpected(&reply));
    }
    match reply {
        Reply::Status(status) => {
            let releases = client.invoke(None, &mosix_api::procedure::Releases::default()).unwrap_or_default();
            let cluster = Cluster { status, releases };
            output.print(&cluster, || show::status(&cluster))
        }
        Reply::Ps { processes } => output.print(&processes, || show::processes(&processes)),
        Reply::Guests { guests } => output.print(&guests, || show::guests(&guests)),
        Reply::Stats(stats) => output.print(&stats, || show::stats(&stats)),
        other => bail!("{}", unexpected(&other)),
    }
}

fn answers(reply: &Reply, request: &Request) -> bool {
    matches!(
        (request, reply),
        (Request::Status, Reply::Status(_))
            | (Request::Ps { .. }, Reply::Ps { .. })
            | (Request::Guests, Reply::Guests { .. })
            | (Request::Stats, Reply::Stats(_))
    )
}

fn unexpected(reply: &Reply) -> String {
    let mut what = format!("{reply:?}");
    what.truncate(what.floor_char_boundary(60));
    format!("unexpected answer from mosixd ({what}): are both of the same version?")
}

/// Where the daemon listens.
fn socket(argument: Option<PathBuf>) -> PathBuf {
    argument
        .or_else(|| std::env::var_os("MOSIX_SOCKET").filter(|path| !path.is_empty()).map(PathBuf::from))
        .unwrap_or_else(|| PathBuf::from(DEFAULT_SOCKET))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Result<Arguments, clap::Error> {
        Arguments::try_parse_from(["mosixctl"].into_iter().chain(line.split_whitespace()))
    }

    #[test]
    fn what_follows_the_program_is_its_own() {
        let Command::Run { on, command, .. } = parse("run --on ws2 ls -l --json -- x").unwrap().command else { panic!("not a run") };
        assert_eq!(on.as_deref(), Some("ws2"));
        assert_eq!(command, ["ls", "-l", "--json", "--", "x"]);
    }

    #[test]
    fn general_options_go_anywhere() {
        assert!(parse("status --json").unwrap().json);
        assert!(parse("--json ps --all").unwrap().json);
        assert_eq!(parse("stats --socket /s").unwrap().socket, Some(PathBuf::from("/s")));
    }

    #[test]
    fn commands_can_be_shortened_while_they_are_unique() {
        assert!(matches!(parse("ex 5").unwrap().command, Command::Explain(explain::Options { process: PidOrJob::Pid(5), .. })));
        assert!(matches!(parse("ev --follow").unwrap().command, Command::Events(_)));
        assert!(matches!(parse("n drain").unwrap().command, Command::Node { .. }));
        assert!(matches!(parse("br").unwrap().command, Command::Bring));
        assert!(matches!(parse("bu").unwrap().command, Command::BuildCriu(_)));
        assert!(parse("sta").is_err(), "status or stats");
        command().debug_assert();
    }

    #[test]
    fn nonsense_is_refused_before_anything_is_asked() {
        for line in [
            "migrate 0 ws1",
            "migrate -4 ws1",
            "migrate x ws1",
            "migrate 4",
            "balance maybe",
            "node away",
            "run",
            "explain",
            "checkpoint 4",
            "checkpoint 4 /x --keep 3",
            "checkpoint 4 /x --every soon",
        ] {
            assert!(parse(line).is_err(), "{line}");
        }
    }

    #[test]
    fn an_answer_must_fit_the_question() {
        assert!(!answers(&Reply::Done, &Request::Status));
        assert!(!answers(&Reply::Ps { processes: Vec::new() }, &Request::Stats));
        assert!(answers(&Reply::Ps { processes: Vec::new() }, &Request::Ps { all: true }));
    }
}
