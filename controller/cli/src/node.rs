//! `mosixctl node`: opens a node, evicts its guests, or empties it for a reboot.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use clap::ValueEnum;
use mosix_wire::control::{Request, Stance};
use mosix_wire::format::{clean, count};
use mosix_wire::jobs::{Answer, Call, Goal, JobRow, JobState, Subject};
use serde::Serialize;

use crate::client::Client;
use crate::complete;
use crate::jobs::remote::{self, misfit};
use crate::output::Output;

/// Without `--wait`, a drain gives up if no guest has left for so long.
const GUEST_PATIENCE: Duration = Duration::from_secs(120);
/// With `--wait`, a job that could not be saved is tried again after this.
const RETRY: Duration = Duration::from_secs(30);
const POLL: Duration = Duration::from_millis(500);
/// Without `--wait`: searches for jobs that have started meanwhile.
const MAX_ROUNDS: usize = 10;
/// Jobs that a plain `drain` or `evict` names.
const MAX_NAMED: usize = 10;

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// New state; it lasts until the machine reboots
    stance: Wanted,
    /// Another node than this one
    #[arg(value_parser = crate::values::node, add = complete::nodes())]
    node: Option<String>,
    /// With `drain`: evict guests, hand jobs over, and park the rest until the next boot. Exit with 0 only if a reboot loses no job
    #[arg(long)]
    all: bool,
    /// Park all jobs, and hand none over
    #[arg(long, requires = "all")]
    park: bool,
    /// Only show what would happen
    #[arg(long, requires = "all")]
    dry_run: bool,
    /// Wait until the jobs that cannot be saved have ended
    #[arg(long, requires = "all", conflicts_with = "dry_run")]
    wait: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Wanted {
    /// Accept guests, and resume the jobs that a drain has parked
    Open,
    /// Send guests and handed-over jobs away, and accept no more
    Evict,
    /// Send all movable processes away, and accept no guests
    Drain,
}

pub(crate) fn execute(options: &Options, client: &Client, output: Output) -> Result<ExitCode> {
    let mut drain = Drain { options, client, output, report: Report::default() };
    if options.all {
        ensure!(options.stance == Wanted::Drain, "--all is an option of `node drain`");
        return drain.run();
    }
    let node = options.node.as_deref().unwrap_or("this node");
    let (stance, mut text) = match options.stance {
        Wanted::Open => (Stance::Open, format!("{node} takes guests\n")),
        Wanted::Evict => (Stance::Evict, format!("evicting guests from {node}; `mosixctl guests` lists the remaining ones\n")),
        Wanted::Drain => (Stance::Drain, format!("moving all movable processes off {node}; `mosixctl ps` lists the remaining ones\n")),
    };
    drain.set(stance)?;
    if stance != Stance::Open {
        text += &crate::jobs::evict::send_away(client, options.node.as_deref(), output);
    }
    // An older daemon cannot tell.
    let at_risk = (stance != Stance::Open).then(|| drain.survey().ok()).flatten().map(|(jobs, _)| jobs);
    if let Some(jobs) = at_risk.as_ref().filter(|jobs| !jobs.is_empty()) {
        text += &format!("a reboot would still end {}, moved or not; `mosixctl node drain --all` saves jobs\n", number(jobs, "job"));
        text.extend(jobs.iter().take(MAX_NAMED).map(|job| format!("  {}\n", title(job))));
    }
    output.print(&serde_json::json!({ "stance": stance, "at_risk": at_risk }), || text).map(|()| ExitCode::SUCCESS)
}

#[derive(Debug, Default, Serialize)]
struct Report {
    /// A reboot loses no job.
    safe: bool,
    saved: Vec<JobRow>,
    /// Each with the reason as its note.
    at_risk: Vec<JobRow>,
}

struct Drain<'a> {
    options: &'a Options,
    client: &'a Client,
    output: Output,
    report: Report,
}

