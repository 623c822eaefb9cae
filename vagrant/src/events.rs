//! What happens to machines every day, while jobs run on them.

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use mosix_api::control::ProcessRow;

use crate::cluster::Cluster;
use crate::jobs::{Jobs, Outcome};
use crate::machine::Machine;

/// For something to have its effect.
const WHILE: Duration = Duration::from_secs(10);
/// How long daemons are ended one after the other, and how often.
const WEAR: Duration = Duration::from_secs(300);
const EACH: Duration = Duration::from_secs(5);

/// One of them.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Event {
    /// To choose it by.
    pub(crate) name: &'static str,
    /// For the table.
    pub(crate) what: &'static str,
    /// `None`: it happens to the machines as a whole.
    to: Option<Victims>,
    act: fn(&Cluster, &Machine, &Jobs) -> Result<()>,
    /// Whether jobs may end by it.
    may_lose: bool,
}

/// To whom it happens, one after the other.
#[derive(Debug, Clone, Copy)]
enum Victims {
    All,
    /// All but the machine where the jobs were started.
    Others,
}

/// All, in the order in which they are tried.
pub(crate) const EVENTS: [Event; 13] = [
    Event { name: "moves", what: "nothing but moves", to: None, act: |_, _, _| Ok(()), may_lose: false },
    Event { name: "restart", what: "systemctl restart mosixd", to: Some(Victims::All), act: restart, may_lose: false },
    Event { name: "kill", what: "kill -9 of mosixd", to: Some(Victims::All), act: kill, may_lose: false },
    Event { name: "wear", what: "mosixd killed or restarted every 5 s", to: None, act: wear, may_lose: false },
    Event { name: "upgrade", what: "package installed again", to: Some(Victims::All), act: upgrade, may_lose: false },
    Event { name: "pause", what: "machine paused for 10 s", to: Some(Victims::All), act: pause, may_lose: false },
    Event { name: "clock", what: "clock 10 s ahead", to: Some(Victims::Others), act: clock, may_lose: false },
    Event { name: "run-full", what: "/run is full", to: Some(Victims::All), act: fill_run, may_lose: false },
    Event { name: "udp", what: "firewall drops UDP", to: Some(Victims::Others), act: drop_udp, may_lose: false },
    Event { name: "reboot", what: "reboot", to: Some(Victims::Others), act: reboot, may_lose: false },
    Event { name: "kill-shim", what: "kill -9 of mosix-shim", to: Some(Victims::All), act: kill_shim, may_lose: true },
    Event { name: "reset", what: "power lost, and back", to: Some(Victims::Others), act: reset, may_lose: true },
    Event { name: "unplug", what: "cable out for 3 min", to: Some(Victims::Others), act: unplug, may_lose: true },
];

fn restart(_: &Cluster, machine: &Machine, _: &Jobs) -> Result<()> {
    machine.run("sudo systemctl restart mosixd").map(drop)
}

fn upgrade(_: &Cluster, machine: &Machine, _: &Jobs) -> Result<()> {
    machine.run("sudo dpkg --install /var/tmp/mosix/mosix_*.deb").map(drop)
}

fn kill(_: &Cluster, machine: &Machine, _: &Jobs) -> Result<()> {
    machine.run("sudo systemctl kill --signal=KILL mosixd").map(drop)
}

/// Ends `mosixd` so many times after a while, each time in another way, with a pause behind it. Says how often it could.
const ENDS: &str = "rm -f /run/wear; sleep $1; for turn in $(seq $2); do \
    if [ $((turn % 2)) = 1 ]; then systemctl kill --signal=KILL mosixd; else systemctl --no-block restart mosixd; fi && echo >>/run/wear; sleep $3; done";

