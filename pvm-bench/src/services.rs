//! `pvm-bench services`: well-known servers and clients that are moved every few seconds while they are used.
//!
//! Each *case* ([`catalog`]) is a service on the first workstation of a lab, which goes round the nodes, and programs on nodes that stay where they are and
//! use it. They go on talking to the service's home. Whoever gets an error, a wrong answer or none has noticed; our own clients ([`client`]) also tell the longest
//! time in which they got no answer. PVM's tasks ([`ring`]) are all moved, and are each other's users.
//!
//! On 2 cores, clients of vim, `make` and redis notice nothing with `--only NAME --for 300`: neither 126 moves and 185 kills of `mosixd`
//! (`--nodes 4 --kill-every 5`), nor 218 moves under resets (`--reset-every 3`; vim with `--every 2`).

pub mod catalog;
pub mod client;
pub mod command;
mod ring;
pub mod typist;

use std::collections::BTreeMap;
use std::fmt::Write;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use mosix_api::control::{Reply, Request};
use mosix_lab::{Child, Exec, Lab, Node, StopFlag};
use nix::sys::signal::Signal;
use serde::{Deserialize, Serialize};

use crate::cluster::{Cluster, ClusterSpec, ConfigItem, tool_folders};
use crate::killer::kill_in_turn;
use crate::soak::reason;
use crate::stats::extremes_and_median;
use crate::{BenchError, Result, failed};
use catalog::{Case, Client};
use client::{Gap, Told, shared_clock_ms};
pub use ring::Route;

/// After a refusal, which is often about something that passes.
const AGAIN: Duration = Duration::from_millis(200);
/// Between two looks at clients and service.
const TICK: Duration = Duration::from_millis(20);
/// Clients that are so much later than they should be hang.
const PATIENCE: Duration = Duration::from_secs(60);
/// For a server to end when it is told to.
const END: Duration = Duration::from_secs(10);

/// What to do.
#[derive(Debug, Clone)]
pub struct Options {
    /// Between two moves.
    pub every: Duration,
    /// How long each service is used.
    pub seconds: u64,
    /// Added to the daemons' configuration.
    pub config: Vec<ConfigItem>,
}

/// How a case went.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Row {
    /// Its name.
    pub case: String,
    /// Of the service, or of tasks that are each other's users.
    pub moves: Vec<Move>,
    /// Moves that were refused while it ran on, by reason.
    pub stayed: BTreeMap<String, u32>,
    /// What its users saw.
    pub users: Vec<User>,
    /// What was wrong with the service itself.
    pub errors: Vec<String>,
}

/// One that worked.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct Move {
    /// When it was asked for, by [`client::shared_clock_ms`].
    pub begin_ms: f64,
    /// When it was done.
    pub end_ms: f64,
    /// How long the process stood still.
    pub freeze_ms: f64,
}

/// What one user of a service saw.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct User {
    /// From where and how.
    pub name: String,
    /// Right answers, if it counts them.
    pub answers: Option<u64>,
    /// The longest time from one to the next, ms.
    pub longest_gap_ms: Option<f64>,
    /// For each move, how much longer than the process stood still this user was without an answer, ms.
    pub beyond_ms: Vec<f64>,
    /// What it complains of.
    pub error: Option<String>,
}

/// Runs `cases`, and rings of PVM's tasks by these routes, one after the other, in a lab of at least two nodes; tells of each when it is done.
///
/// # Errors
/// If the cluster does not come up, a program cannot be started, or the user wants to stop. What users and services notice is in the rows.
pub fn run(
    lab: &Lab,
    (cases, routes): (&[Case], &[Route]),
    work: &Path,
    options: &Options,
    stop: &StopFlag,
    tell: impl FnMut(&Row),
) -> Result<Vec<Row>> {
    run_and_kill(lab, (cases, routes), work, options, (None, stop), tell).map(|(rows, _)| rows)
}

