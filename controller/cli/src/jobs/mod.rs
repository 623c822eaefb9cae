//! The commands for jobs that have left their shells.

mod attach;
pub(crate) mod evict;
mod fetch;
pub(crate) mod process;
pub(crate) mod remote;
pub(crate) mod signal;
mod tail;
mod terminal;
pub(crate) mod ties;
mod watchdog;

use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::process::{ExitCode, ExitStatus};

use anyhow::{Context, Result, bail, ensure};
use clap::{Args, Subcommand, ValueHint};
use mosix_api::control::{Reply, Request, Status};
use mosix_api::format::{clean, natural};
use mosix_api::jobs::{Action, Call, Goal, JobRow, JobState, Subject};
use mosix_api::users::ListHome;
use mosix_keeper::scope::Table;
use remote::Remote;

use crate::client::Client;
use crate::output::Output;
use crate::{complete, show};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// List your detached, parked and handed-over jobs, and your moved processes, in the whole cluster
    ///
    /// Root sees those of all users. The exit code is 1 if a node does not answer.
    Jobs {
        /// List only these jobs, given by name or by PID on this node
        #[arg(value_name = "JOB", value_delimiter = ',', value_parser = job_name, conflicts_with = "remove")]
        only: Vec<String>,
        /// List those of all users, by user, and also the busy processes that have not moved
        #[arg(long, short, conflicts_with_all = ["only", "remove"])]
        all: bool,
        /// Delete the output and status of jobs that have ended
        #[arg(long, value_name = "JOB", num_args = 1.., value_delimiter = ',', value_parser = job_name)]
        remove: Vec<String>,
        /// Remove them even if their results are not fetched; those stay on the job's home
        #[arg(long, requires = "remove")]
        force: bool,
    },
    /// Save a job to disk and stop it, until `resume`; it survives a reboot
    ///
    /// A job is the whole command that a process is part of: its script, pipeline and children.
    Park(Several),
    /// Let a parked job continue
    Resume {
        #[command(flatten)]
        jobs: Several,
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
        /// Begin with the last COUNT lines
        #[arg(long, short = 'n', alias = "tail", value_name = "COUNT")]
        lines: Option<usize>,
    },
    /// Connect this terminal to a job, and exit with its status; Ctrl-] detaches
    Attach(attach::Options),
    /// Wait for a job, also across reboots of its home, and exit with its status
    ///
    /// With several jobs, the status is that of the first one in the list that has failed.
    Wait(Several),
    /// Send a signal to all processes of a job; KILL also discards a parked job
    Kill {
        #[command(flatten)]
        jobs: Several,
        /// Name or number; `-9` and `-KILL` work too. 0 only checks that the job has not ended
        #[arg(long, short, short_alias = 'n', default_value = "TERM", value_parser = signal::parse)]
        signal: i32,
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
    #[arg(value_name = "JOB", value_parser = job_name, add = complete::pids())]
    job: String,
}

impl Which {
    fn subject(&self) -> Subject {
        match self.job.parse() {
            Ok(pid) => attach::job_of_stand_in(pid).map_or(Subject::Pid(pid), Subject::Job),
            Err(_) => Subject::Job(self.job.clone()),
        }
    }

    fn find(&self, client: &Client) -> Result<Remote> {
        let name = match self.subject() {
            Subject::Job(name) => Some(name),
            Subject::Pid(pid) => remote::list(client, None)?.into_iter().find(|row| row.pid == Some(pid)).and_then(|row| row.job),
        };
        let why = || format!("process {} is no detached, parked or handed-over job: `mosixctl jobs` lists their names", self.job);
        Ok(Remote::new(client, name.with_context(why)?))
    }
}

#[derive(Debug, Args)]
pub(crate) struct Several {
    /// Names in `jobs`, or PIDs on this node
    #[arg(value_name = "JOB", required = true, value_delimiter = ',', value_parser = job_name, add = complete::pids())]
    jobs: Vec<String>,
}

impl Several {
    /// `$(pgrep ...)` may give several processes of one job.
    fn distinct(&self) -> Vec<Which> {
        let table = std::cell::LazyCell::new(|| Table::read(Some(std::process::id().cast_signed())).ok());
        let first_root = |pid| table.as_ref()?.job_of(pid).ok()?.first().copied();
        let mut seen = Vec::new();
        let is_new = |which: &Which| {
            let job = match which.subject() {
                Subject::Pid(pid) if self.jobs.len() > 1 => Subject::Pid(first_root(pid).unwrap_or(pid)),
                subject => subject,
            };
            let is_new = !seen.contains(&job);
            seen.push(job);
            is_new
        };
        self.jobs.iter().map(|job| Which { job: job.clone() }).filter(is_new).collect()
    }