/// On one machine after the other, while jobs move. Each machine does it by itself: where many share few CPUs, a login takes longer than there is between two ends.
fn wear(cluster: &Cluster, _: &Machine, jobs: &Jobs) -> Result<()> {
    let (before, machines) = (moves(cluster, jobs)?, &cluster.machines);
    let pause = EACH * machines.len() as u32;
    let turns = WEAR.as_secs() / pause.as_secs();
    for (machine, start) in machines.iter().zip((0..).map(|number| EACH * number)) {
        let arguments = format!("{} {turns} {}", start.as_secs(), pause.as_secs());
        // One that is busy may refuse a login.
        machine.wait_for(&format!("sudo setsid nohup sh -c '{ENDS}' wear {arguments} >/dev/null 2>&1 </dev/null &"), WEAR)?;
    }
    let begin = Instant::now();
    for (turn, job) in (0..).flat_map(|turn| (0..jobs.all.len()).map(move |job| (turn, job))) {
        if begin.elapsed() > WEAR + pause {
            break;
        }
        // The answer may be lost with the daemon, but not the move.
        send(cluster, jobs, job, turn);
    }
    let ends = |machine: &Machine| Ok(machine.wait_for("wc -l </run/wear", WEAR)?.trim().parse::<u32>()?);
    let ended: u32 = machines.iter().map(ends).sum::<Result<_>>()?;
    let moved = moves(cluster, jobs)?.saturating_sub(before);
    println!("machines: mosixd ended {ended} times in {} s, while jobs moved {moved} times", begin.elapsed().as_secs());
    Ok(())
}

fn kill_shim(_: &Cluster, machine: &Machine, _: &Jobs) -> Result<()> {
    machine.run("sudo pkill -KILL -x mosix-shim").map(drop)
}

fn pause(_: &Cluster, machine: &Machine, _: &Jobs) -> Result<()> {
    machine.order("stop")?;
    sleep(WHILE);
    machine.order("cont")
}

fn clock(_: &Cluster, machine: &Machine, _: &Jobs) -> Result<()> {
    machine.run("sudo timedatectl set-ntp false; sudo date --set '+10 seconds'")?;
    sleep(WHILE);
    machine.run("sudo date --set '-10 seconds'").map(drop)
}

fn fill_run(cluster: &Cluster, machine: &Machine, jobs: &Jobs) -> Result<()> {
    machine.run("sudo sh -c 'cat /dev/zero >/run/full; true' 2>/dev/null")?;
    spread(cluster, jobs);
    machine.run("sudo rm /run/full").map(drop)
}

fn drop_udp(_: &Cluster, machine: &Machine, _: &Jobs) -> Result<()> {
    machine.run("sudo nft 'add table ip test; add chain ip test in { type filter hook input priority 0; }; add rule ip test in udp dport 7660 drop'")?;
    sleep(WHILE * 3);
    machine.run("sudo nft delete table ip test").map(drop)
}

fn reboot(_: &Cluster, machine: &Machine, _: &Jobs) -> Result<()> {
    // The connection ends with the machine.
    let _ = machine.run("sudo systemctl reboot");
    sleep(WHILE);
    machine.wait_until_up()
}

fn reset(_: &Cluster, machine: &Machine, _: &Jobs) -> Result<()> {
    machine.order("system_reset")?;
    machine.wait_until_up()
}

fn unplug(cluster: &Cluster, machine: &Machine, _: &Jobs) -> Result<()> {
    cluster.set_link(machine, false)?;
    sleep(WHILE * 18);
    cluster.set_link(machine, true)
}

/// Moves the jobs on to the next machines.
fn spread(cluster: &Cluster, jobs: &Jobs) {
    (0..jobs.all.len()).for_each(|job| _ = send(cluster, jobs, job, 1));
}

/// Moves a job to the machine that has its `turn`, and tells whether it went. Balancing may have been there before, or a machine's CPU may not do: then it stays
/// where it is.
fn send(cluster: &Cluster, jobs: &Jobs, job: usize, turn: usize) -> bool {
    let target = &cluster.machines[(job + turn) % cluster.machines.len()];
    cluster.home().run(&format!("mosixctl migrate $({}) {}", jobs.all[job].tells_pid(), target.name())).is_ok()
}