impl Drain<'_> {
    fn call(&self, call: &Call) -> Result<Answer> {
        remote::call(self.client, self.options.node.as_deref(), call)
    }

    fn set(&self, stance: Stance) -> Result<()> {
        match self.options.node {
            Some(_) => self.call(&Call::Stance { stance }).map(drop),
            None => self.client.ask(&Request::Stance { stance }).map(drop),
        }
    }

    /// Jobs and guests.
    fn survey(&self) -> Result<(Vec<JobRow>, Vec<JobRow>)> {
        match self.call(&Call::Survey)? {
            Answer::Survey { jobs, guests } => Ok((jobs, guests)),
            other => Err(misfit(other)),
        }
    }

    fn say(&self, line: &str) -> Result<()> {
        if self.output.is_json() { Ok(()) } else { self.output.print(&(), || clean(line) + "\n") }
    }

    fn run(&mut self) -> Result<ExitCode> {
        if self.options.dry_run {
            let (jobs, guests) = self.survey()?;
            guests.iter().try_for_each(|guest| self.say(&format!("{} of {} would be evicted", title(guest), guest.home)))?;
            self.save_all(&jobs)?;
        } else {
            self.set(Stance::Evict)?;
            self.empty()?;
        }
        self.report.safe = self.report.at_risk.is_empty();
        self.output.print(&self.report, || self.summary())?;
        Ok(if self.report.safe { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }

    /// The result is that of the last survey.
    fn empty(&mut self) -> Result<()> {
        let (mut rounds, mut tried, mut waiting, mut since) = (0, Instant::now(), (0, 0), Instant::now());
        let mut lent = Vec::<String>::new();
        loop {
            let (mut jobs, guests) = self.survey()?;
            let retries = self.options.wait && tried.elapsed() > RETRY;
            let is_same = |one: &JobRow, other: &JobRow| (&one.job, one.pid) == (&other.job, other.pid);
            self.report.at_risk.retain(|failed| !retries && jobs.iter().any(|job| is_same(job, failed)));
            jobs.retain(|job| !self.report.at_risk.iter().any(|failed| is_same(job, failed)));
            if !jobs.is_empty() && (self.options.wait || rounds < MAX_ROUNDS) {
                self.save_all(&jobs)?;
                (rounds, tried) = (rounds + 1, Instant::now());
                continue;
            }
            let awaited = if self.options.wait { &self.report.at_risk[..] } else { &[] };
            let left = (guests.len(), awaited.len());
            // The row of lent memory shows how much is left.
            let rows: Vec<String> = guests.iter().filter(|guest| is_lent_memory(guest)).map(title).collect();
            if rows != lent {
                (lent, since) = (rows, Instant::now());
            }
            if left != (0, 0) && std::mem::replace(&mut waiting, left) != left {
                let processes: Vec<JobRow> = guests.iter().filter(|guest| !is_lent_memory(guest)).cloned().collect();
                let leaving = [vec![number(&processes, "guest")], lent.clone()].concat().join(" and ");
                self.output.progress(&format!("waiting for {leaving} to leave, and {} to end", number(awaited, "job")));
                since = Instant::now();
            }
            if left == (0, 0) || !self.options.wait && since.elapsed() > GUEST_PATIENCE {
                let stays = |guest: JobRow| JobRow {
                    note: guest.note.or_else(|| Some(format!("its home {} has not taken it back", guest.home))),
                    ..guest
                };
                self.report.at_risk.extend(jobs.into_iter().map(|job| JobRow { note: Some("it has just started".into()), ..job }));
                self.report.at_risk.extend(guests.into_iter().map(stays));
                return Ok(());
            }
            std::thread::sleep(POLL);
        }
    }

    fn save_all(&mut self, jobs: &[JobRow]) -> Result<()> {
        let verb = if self.options.dry_run { "would be" } else { "is" };
        for (index, job) in jobs.iter().enumerate() {
            let outcome = match self.save(job) {
                Ok(row) => {
                    let name = row.job.as_ref().filter(|_| job.job.is_none()).map(|name| format!(" as job {name}")).unwrap_or_default();
                    let note = row.note.as_ref().map(|note| format!(" ({note})")).unwrap_or_default();
                    let what = match row.state {
                        JobState::Running => format!("handed over to {}", row.home),
                        JobState::Parked => "parked".into(),
                        JobState::Ended => "kept with the directories that a boot would delete".into(),
                        _ => "brought home".into(),
                    };
                    self.report.saved.push(row);
                    format!("{verb} {what}{name}{note}")
                }
                Err(error) => {
                    self.report.at_risk.push(JobRow { note: Some(format!("{error:#}")), ..job.clone() });
                    format!("cannot be saved: {error:#}")
                }
            };
            self.say(&format!("[{}/{}] {} {outcome}", index + 1, jobs.len(), title(job)))?;
        }
        Ok(())
    }

    fn save(&self, job: &JobRow) -> Result<JobRow> {
        let subject = job.job.clone().map_or(Subject::Pid(job.pid.unwrap_or(0)), Subject::Job);
        let save = |goal| remote::row(self.call(&Call::Save { subject: subject.clone(), goal, dry_run: self.options.dry_run })?);
        let note = match (!self.options.park).then(|| save(Goal::Handover { to: None, take: Vec::new() })) {
            Some(Ok(row)) => return Ok(row),
            Some(Err(error)) => Some(format!("{error:#}")),
            None => None,
        };
        save(Goal::Park { until_boot: true }).map(|row| JobRow { note: note.or(row.note.clone()), ..row })
    }

    fn summary(&self) -> String {
        let (Report { saved, at_risk, .. }, node) = (&self.report, self.options.node.as_deref().unwrap_or("this node"));
        let mut text = match (at_risk.is_empty(), self.options.dry_run) {
            (true, true) => "no obstacle was found, and nothing was changed\n".into(),
            (true, false) => format!("{node} can be rebooted without losing a job\n"),
            (false, _) => format!("a reboot of {node} would end {}:\n", number(at_risk, "job")),
        };
        text.extend(at_risk.iter().map(|job| format!("  {}: {}\n", title(job), clean(job.note.as_deref().unwrap_or_default()))));
        if !self.options.dry_run && saved.iter().any(|job| job.state == JobState::Parked) {
            text += "parked jobs are on its disk, and resume at its next boot or with `mosixctl node open`\n";
        }
        text
    }
}

fn number(rows: &[JobRow], noun: &str) -> String {
    count(rows.len() as u64, noun, &format!("{noun}s"))
}

fn is_lent_memory(row: &JobRow) -> bool {
    row.job.is_none() && row.pid.is_none() && !row.command.is_empty()
}

fn title(job: &JobRow) -> String {
    if is_lent_memory(job) {
        return clean(&job.command);
    }
    let name = job.job.as_ref().map_or_else(|| format!("process {}", job.pid.unwrap_or(0)), |name| format!("job {name}"));
    clean(&format!("{name} (user {}: {:.40})", job.uid, job.command))
}