/// The same, while each time after `pause` the next node's `mosixd` is killed and started again. Returns also how many were killed.
///
/// # Errors
/// As [`run`], and if a daemon does not start again.
pub fn run_and_kill(
    lab: &Lab,
    (cases, routes): (&[Case], &[Route]),
    work: &Path,
    options: &Options,
    (pause, stop): (Option<Duration>, &StopFlag),
    mut tell: impl FnMut(&Row),
) -> Result<(Vec<Row>, u32)> {
    lab.set_quota(false)?;
    let spec = ClusterSpec { balance: false, config: options.config.clone(), ..ClusterSpec::default() };
    let cluster = Cluster::boot(lab, &spec, stop)?;
    let services = cases.iter().map(|case| Bench { lab, cluster: &cluster, case, dir: work.join(case.name), options, stop }.run());
    let rings = routes.iter().map(|route| ring::run(lab, &cluster, *route, options, stop));
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let kill = |pause| kill_in_turn(lab, &cluster, pause, || is_over.load(Ordering::Relaxed)).map_err(|(_, error)| error);
        let killer = pause.map(|pause| scope.spawn(move || kill(pause)));
        let rows: Result<Vec<Row>> = services.chain(rings).map(|row| row.inspect(&mut tell)).collect();
        is_over.store(true, Ordering::Relaxed);
        let killed = killer.map_or(Ok(0), |killer| killer.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)));
        Ok((rows?, killed?))
    })
}

fn bad(what: &str, why: String) -> BenchError {
    BenchError::Run { what: what.into(), why }
}

struct Bench<'a> {
    lab: &'a Lab,
    cluster: &'a Cluster,
    case: &'a Case,
    dir: PathBuf,
    options: &'a Options,
    stop: &'a StopFlag,
}

