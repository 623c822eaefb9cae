//! `mosixctl node`: opens a node, evicts its guests, or empties it for a reboot.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use clap::ValueEnum;
use mosix_api::control::{Request, Stance};
use mosix_api::drain;
use mosix_api::format::{clean, count};
use mosix_api::jobs::{Action, Answer, Call, JobRow, JobState};
use mosix_api::output::{DrainReport, NodeStance, Suspended};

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
    /// With `drain`: evict guests, and save all jobs or none. Exit with 0 only if a reboot loses no job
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
    /// If some jobs cannot be saved, save the others anyway. The exit code is still 1
    #[arg(long, requires = "all")]
    force: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Wanted {
    /// Accept guests, and resume the jobs that a drain has parked
    Open,
    /// Send guests and handed-over jobs away, and accept no more
    Evict,
    /// Send all movable processes away, and accept no guests
    Drain,
    /// Before this machine sleeps: send guests away, bring its own processes home, and wait for both
    Suspend,
    /// Undo `suspend`
    Wake,
}

pub(crate) fn execute(options: &Options, client: &Client, output: Output) -> Result<ExitCode> {
    let mut drain = Drain { options, client, output, report: DrainReport::default() };
    if options.all {
        ensure!(options.stance == Wanted::Drain, "--all is an option of `node drain`");
        return drain.run();
    }
    let node = options.node.as_deref().unwrap_or("this node");
    let (stance, mut text) = match options.stance {
        Wanted::Suspend | Wanted::Wake => return drain.sleep().map(|()| ExitCode::SUCCESS),
        Wanted::Open => (Stance::Open, format!("{node} takes guests\n")),
        Wanted::Evict => (Stance::Evict, format!("evicting guests from {node}; `mosixctl guests` lists the remaining ones\n")),
        Wanted::Drain => (Stance::Drain, format!("moving all movable processes off {node}; `mosixctl ps` lists the remaining ones\n")),
    };
    drain.set(stance)?;
    if stance != Stance::Open {
        text += &crate::jobs::evict::send_away(client, options.node.as_deref(), output);
    }
    let at_risk = (stance != Stance::Open).then(|| drain.survey().ok()).flatten().map(|(jobs, _)| jobs);
    if let Some(jobs) = at_risk.as_ref().filter(|jobs| !jobs.is_empty()) {
        text += &format!("a reboot would still end {}, moved or not; `mosixctl node drain --all` saves jobs\n", number(jobs, "job"));
        text.extend(jobs.iter().take(MAX_NAMED).map(|job| format!("  {}\n", title(job))));
    }
    output.print(&NodeStance { stance, at_risk }, || text).map(|()| ExitCode::SUCCESS)
}