    /// Tries all jobs, even if one fails, and prints the results: in JSON an object for one argument, and an array for several.
    fn apply(&self, output: Output, act: impl FnMut(&Which) -> Result<JobRow>, describe: fn(&JobRow) -> String) -> Result<ExitCode> {
        let mut rows = Vec::new();
        let mut code = ExitCode::SUCCESS;
        for result in self.distinct().iter().map(act) {
            match result {
                Ok(row) => rows.push(row),
                Err(error) => code = crate::fail(&error),
            }
        }
        if self.jobs.len() == 1 {
            rows.iter().try_for_each(|row| output.print(row, || describe(row)))?;
        } else {
            output.print(&rows, || rows.iter().map(describe).collect())?;
        }
        Ok(code)
    }
}

/// The name of a job in any letter case, or a PID.
fn job_name(text: &str) -> Result<String, std::convert::Infallible> {
    Ok(text.trim().to_ascii_lowercase())
}

pub(crate) fn execute(command: Command, client: &Client, output: Output) -> Result<ExitCode> {
    match command {
        Command::Jobs { all: true, .. } => return list_all_users(client, output),
        Command::Jobs { only, remove, .. } if remove.is_empty() => return list(client, only, output),
        Command::Jobs { remove, force, .. } => {
            remove.iter().try_for_each(|name| fetch::remove(&mut Remote::new(client, name.clone()), force))?;
            output.print(&remove, String::new)?;
        }
        Command::Park(jobs) => {
            let describe =
                |row: &JobRow| format!("job {0} is parked on {1}: `mosixctl resume {0}` continues it\n", name(row), clean(&row.home));
            return jobs.apply(output, |which| save(client, which, Goal::Park { until_boot: false }), describe);
        }
        Command::Handover { which, node, take } => {
            let take = take.iter().map(std::path::absolute).collect::<Result<_, _>>()?;
            let row = save(client, &which, Goal::Handover { to: node, take })?;
            output.print(&row, || format!("job {} runs on {}, its new home\n", name(&row), clean(&row.home)))?;
        }
        Command::Resume { jobs, force } => {
            let resume = |which: &Which| remote::row(which.find(client)?.act(&Action::Resume { force })?);
            return jobs.apply(output, resume, |row| format!("job {} runs on {}\n", name(row), clean(&row.home)));
        }
        Command::Kill { jobs, signal } => return jobs.apply(output, |which| kill(which.find(client)?, signal), |_| String::new()),
        Command::Wait(jobs) => return wait(client, jobs, output),
        Command::Logs { which, follow, lines } => attach::logs(which.find(client)?, follow, lines)?,
        Command::Attach(options) => return attach::execute(&options, client),
        Command::Fetch { which, to } => {
            let places = fetch::fetch(&mut which.find(client)?, to.as_deref())?;
            output.print(&places, || places.iter().map(|place| clean(&format!("fetched {}", place.display())) + "\n").collect())?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn kill(mut job: Remote, number: i32) -> Result<JobRow> {
    if number != 0 {
        return remote::row(job.act(&Action::Signal { number, root: None })?);
    }
    let row = job.describe()?;
    ensure!(![JobState::Ended, JobState::Lost].contains(&row.state), "job {} has ended", job.name);
    Ok(row)
}

fn wait(client: &Client, Several { jobs }: Several, output: Output) -> Result<ExitCode> {
    // A PID names a job only while that runs.
    let jobs = jobs.into_iter().map(|job| Ok(Which { job }.find(client)?.name)).collect::<Result<_>>()?;
    let mut statuses = Vec::new();
    let wait = |which: &Which| {
        let mut job = which.find(client)?;
        if job.describe()?.state == JobState::Parked {
            output.progress(&format!("job {} is parked; waiting", job.name));
        }
        job.wait_until(|row| row.status.is_some()).inspect(|row| statuses.push(status(row)))
    };
    let code = Several { jobs }.apply(output, wait, |_| String::new())?;
    let statuses = statuses.into_iter().collect::<Result<Vec<_>>>()?;
    Ok(statuses.into_iter().find(|status| !status.success()).map_or(code, crate::run::exit_code))
}

fn cluster_status(client: &Client) -> Result<Status> {
    match client.ask(&Request::Status)? {
        Reply::Status(status) => Ok(status),
        other => bail!(crate::unexpected(&other)),
    }
}

fn save(client: &Client, which: &Which, goal: Goal) -> Result<JobRow> {
    let subject = which.subject();
    let call = Call::Save { subject: subject.clone(), goal, dry_run: false };
    match subject {
        Subject::Pid(_) => remote::row(remote::call(client, None, &call)?).inspect(|row| watchdog::await_started(&name(row))),
        Subject::Job(name) => remote::row(Remote::new(client, name).call(&call)?),
    }
}

fn name(row: &JobRow) -> String {
    clean(row.job.as_deref().unwrap_or("-"))
}

fn status(row: &JobRow) -> Result<ExitStatus> {
    let Some(status) = row.status else { bail!("job {} has no status: {}", name(row), row.note.as_deref().unwrap_or_default()) };
    Ok(ExitStatus::from_raw(status))
}

fn list(client: &Client, only: Vec<String>, output: Output) -> Result<ExitCode> {
    let only = only.into_iter().map(|job| Ok(Which { job }.find(client)?.name)).collect::<Result<Vec<_>>>()?;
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
    rows.retain(|row: &JobRow| only.is_empty() || only.contains(&name(row)));
    if let Some(missing) = only.iter().find(|wanted| rows.iter().all(|row| name(row) != **wanted)) {
        bail!("you have no job {missing}: `mosixctl jobs` lists them");
    }
    rows.sort_by(|one, other| natural(&one.home).cmp(&natural(&other.home)));
    output.print(&rows, || table(&rows, |row| show::user(row.uid))).map(|()| code)
}

fn list_all_users(client: &Client, output: Output) -> Result<ExitCode> {
    let (homes, missing) = client.invoke_everywhere(&ListHome::default(), "its jobs are missing")?;
    let mut rows = Vec::new();
    for home in &homes {
        let at_home = home.processes.iter().filter(|it| it.node == home.name && home.jobs.iter().all(|job| job.pid != Some(it.pid)));
        let located = JobRow { home: home.name.clone(), node: home.name.clone(), ..JobRow::default() };
        rows.extend(home.jobs.iter().cloned());
        rows.extend(at_home.map(|it| JobRow { uid: it.uid, command: it.command.clone(), pid: Some(it.pid), ..located.clone() }));
    }
    rows.sort_by(|one, other| (one.uid, natural(&one.home)).cmp(&(other.uid, natural(&other.home))));
    let user = |row: &JobRow| {
        let home = homes.iter().find(|home| home.name == row.home);
        home.and_then(|home| home.users.get(&row.uid).cloned()).unwrap_or_else(|| row.uid.to_string())
    };
    output.print(&rows, || table(&rows, user))?;
    Ok(if missing.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn table(rows: &[JobRow], user: impl Fn(&JobRow) -> String) -> String {
    const COMMAND_CHARS: usize = 48;
    if rows.is_empty() {
        return "no job is detached, parked or handed over, and no process has moved\n".into();
    }
    let mut table = show::table(&["JOB", "USER", "STATE", "HOME", "NODE", ">PID", "COMMAND"]);
    for row in rows {
        let (pid, command) = (row.pid.map_or("-".into(), |pid| pid.to_string()), clean(&row.command).chars().take(COMMAND_CHARS).collect());
        table.add_row([name(row), clean(&user(row)), state(row), clean(&row.home), clean(&row.node), pid, command]);
    }
    let notes = rows.iter().filter_map(|row| Some(format!("  {}: {}\n", name(row), clean(row.note.as_ref()?))));
    show::text_of(&table) + &notes.collect::<String>()
}

fn state(row: &JobRow) -> String {
    match row.status.filter(|_| row.state == JobState::Ended).map(ExitStatus::from_raw).map(|status| (status.code(), status.signal())) {
        Some((Some(code), _)) => format!("exit {code}"),
        Some((_, Some(signal))) => format!("signal {signal}"),
        _ if row.state == JobState::Running && row.note.is_some() => "waiting".into(),
        _ => format!("{:?}", row.state).to_lowercase(),
    }
}