impl Bench<'_> {
    fn run(&self) -> Result<Row> {
        let _ = fs::remove_dir_all(&self.dir);
        fs::create_dir_all(&self.dir).map_err(failed(format!("making {}", self.dir.display())))?;
        let case = self.case;
        let mut row = Row { case: case.name.into(), ..Row::default() };
        self.must("prepare", case.prepare)?;
        let server = if case.server.is_empty() { None } else { Some(self.spawn(self.peer()?, "server", case.server)?) };
        if server.is_some() {
            self.wait_for_port("$PEER_IP", "server")?;
        }
        let mut moved = if case.moved.is_empty() { None } else { Some(self.spawn(self.home()?, "output", case.moved)?) };
        if server.is_none() && case.port > 0 {
            self.wait_for_port("$HOME_IP", "output")?;
        }
        let mut clients = case.clients.iter().enumerate().map(|(at, client)| self.client(at, client)).collect::<Result<Vec<_>>>()?;
        self.go_round(&mut moved, &mut clients, &mut row)?;
        let clients = clients.into_iter().zip(case.clients).enumerate();
        row.users = clients.map(|(at, (child, client))| self.user(at, client, child, &row.moves)).collect();
        if let Some(moved) = moved {
            row.errors.extend(self.end(moved)?);
        }
        if !case.check.is_empty() {
            row.errors.extend(self.must("check", case.check).err().map(|error| error.to_string()));
        }
        Ok(row)
    }

    /// From node to node until nobody needs it any more.
    fn go_round(&self, moved: &mut Option<Child>, clients: &mut [Child], row: &mut Row) -> Result<()> {
        let nodes = self.lab.nodes();
        let pid = match moved {
            Some(moved) => moved.pid(),
            None => self.subject()?,
        };
        let deadline = Instant::now() + Duration::from_secs(self.options.seconds) + PATIENCE;
        let (mut at, mut next) = (0, Instant::now() + self.options.every / 2);
        while Instant::now() < deadline {
            self.stop.check()?;
            let mut done = !clients.is_empty();
            for client in clients.iter_mut() {
                done &= client.try_wait()?.is_some();
            }
            match moved {
                Some(moved) => done |= moved.wait_for(Some(TICK))?.is_some(),
                None => std::thread::sleep(TICK),
            }
            if done {
                return Ok(());
            }
            if Instant::now() < next {
                continue;
            }
            let target = (at + 1) % nodes.len();
            let name = nodes.get(target).map(|node| node.name.clone()).unwrap_or_default();
            let begin_ms = shared_clock_ms();
            match self.cluster.ask(0, &Request::Migrate { pid, target: name }) {
                Ok(Reply::Moved(told)) => {
                    row.moves.push(Move { begin_ms, end_ms: shared_clock_ms(), freeze_ms: told.freeze_ms });
                    (at, next) = (target, Instant::now() + self.options.every);
                }
                Ok(other) => return Err(bad(self.case.name, format!("the daemon's last word was {other:?}"))),
                Err(why) => {
                    *row.stayed.entry(reason(&why.to_string())).or_default() += 1;
                    // It may have moved all the same, if the daemon was killed before it could say so.
                    (at, next) = (target, Instant::now() + AGAIN);
                }
            }
        }
        Ok(())
    }

    /// What the moved one has to say for itself.
    fn end(&self, mut moved: Child) -> Result<Option<String>> {
        let is_server = !self.case.clients.is_empty();
        let ended = moved.try_wait()?;
        if is_server && ended.is_none() {
            moved.kill(Signal::SIGTERM)?;
            let ended = moved.wait_for(Some(END))?;
            return Ok(ended.is_none().then(|| "it does not end when it is told to".into()));
        }
        Ok(match ended {
            Some(status) if is_server || !status.success() => Some(format!("it ended with {status}: {}", self.last_line("output"))),
            Some(_) => None,
            None => Some("it hangs".into()),
        })
    }

    /// The process that a client has started to be moved.
    fn subject(&self) -> Result<i32> {
        let deadline = Instant::now() + PATIENCE;
        loop {
            match fs::read_to_string(self.dir.join(typist::SUBJECT)).ok().and_then(|pid| pid.trim().parse().ok()) {
                Some(pid) => return Ok(pid),
                None if Instant::now() < deadline => std::thread::sleep(TICK),
                None => return Err(bad(self.case.name, format!("nobody is there to be moved: {}", self.last_line("client-0")))),
            }
        }
    }

    fn client(&self, at: usize, client: &Client) -> Result<Child> {
        let node = if client.at_home { self.home()? } else { self.peer()? };
        self.spawn(node, &format!("client-{at}"), client.run)
    }

    fn user(&self, at: usize, client: &Client, mut child: Child, moves: &[Move]) -> User {
        let output = format!("client-{at}");
        let said = self.last_line(&output);
        let told: Option<Told> = serde_json::from_str(&said).ok();
        let error = match child.try_wait() {
            Ok(Some(status)) if status.success() => None,
            Ok(Some(status)) => Some(told.as_ref().and_then(|told| told.error.clone()).unwrap_or(format!("{status}: {said}"))),
            Ok(None) => Some("it hangs".into()),
            Err(error) => Some(error.to_string()),
        };
        let name = format!("{}, {}", if client.at_home { "at home" } else { "elsewhere" }, client.name);
        let beyond_ms = told.iter().flat_map(|told| moves.iter().map(|one| one.beyond_ms(&told.gaps))).collect();
        let (answers, longest_gap_ms) = told.map(|told| (told.answers, told.longest_gap_ms)).unzip();
        User { name, answers, longest_gap_ms, beyond_ms, error }
    }

    /// A line of the shell in the case's folder. Its output is opened on the node: a file from outside could not be opened elsewhere.
    fn spawn(&self, node: &Node, output: &str, line: &str) -> Result<Child> {
        let line = format!("exec >{output} 2>&1; {line}");
        Ok(node.spawn(self.exec(&line)?.signal_on_disconnect(Signal::SIGKILL))?)
    }

    fn exec(&self, line: &str) -> Result<Exec> {
        let program = std::env::current_exe().map_err(failed("finding this program"))?;
        let exec = Exec::new(["sh", "-c", line]).cwd(&self.dir);
        let exec = exec
            .env("HOME_IP", self.home()?.ip.to_string())
            .env("HOME_IP6", self.home()?.ip6().ok_or_else(|| bad(self.case.name, "this machine has no IPv6".into()))?.to_string())
            .env("PEER_IP", self.peer()?.ip.to_string());
        // The set-up unpacks some of the programs there, for installed they would run by themselves.
        let unpacked = tool_folders().flat_map(|tools| ["bin", "sbin"].map(|dir| tools.join("services/usr").join(dir)));
        let path = std::env::var_os("PATH").unwrap_or_default();
        let path = std::env::join_paths(unpacked.chain(std::env::split_paths(&path))).unwrap_or(path);
        let exec = exec.env("PATH", path);
        let exec = exec.env("FOR", self.options.seconds.to_string());
        Ok(exec
            .env("CLIENT", format!("{} service-client", program.display()))
            .env("TYPIST", format!("{} service-typist", program.display())))
    }

    /// Runs a line at home, which must not fail.
    fn must(&self, what: &str, line: &str) -> Result<()> {
        let (status, said) = self.home()?.output(self.exec(line)?)?;
        if status.success() { Ok(()) } else { Err(bad(self.case.name, format!("{what}: {status}: {}", said.trim()))) }
    }

    /// Waits for the server that writes to the file `output`.
    fn wait_for_port(&self, address: &str, output: &str) -> Result<()> {
        let (status, said) = self.home()?.output(self.exec(&format!("exec $CLIENT wait {address}:{}", self.case.port))?)?;
        if status.success() {
            return Ok(());
        }
        let (said, last) = (said.trim(), self.last_line(output));
        Err(bad(
            self.case.name,
            format!("its server does not come up ({said}) and last wrote {last:?}; `cargo xtask services` installs the programs"),
        ))
    }

    fn last_line(&self, output: &str) -> String {
        let said = fs::read(self.dir.join(output)).unwrap_or_default();
        String::from_utf8_lossy(&said).lines().last().unwrap_or_default().to_owned()
    }

    fn home(&self) -> Result<&Node> {
        self.node(0)
    }

    fn peer(&self) -> Result<&Node> {
        self.node(1)
    }

    fn node(&self, index: usize) -> Result<&Node> {
        self.lab.nodes().get(index).ok_or_else(|| bad(self.case.name, "the lab has too few nodes".into()))
    }
}