struct Drain<'a> {
    options: &'a Options,
    client: &'a Client,
    output: Output,
    report: DrainReport,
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

    fn sleep(&self) -> Result<()> {
        ensure!(self.options.node.is_none(), "run `node suspend` and `node wake` on that node itself");
        ensure!(nix::unistd::geteuid().is_root(), "only root may suspend or wake a node");
        if self.options.stance == Wanted::Wake {
            crate::suspend::end(self.client)?;
            return self.output.print(&Suspended { suspended: false }, || "this node is as before `node suspend`\n".to_owned());
        }
        let mut at_risk = crate::suspend::begin(self.client, self.output)?;
        let guests = self.await_guests()?;
        if !guests.is_empty() {
            self.client.invoke(None, &mosix_api::procedure::FreezeGuests)?;
        }
        at_risk.extend(guests.iter().map(title));
        ensure!(
            at_risk.is_empty(),
            "sleeping would kill {}; `mosixctl node wake` opens the node again, and thaws its guests",
            at_risk.join("; ")
        );
        self.output.print(&Suspended { suspended: true }, || "this node can sleep; afterwards run `mosixctl node wake`\n".to_owned())
    }

    /// Jobs and guests.
    fn survey(&self) -> Result<(Vec<JobRow>, Vec<JobRow>)> {
        match self.call(&Call::Survey)? {
            Answer::Survey { jobs, guests } => Ok((jobs, guests)),
            other => Err(misfit(other)),
        }
    }

    fn say(&self, line: &str) -> Result<()> {
        if self.output.is_json() { Ok(()) } else { Output::print_text(&(clean(line) + "\n")) }
    }

    fn run(&mut self) -> Result<ExitCode> {
        if self.options.dry_run {
            let (jobs, guests) = self.survey()?;
            guests.iter().try_for_each(|guest| self.say(&format!("{} of {} would be evicted", title(guest), guest.home)))?;
            self.report.at_risk = self.save(&jobs)?;
        } else {
            self.set(Stance::Evict)?;
            let result = self.empty();
            if (result.is_err() || !self.report.at_risk.is_empty()) && !self.options.force {
                self.resume_parked();
            }
            result?;
        }
        self.report.safe = self.report.at_risk.is_empty();
        self.output.print(&self.report, || self.summary())?;
        Ok(if self.report.safe { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }

    /// Guests go first, so that no job is stopped for a drain that fails because of them.
    fn empty(&mut self) -> Result<()> {
        self.report.at_risk = self.await_guests()?;
        if self.report.at_risk.is_empty() || self.options.force {
            let unsaved = self.save_until_none_is_left()?;
            self.report.at_risk.extend(unsaved);
        }
        Ok(())
    }

    /// Returns the guests that stay.
    fn await_guests(&self) -> Result<Vec<JobRow>> {
        let (mut shown, mut since) = (String::new(), Instant::now());
        loop {
            let (_, mut guests) = self.survey()?;
            if guests.is_empty() || !self.options.wait && since.elapsed() > GUEST_PATIENCE {
                for guest in &mut guests {
                    guest.note.get_or_insert_with(|| format!("its home {} has not taken it back", guest.home));
                }
                return Ok(guests);
            }
            // The row of lent memory shows how much is left.
            let (lent, processes): (Vec<_>, Vec<_>) = guests.into_iter().partition(is_lent_memory);
            let leaving = lent.iter().fold(number(&processes, "guest"), |text, row| format!("{text} and {}", title(row)));
            if leaving != shown {
                self.output.progress(&format!("waiting for {leaving} to leave"));
                (shown, since) = (leaving, Instant::now());
            }
            std::thread::sleep(POLL);
        }
    }

    /// Jobs may start while others are saved. Returns those that cannot be saved.
    fn save_until_none_is_left(&mut self) -> Result<Vec<JobRow>> {
        let mut rounds = 0;
        loop {
            let (jobs, _) = self.survey()?;
            if jobs.is_empty() || rounds == MAX_ROUNDS && !self.options.wait {
                return Ok(jobs.into_iter().map(|job| JobRow { note: Some("it has just started".into()), ..job }).collect());
            }
            rounds += 1;
            let unsaved = self.save(&jobs)?;
            if !unsaved.is_empty() {
                if !self.options.wait {
                    return Ok(unsaved);
                }
                self.await_end(&unsaved)?;
            }
        }
    }

    /// Returns when these jobs have ended, or it is time for another attempt.
    fn await_end(&self, unsaved: &[JobRow]) -> Result<()> {
        for job in unsaved {
            self.output.progress(&format!("waiting for {} to end: {}", title(job), clean(job.note.as_deref().unwrap_or_default())));
        }
        let since = Instant::now();
        let is_awaited = |job: &JobRow| unsaved.iter().any(|other| job.job == other.job && (job.job.is_some() || job.pid == other.pid));
        while since.elapsed() < RETRY && self.survey()?.0.iter().any(is_awaited) {
            std::thread::sleep(POLL);
        }
        Ok(())
    }

    /// Returns the jobs that cannot be saved.
    fn save(&mut self, jobs: &[JobRow]) -> Result<Vec<JobRow>> {
        let order = drain::Drain { park: self.options.park, dry_run: self.options.dry_run, force: self.options.force };
        if !order.dry_run {
            self.output.progress(&format!("saving {}", number(jobs, "job")));
        }
        let node = self.options.node.as_deref();
        let drained = self.client.invoke(node, &order)?;
        let (verb, total) = (if order.dry_run { "would be" } else { "is" }, drained.saved.len());
        for (index, (job, outcome)) in drained.saved.into_iter().enumerate() {
            self.say(&format!("[{}/{total}] {} {verb} {}", index + 1, title(&job), describe(&job, &outcome)))?;
            self.report.saved.push(outcome);
        }
        Ok(drained.at_risk)
    }

    /// Undoes the earlier rounds of a drain that has failed. Jobs that stay parked stay in the report.
    fn resume_parked(&mut self) {
        let mut saved = std::mem::take(&mut self.report.saved);
        for job in saved.iter().filter(|row| row.state == JobState::Parked).filter_map(|row| row.job.clone()) {
            // It may have resumed with another job.
            let _ = self.call(&Call::About { job, action: Action::Resume { force: false } });
        }
        if let Ok(Answer::Jobs(now)) = self.call(&Call::List) {
            saved.retain(|row| row.state != JobState::Parked || now.iter().any(|now| now.job == row.job && now.state == row.state));
        }
        self.report.saved = saved;
    }

    fn summary(&self) -> String {
        let (DrainReport { saved, at_risk, .. }, node) = (&self.report, self.options.node.as_deref().unwrap_or("this node"));
        let mut text = match (at_risk.is_empty(), self.options.dry_run) {
            (true, true) => "no obstacle was found, and nothing was changed\n".into(),
            (true, false) => format!("{node} can be rebooted without losing a job\n"),
            (false, _) => format!("{} cannot be saved, and would end with a reboot of {node}:\n", number(at_risk, "job")),
        };
        text.extend(at_risk.iter().map(|job| format!("  {}: {}\n", title(job), clean(job.note.as_deref().unwrap_or_default()))));
        if !self.options.dry_run && saved.iter().any(|job| job.state == JobState::Parked) {
            text += "parked jobs are on its disk, and resume at its next boot or with `mosixctl node open`\n";
        }
        if !at_risk.is_empty() && !self.options.dry_run && !self.options.force {
            text += "do not reboot: the other jobs run on, and are not saved either. --wait waits for those above, and --force saves the rest\n";
            text += "the node takes no guests until `mosixctl node open`\n";
        }
        text
    }
}

/// What has become of a job.
fn describe(job: &JobRow, outcome: &JobRow) -> String {
    let name = outcome.job.as_ref().filter(|_| job.job.is_none()).map(|name| format!(" as job {name}")).unwrap_or_default();
    let note = outcome.note.as_ref().map(|note| format!(" ({note})")).unwrap_or_default();
    let what = match outcome.state {
        JobState::Running => format!("handed over to {}", outcome.home),
        JobState::Parked => "parked".into(),
        JobState::Ended => "kept with the directories that a boot would delete".into(),
        _ => "brought home".into(),
    };
    format!("{what}{name}{note}")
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
