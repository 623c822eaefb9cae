//! The commands for jobs that have left their shells.

mod attach;
mod fetch;
pub(crate) mod remote;
mod terminal;

use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::process::{ExitCode, ExitStatus};

use anyhow::{Context, Result, bail};
use clap::{Args, Subcommand, ValueHint};
use mosix_wire::format::{clean, natural};
use mosix_wire::jobs::{Action, Call, Goal, JobRow, JobState, Subject};
use nix::sys::signal::Signal;
use remote::Remote;

use crate::client::Client;
use crate::output::Output;
use crate::{complete, show};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// List your parked and handed-over jobs, and your moved processes, in the whole cluster
    ///
    /// Root sees those of all users. The exit code is 1 if a node does not answer.
    Jobs {
        /// Delete the output and status of jobs that have ended
        #[arg(long, value_name = "JOB", num_args = 1..)]
        remove: Vec<String>,
        /// Remove them even if their results are not fetched; those stay on the job's home
        #[arg(long, requires = "remove")]
        force: bool,
    },
    /// Save a job to disk and stop it, until `resume`; it survives a reboot
    ///
    /// A job is the whole command that a process is part of: its script, pipeline and children.
    Park(Which),
    /// Let a parked job continue
    Resume {
        #[command(flatten)]
        which: Which,
        /// Even if its files have changed, or it may have run elsewhere
        #[arg(long)]
        force: bool,
    },
    /// Give a job another home, so that this machine may be switched off
    ///
    /// Its shell can still type, read and wait. The new home must share the job's files, or get them by `--take`.
    Handover {
        #[command(flatten)]
        which: Which,
        /// The new home [default: the least loaded node that accepts the job]
        #[arg(value_parser = crate::values::node, add = complete::nodes())]
        node: Option<String>,
        /// Copy this directory to the same path there; `fetch` copies it back
        #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath)]
        take: Vec<PathBuf>,
    },
    /// Print what a job has written to its terminal and pipes since it was first saved
    Logs {
        #[command(flatten)]
        which: Which,
        /// Continue until the job ends
        #[arg(long, short)]
        follow: bool,
    },
    /// Connect this terminal to a job, and exit with its status; Ctrl-] detaches
    Attach(attach::Options),
    /// Wait for a job, also across reboots of its home, and exit with its status
    Wait(Which),
    /// Send a signal to all processes of a job; KILL also discards a parked job
    Kill {
        #[command(flatten)]
        which: Which,
        /// Name or number
        #[arg(long, short, default_value = "TERM", value_parser = signal)]
        signal: Signal,
    },
    /// Copy the directories that a job has taken along to this node
    ///
    /// Files that the job has deleted are moved into an archive. The command refuses if a file has changed both here and in the job.
    Fetch {
        #[command(flatten)]
        which: Which,
        /// Copy them below this directory instead; the job may still run
        #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath)]
        to: Option<PathBuf>,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Which {
    /// Its name in `jobs`, or its PID on this node
    #[arg(value_name = "JOB", add = complete::pids())]
    job: String,
}

impl Which {
    fn subject(&self) -> Subject {
        match self.job.trim().parse() {
            Ok(pid) => attach::job_of_stand_in(pid).map_or(Subject::Pid(pid), Subject::Job),
            Err(_) => Subject::Job(self.job.trim().to_owned()),
        }
    }

    fn find(&self, client: &Client) -> Result<Remote> {
        let name = match self.subject() {
            Subject::Job(name) => Some(name),
            Subject::Pid(pid) => remote::list(client, None)?.into_iter().find(|row| row.pid == Some(pid)).and_then(|row| row.job),
        };
        let why = || format!("process {} is no parked or handed-over job: `mosixctl jobs` lists their names", self.job);
        Ok(Remote::new(client, name.with_context(why)?))
    }
}

fn signal(text: &str) -> Result<Signal, String> {
    let by_name = |_| format!("SIG{}", text.to_uppercase().trim_start_matches("SIG")).parse();
    text.parse::<i32>().map_or_else(by_name, Signal::try_from).map_err(|_| "expected a signal such as TERM, KILL or 9".into())
}

pub(crate) fn execute(command: Command, client: &Client, output: Output) -> Result<ExitCode> {
    match command {
        Command::Jobs { remove, .. } if remove.is_empty() => return list(client, output),
        Command::Jobs { remove, force } => {
            remove.iter().try_for_each(|name| fetch::remove(&mut Remote::new(client, name.clone()), force))?;
            output.print(&remove, String::new)?;
        }
        Command::Park(which) => {
            let row = save(client, &which, Goal::Park { until_boot: false })?;
            output
                .print(&row, || format!("job {0} is parked on {1}: `mosixctl resume {0}` continues it\n", name(&row), clean(&row.home)))?;
        }
        Command::Handover { which, node, take } => {
            let take = take.iter().map(std::path::absolute).collect::<Result<_, _>>()?;
            let row = save(client, &which, Goal::Handover { to: node, take })?;
            output.print(&row, || format!("job {} runs on {}, its new home\n", name(&row), clean(&row.home)))?;
        }
        Command::Resume { which, force } => {
            let row = remote::row(which.find(client)?.act(&Action::Resume { force })?)?;
            output.print(&row, || format!("job {} runs on {}\n", name(&row), clean(&row.home)))?;
        }
        Command::Kill { which, signal } => {
            output.print(&remote::row(which.find(client)?.act(&Action::Signal { number: signal as i32, root: None })?)?, String::new)?;
        }
        Command::Wait(which) => {
            let mut job = which.find(client)?;
            if job.describe()?.state == JobState::Parked {
                output.progress(&format!("job {} is parked; waiting", job.name));
            }
            let row = job.wait_until(|row| row.status.is_some())?;
            output.print(&row, String::new)?;
            return status(&row).map(crate::run::exit_code);
        }
        Command::Logs { which, follow } => attach::logs(which.find(client)?, follow)?,
        Command::Attach(options) => return attach::execute(&options, client),
        Command::Fetch { which, to } => {
            let places = fetch::fetch(&mut which.find(client)?, to.as_deref())?;
            output.print(&places, || places.iter().map(|place| clean(&format!("fetched {}", place.display())) + "\n").collect())?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn save(client: &Client, which: &Which, goal: Goal) -> Result<JobRow> {
    let subject = which.subject();
    let call = Call::Save { subject: subject.clone(), goal, dry_run: false };
    remote::row(match subject {
        Subject::Pid(_) => remote::call(client, None, &call)?,
        Subject::Job(name) => Remote::new(client, name).call(&call)?,
    })
}

fn name(row: &JobRow) -> String {
    clean(row.job.as_deref().unwrap_or("-"))
}

fn status(row: &JobRow) -> Result<ExitStatus> {
    let Some(status) = row.status else { bail!("job {} has no status: {}", name(row), row.note.as_deref().unwrap_or_default()) };
    Ok(ExitStatus::from_raw(status))
}

fn list(client: &Client, output: Output) -> Result<ExitCode> {
    let (mut rows, mut code) = (Vec::new(), ExitCode::SUCCESS);
    for answer in remote::list_all(client)? {
        match answer {
            Ok(more) => rows.extend(more),
            Err(error) => {
                eprintln!("mosixctl: jobs may be missing: {}", clean(&format!("{error:#}")));
                code = ExitCode::FAILURE;
            }
        }
    }
    rows.sort_by(|one, other| natural(&one.home).cmp(&natural(&other.home)));
    output.print(&rows, || table(&rows)).map(|()| code)
}

fn table(rows: &[JobRow]) -> String {
    const COMMAND_CHARS: usize = 48;
    if rows.is_empty() {
        return "no job is parked or handed over, and no process has moved\n".into();
    }
    let mut table = show::table(&["JOB", ">UID", "STATE", "HOME", "NODE", ">PID", "COMMAND"]);
    for row in rows {
        let (pid, command) = (row.pid.map_or("-".into(), |pid| pid.to_string()), clean(&row.command).chars().take(COMMAND_CHARS).collect());
        table.add_row([name(row), row.uid.to_string(), state(row), clean(&row.home), clean(&row.node), pid, command]);
    }
    let notes = rows.iter().filter_map(|row| Some(format!("{}: {}\n", name(row), clean(row.note.as_ref()?))));
    show::text_of(&table) + &notes.collect::<String>()
}

fn state(row: &JobRow) -> String {
    match row.status.filter(|_| row.state == JobState::Ended).map(ExitStatus::from_raw).map(|status| (status.code(), status.signal())) {
        Some((Some(code), _)) => format!("exit {code}"),
        Some((_, Some(signal))) => format!("signal {signal}"),
        _ => format!("{:?}", row.state).to_lowercase(),
    }
}