impl Move {
    /// By how much the longest of these gaps that fall into it is longer than the process stood still.
    fn beyond_ms(&self, gaps: &[Gap]) -> f64 {
        let during = gaps.iter().filter(|gap| gap.end_ms > self.begin_ms && gap.end_ms - gap.length_ms < self.end_ms);
        during.map(|gap| gap.length_ms).fold(0.0, f64::max) - self.freeze_ms
    }
}

impl User {
    /// Median and most of [`Self::beyond_ms`], if it tells them.
    fn beyond(&self) -> Option<(f64, f64)> {
        extremes_and_median(self.beyond_ms.iter().copied()).map(|(_, median, most)| (median, most))
    }
}

impl Row {
    /// It was moved, and nobody noticed.
    #[must_use]
    pub fn is_good(&self) -> bool {
        !self.moves.is_empty() && self.errors.is_empty() && self.users.iter().all(|user| user.error.is_none())
    }

    /// In words, with all that speaks against it.
    #[must_use]
    pub fn text(&self) -> String {
        let longest = self.moves.iter().map(|one| one.freeze_ms).fold(0.0, f64::max);
        let verdict = match (self.is_good(), self.moves.len()) {
            (true, _) => "nobody noticed",
            (false, 0) => "was never moved",
            (false, _) => "NOTICED",
        };
        let mut text = format!("{:<12} {verdict}: {} moves, stood still for at most {longest:.0} ms\n", self.case, self.moves.len());
        // Writing to a String cannot fail.
        for user in &self.users {
            let gap = user.longest_gap_ms.map(|gap| format!("longest gap {gap:.0} ms")).unwrap_or_default();
            let beyond = user.beyond().map(|(median, most)| format!("{median:.0} (at most {most:.0}) ms longer than it stood still"));
            let answers = user.answers.map(|answers| format!("{answers} right answers")).unwrap_or_default();
            let _ = writeln!(text, "    {:<44} {answers:>20}  {gap:<20} {}", user.name, user.error.as_deref().unwrap_or("no error"));
            if let Some(beyond) = beyond {
                let _ = writeln!(text, "        in each move {beyond}");
            }
        }
        for error in &self.errors {
            let _ = writeln!(text, "    {error}");
        }
        for (why, count) in &self.stayed {
            let _ = writeln!(text, "    stayed {count} times: {why}");
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gap_belongs_to_the_move_in_which_it_was() {
        let one = Move { begin_ms: 1000.0, end_ms: 1200.0, freeze_ms: 30.0 };
        let gaps = [(900.0, 500.0), (1190.0, 40.0), (1230.0, 35.0), (1400.0, 100.0)];
        let gaps = gaps.map(|(end_ms, length_ms)| Gap { end_ms, length_ms });
        assert_eq!(one.beyond_ms(&gaps), 10.0);
        assert_eq!(one.beyond_ms(&[]), -30.0);
    }

    #[test]
    fn only_what_moved_without_any_error_is_good() {
        let good = Row { moves: vec![Move::default()], users: vec![User::default()], ..Row::default() };
        assert!(good.is_good());
        let complains = User { error: Some("reset".into()), ..User::default() };
        for bad in [
            Row { moves: vec![], ..good.clone() },
            Row { errors: vec!["ended".into()], ..good.clone() },
            Row { users: vec![User::default(), complains], ..good },
        ] {
            assert!(!bad.is_good(), "{bad:?}");
        }
    }
}