/// What home says of the jobs.
fn rows(cluster: &Cluster, jobs: &Jobs) -> Result<Vec<ProcessRow>> {
    // Its daemon may just be starting.
    let said = cluster.home().wait_for("mosixctl --json ps", WHILE * 6)?;
    let rows: Vec<ProcessRow> = serde_json::from_str(&said).context("mosixctl ps says something unexpected")?;
    Ok(rows.into_iter().filter(|row| jobs.all.iter().any(|job| job.pid == row.pid)).collect())
}

/// How many of the jobs are away.
fn away(cluster: &Cluster, jobs: &Jobs) -> Result<usize> {
    Ok(rows(cluster, jobs)?.iter().filter(|row| row.node != cluster.home().name()).count())
}

/// How often the jobs have moved so far.
fn moves(cluster: &Cluster, jobs: &Jobs) -> Result<u32> {
    Ok(rows(cluster, jobs)?.iter().map(|row| row.moves).sum())
}

/// A line of the table.
#[derive(Debug)]
pub(crate) struct Line {
    event: &'static str,
    machine: String,
    away: usize,
    outcomes: Vec<(&'static str, Outcome)>,
    may_lose: bool,
}

impl Line {
    /// Whether all is as it should be.
    pub(crate) fn is_good(&self) -> bool {
        self.outcomes.iter().all(|(_, outcome)| match outcome {
            Outcome::Right => true,
            Outcome::Reported(_) => self.may_lose,
            Outcome::Wrong(_) => false,
        })
    }
}

impl std::fmt::Display for Line {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let count = |wanted: fn(&Outcome) -> bool| self.outcomes.iter().filter(|(_, outcome)| wanted(outcome)).count();
        let right = count(|outcome| *outcome == Outcome::Right);
        let reported = count(|outcome| matches!(outcome, Outcome::Reported(_)));
        write!(
            formatter,
            "{} | {} | {} | {} | {right} | {reported} | {}",
            if self.is_good() { "ok" } else { "FAILED" },
            self.event,
            self.machine,
            self.away,
            self.outcomes.len() - right - reported
        )?;
        for (way, outcome) in &self.outcomes {
            match outcome {
                Outcome::Right => {}
                Outcome::Reported(why) | Outcome::Wrong(why) => write!(formatter, "\n    by {way}: {why}")?,
            }
        }
        Ok(())
    }
}

impl Event {
    /// Lets it happen to each machine that it concerns, and prints a line for each.
    ///
    /// # Errors
    /// If machines do not answer.
    pub(crate) fn run(&self, cluster: &Cluster, jobs: &mut Jobs) -> Result<Vec<Line>> {
        let victims: &[Machine] = match self.to {
            None => &cluster.machines[..1],
            Some(Victims::All) => &cluster.machines,
            Some(Victims::Others) => &cluster.machines[1..],
        };
        let mut lines = Vec::new();
        for machine in victims {
            spread(cluster, jobs);
            let away = away(cluster, jobs)?;
            (self.act)(cluster, machine, jobs)?;
            cluster.wait_until_all_up()?;
            let outcomes = jobs.look(cluster.home())?;
            let machine = if self.to.is_some() { machine.name() } else { "-" }.to_owned();
            let line = Line { event: self.what, machine, away, outcomes, may_lose: self.may_lose };
            println!("{line}");
            lines.push(line);
        }
        Ok(lines)
    }
}

/// The last line: what the jobs have written, from first to last.
pub(crate) fn end(cluster: &Cluster, jobs: Jobs) -> Result<Line> {
    let away = away(cluster, &jobs)?;
    let outcomes = jobs.end(cluster.home())?;
    let line = Line { event: "the jobs end, and their output is compared", machine: "-".to_owned(), away, outcomes, may_lose: false };
    println!("{line}");
    Ok(line)
}
