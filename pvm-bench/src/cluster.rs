//! A live cluster in a lab: one `mosixd` on every workstation, with certificates and keys of its own.
//!
//! By default the daemons run outside of the nodes' quota (and report what they use); guests run inside the quota of the node that
//! they come to. Periods follow the lab's time scale.

use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use mosix_api::control::{Reply, Request, Stats, Status};
use mosix_lab::{Child, Exec, Lab, Node, StopFlag, find_beside};
use nix::sys::signal::Signal;

use crate::{BenchError, Result, failed, folders};

/// TCP and UDP port of every daemon; each has its own address.
pub(crate) const PORT: u16 = 7660;
/// The folder for keys, configurations and logs, in that of the lab.
const FOLDER: &str = "cluster";
/// Shortest gossip and decision period.
pub const SHORTEST_PERIOD_MS: u64 = 50;
/// For all daemons to come up and hear of each other.
const PATIENCE: Duration = Duration::from_secs(60);
/// For one answer; a move may take long on a busy machine.
const ANSWER: Duration = Duration::from_secs(90);
/// Before a request is repeated.
const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// How the daemons are to behave.
#[derive(Debug, Clone)]
pub struct ClusterSpec {
    /// Gossip and decision period, ms; minimum ages and residencies scale with it.
    pub period_ms: u64,
    /// Balancing on from the start.
    pub balance: bool,
    /// Members know each other by their IPv6 addresses alone.
    pub only_ipv6: bool,
    /// Log filter of the daemons; by default that of the variable `MOSIX_LOG`, else `info`.
    pub log: String,
    /// Added to the configuration of each daemon; wins over what is there.
    pub config: Vec<ConfigItem>,
    /// Path of `mosixd` on the nodes. The default is the one beside this program.
    pub daemon: Option<PathBuf>,
}

/// One setting of a daemon, as on a command line: `table.key=value`, the value as TOML (a bare word is a string). `node2:table.key=value` is for that
/// node alone.
#[derive(Debug, Clone, PartialEq)]
pub struct ConfigItem {
    node: Option<String>,
    path: Vec<String>,
    value: toml::Value,
}

impl std::str::FromStr for ConfigItem {
    type Err = String;

    fn from_str(text: &str) -> std::result::Result<Self, String> {
        let (path, value) = text.split_once('=').ok_or_else(|| format!("`{text}` is not KEY=VALUE"))?;
        let (node, path) = path.split_once(':').map_or((None, path), |(node, path)| (Some(node.trim().to_owned()), path));
        let path: Vec<String> = path.split('.').map(|part| part.trim().to_owned()).collect();
        if path.iter().any(String::is_empty) {
            return Err(format!("`{text}`: a part of the key is empty"));
        }
        let parsed = toml::from_str::<toml::Table>(&format!("value = {value}")).ok().and_then(|mut table| table.remove("value"));
        Ok(Self { node, path, value: parsed.unwrap_or_else(|| toml::Value::String(value.trim().to_owned())) })
    }
}

impl std::fmt::Display for ConfigItem {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let node = self.node.as_ref().map(|node| format!("{node}:")).unwrap_or_default();
        write!(f, "{node}{}={}", self.path.join("."), self.value)
    }
}

impl ConfigItem {
    /// Puts the setting where it belongs; tables that are missing are made.
    fn apply(&self, table: &mut toml::Table) -> std::result::Result<(), String> {
        let Some((last, tables)) = self.path.split_last() else { return Ok(()) };
        let mut table = table;
        for name in tables {
            let entry = table.entry(name).or_insert_with(|| toml::Value::Table(toml::Table::new()));
            table = entry.as_table_mut().ok_or_else(|| format!("{self}: {name} is no table"))?;
        }
        table.insert(last.clone(), self.value.clone());
        Ok(())
    }
}

impl Default for ClusterSpec {
    fn default() -> Self {
        Self {
            period_ms: 1000,
            balance: true,
            only_ipv6: false,
            log: std::env::var("MOSIX_LOG").unwrap_or_else(|_| "info".into()),
            config: Vec::new(),
            daemon: None,
        }
    }
}

/// Running daemons; stopped when dropped.
#[derive(Debug)]
pub struct Cluster {
    daemons: Vec<Daemon>,
}

#[derive(Debug)]
struct Daemon {
    name: String,
    /// `None` if another process has started it.
    child: Mutex<Option<Child>>,
    socket: PathBuf,
    program: PathBuf,
    config: PathBuf,
    log: PathBuf,
    /// The cgroups of its shims: those of the previous release, and today's.
    shims: Vec<PathBuf>,
    is_throttled: bool,
}

impl Daemon {
    /// The paths of a node's daemon; starts nothing.
    fn of(lab: &Lab, node: &Node, program: &Path, is_throttled: bool) -> Self {
        let [config, log] = ["toml", "log"].map(|extension| lab.dir().join(FOLDER).join(format!("{}.{extension}", node.name)));
        let socket = lab.dir().join(format!("{}.sock", node.name));
        let shims = node.cgroup_v2_path.iter().flat_map(|path| ["mosix/shims", "mosix-home/shims"].map(|group| path.join(group))).collect();
        Self { name: node.name.clone(), child: Mutex::new(None), socket, program: program.to_owned(), config, log, shims, is_throttled }
    }

    fn launch(&self, node: &Node) -> Result<()> {
        let log = File::options().create(true).append(true).mode(0o600).open(&self.log).map_err(failed("opening a log"))?;
        let exec = Exec::new([self.program.as_os_str(), "--config".as_ref(), self.config.as_os_str()]);
        let exec = exec.env("STATE_DIRECTORY", self.config.with_extension("disk")).throttled(self.is_throttled);
        *self.child() = Some(node.spawn(exec.stderr(log))?);
        Ok(())
    }

    fn child(&self) -> MutexGuard<'_, Option<Child>> {
        self.child.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The oldest first.
    fn shims(&self) -> Vec<i32> {
        let group: String = self.shims.iter().flat_map(|group| std::fs::read_to_string(group.join("cgroup.procs"))).collect();
        let pids = group.lines().filter_map(|pid| pid.parse().ok());
        let mut found: Vec<(u64, i32)> = pids.filter_map(|pid| Some((start_of_shim(pid)?, pid))).collect();
        found.sort_unstable();
        found.into_iter().map(|(_, pid)| pid).collect()
    }
}

/// What a shim is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Purpose {
    /// The node's port.
    Node,
    /// One login session of this home.
    Session,
    /// One guest of another home.
    Guest,
    /// Network connections of processes of this home.
    Network,
}

/// `None` for one that is exiting: it has no arguments any more.
fn purpose(shim: i32) -> Option<Purpose> {
    let arguments = std::fs::read(format!("/proc/{shim}/cmdline")).ok().filter(|arguments| !arguments.is_empty())?;
    let purpose = arguments.split(|byte| *byte == 0).find_map(|argument| match argument {
        b"--guest" => Some(Purpose::Guest),
        b"--session" => Some(Purpose::Session),
        b"--network" => Some(Purpose::Network),
        _ => None,
    });
    Some(purpose.unwrap_or(Purpose::Node))
}

/// When a shim was started, in clock ticks since the boot. `None` for its helpers.
fn start_of_shim(pid: i32) -> Option<u64> {
    mosix_sys::procfs::Stat::read(pid).ok().filter(|stat| stat.name() == "mosix-shim" && stat.state() != 'Z')?.start_ticks()
}

impl Cluster {
    /// Makes the cluster's keys, starts the daemons, and waits until every node knows all others.
    ///
    /// # Errors
    /// A daemon that does not come up, with the last lines of its log.
    pub fn boot(lab: &Lab, spec: &ClusterSpec, stop: &StopFlag) -> Result<Self> {
        Self::boot_with(lab, spec, false, stop)
    }

    /// The same, but daemons, shims and CRIU share the CPU and the quota of their node with its jobs, as on a real machine.
    ///
    /// # Errors
    /// As [`Self::boot`].
    pub fn boot_inside_quota(lab: &Lab, spec: &ClusterSpec, stop: &StopFlag) -> Result<Self> {
        let mut spec = spec.clone();
        for item in ["node.dump_cgroups=[]", "node.guest_cgroups=[]"] {
            spec.config.push(item.parse().map_err(bad)?);
        }
        Self::boot_with(lab, &spec, true, stop)
    }

    /// Uses the daemons that another process has booted in this lab. They can be asked, but not killed, and outlive this value.
    ///
    /// # Errors
    /// If `mosixd` is not beside this program.
    pub fn attach(lab: &Lab) -> Result<Self> {
        let program = find_beside("mosixd")?;
        Ok(Self { daemons: lab.nodes().iter().map(|node| Daemon::of(lab, node, &program, false)).collect() })
    }

    fn boot_with(lab: &Lab, spec: &ClusterSpec, is_throttled: bool, stop: &StopFlag) -> Result<Self> {
        let dir = lab.dir().join(FOLDER);
        make_keys(lab, &dir, spec.only_ipv6)?;
        let program = spec.daemon.clone().map_or_else(|| folders::install(lab, &find_beside("mosixd")?), Ok)?;
        let criu = folders::install(lab, &find_criu()?)?;
        let daemons =
            lab.nodes().iter().map(|node| start(lab, node, &dir, spec, &program, &criu, is_throttled)).collect::<Result<Vec<_>>>()?;
        let cluster = Self { daemons };
        cluster.wait_until_all_know_all(stop)?;
        Ok(cluster)
    }

    /// Starts the daemon of a node again with the same configuration, after killing (SIGKILL) what is left of the old one and its shims, and waits
    /// until all nodes know all others. The log goes on in the same file.
    ///
    /// # Errors
    /// No such node, or a daemon that does not come up, with the last lines of its log.
    pub fn restart(&self, lab: &Lab, node: usize, stop: &StopFlag) -> Result<()> {
        self.start_again(lab, node)?;
        self.wait_until_all_know_all(stop)
    }

    /// Adds settings to the configuration of each daemon and starts all of them again, with new shims.
    ///
    /// # Errors
    /// A setting that does not fit, or a daemon that does not come up, with the last lines of its log.
    pub fn configure(&self, lab: &Lab, items: &[ConfigItem], stop: &StopFlag) -> Result<()> {
        for (node, Daemon { name, config, .. }) in self.daemons.iter().enumerate() {
            let text = std::fs::read_to_string(config).map_err(failed("reading a configuration"))?;
            let text = with_items(&text, items, name).map_err(bad)?;
            std::fs::write(config, text).map_err(failed("writing a configuration"))?;
            self.start_again(lab, node)?;
        }
        self.wait_until_all_know_all(stop)
    }

    /// As [`Self::restart`], without waiting for anything.
    ///
    /// # Errors
    /// No such node, or a program that cannot be started.
    pub fn start_again(&self, lab: &Lab, node: usize) -> Result<()> {
        self.kill(node)?;
        self.start_daemon(lab, node)
    }

    /// Kills (SIGKILL) the daemon of a node and its shims, and returns when they have ended.
    ///
    /// # Errors
    /// No such node, or they do not end.
    pub fn kill(&self, node: usize) -> Result<()> {
        self.kill_daemon(node)?;
        let daemon = self.daemons.get(node).ok_or_else(|| bad(format!("there is no node {node}")))?;
        let deadline = Instant::now() + Duration::from_secs(10);
        while !daemon.shims().is_empty() {
            for pid in daemon.shims() {
                // One that has just ended needs none.
                let _ = nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), Signal::SIGKILL);
            }
            if Instant::now() > deadline {
                return Err(bad(format!("the shims on {} do not end", daemon.name)));
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        Ok(())
    }

    /// The same for the daemon alone.
    ///
    /// # Errors
    /// No such node, or it does not end.
    pub fn kill_daemon(&self, node: usize) -> Result<()> {
        let daemon = self.daemons.get(node).ok_or_else(|| bad(format!("there is no node {node}")))?;
        let mut child = daemon.child();
        let child = child.as_mut().ok_or_else(|| bad(format!("mosixd on {} belongs to another process", daemon.name)))?;
        // One that has ended cannot be told any more.
        let _ = child.kill(Signal::SIGKILL);
        match child.wait_for(Some(Duration::from_secs(10)))? {
            Some(_) => Ok(()),
            None => Err(bad(format!("the old mosixd on {} does not end", daemon.name))),
        }
    }

    /// Starts the daemon of a node for one that has ended. It finds the shims that live.
    ///
    /// # Errors
    /// No such node, or a program that cannot be started.
    pub fn start_daemon(&self, lab: &Lab, node: usize) -> Result<()> {
        let daemon = self.daemons.get(node).ok_or_else(|| bad(format!("there is no node {node}")))?;
        daemon.launch(lab.node(&daemon.name)?)
    }

    /// Log file of a node's daemon.
    pub fn log(&self, node: usize) -> Option<&Path> {
        self.daemons.get(node).map(|daemon| daemon.log.as_path())
    }

    /// Asks the daemon of a node (by index); gives its last reply.
    ///
    /// # Errors
    /// No such node, no answer, or an answer that is an error, in the daemon's words.
    pub fn ask(&self, node: usize, request: &Request) -> Result<Reply> {
        self.ask_while(node, request, |_| false)
    }

    /// As [`Self::ask`], but repeats the request after transient failures for so long, and at least five times: a write lock prevents
    /// several moves in a row, however slow they are.
    pub(crate) fn ask_patiently(&self, node: usize, request: &Request, patience: Duration) -> Result<Reply> {
        let (started, mut repeats) = (Instant::now(), 0..5);
        self.ask_while(node, request, |_| repeats.next().is_some() || started.elapsed() < patience)
    }

    fn ask_while(&self, node: usize, request: &Request, again: impl FnMut(&str) -> bool) -> Result<Reply> {
        let daemon = self.daemons.get(node).ok_or_else(|| bad(format!("there is no node {node}")))?;
        ask_again(&daemon.socket, request, again).map_err(|why| bad(format!("{}: {why}", daemon.name)))
    }

    /// Control socket of a node.
    pub fn socket(&self, node: usize) -> Option<&Path> {
        self.daemons.get(node).map(|daemon| daemon.socket.as_path())
    }

    /// Configuration file of a node's daemon.
    pub fn config(&self, node: usize) -> Option<&Path> {
        self.daemons.get(node).map(|daemon| daemon.config.as_path())
    }

    /// Pid of a node's daemon, as seen from outside the lab.
    pub fn daemon_pid(&self, node: usize) -> Option<i32> {
        self.daemons.get(node)?.child().as_ref()?.pid_outside()
    }

    /// Pids of a node's shims, as seen from outside the lab, the newest last.
    pub fn shims(&self, node: usize) -> Vec<i32> {
        self.daemons.get(node).map(Daemon::shims).unwrap_or_default()
    }

    /// The one that has the node's port.
    pub fn node_shim(&self, node: usize) -> Option<i32> {
        self.shims_for(node, Purpose::Node).pop()
    }

    /// The one that steers packets of processes that are away; the newest, if there are several.
    pub fn network_shim(&self, node: usize) -> Option<i32> {
        self.shims_for(node, Purpose::Network).pop()
    }

    /// Those that carry the processes of one login session each.
    pub fn session_shims(&self, node: usize) -> Vec<i32> {
        self.shims_for(node, Purpose::Session)
    }

    /// Those that carry one guest each.
    pub fn guest_shims(&self, node: usize) -> Vec<i32> {
        self.shims_for(node, Purpose::Guest)
    }

    fn shims_for(&self, node: usize, wanted: Purpose) -> Vec<i32> {
        self.shims(node).into_iter().filter(|pid| purpose(*pid) == Some(wanted)).collect()
    }

    /// The cluster as one node sees it.
    ///
    /// # Errors
    /// As [`Cluster::ask`].
    pub fn status(&self, node: usize) -> Result<Status> {
        match self.ask(node, &Request::Status)? {
            Reply::Status(status) => Ok(status),
            other => Err(bad(format!("not a status: {other:?}"))),
        }
    }

    /// Counters of all daemons.
    ///
    /// # Errors
    /// As [`Cluster::ask`].
    pub fn stats(&self) -> Result<Vec<Stats>> {
        (0..self.daemons.len())
            .map(|node| match self.ask(node, &Request::Stats)? {
                Reply::Stats(stats) => Ok(stats),
                other => Err(bad(format!("not counters: {other:?}"))),
            })
            .collect()
    }

    /// Completed moves of the whole cluster since its start.
    ///
    /// # Errors
    /// As [`Cluster::ask`].
    pub fn migrations(&self) -> Result<u64> {
        Ok(self.stats()?.iter().map(|stats| stats.migrations).sum())
    }

    /// How long the processes of the moves since `before` (of [`Cluster::stats`]) stood still, ms.
    ///
    /// # Errors
    /// As [`Cluster::ask`].
    pub fn freezes_ms(&self, before: &[Stats]) -> Result<Vec<f64>> {
        Ok(moves_between(before, &self.stats()?).1)
    }

    /// Switches automatic balancing on all nodes.
    ///
    /// # Errors
    /// As [`Cluster::ask`].
    pub fn set_balance(&self, on: bool) -> Result<()> {
        (0..self.daemons.len()).try_for_each(|node| self.ask(node, &Request::Balance { on, observe: false }).map(drop))
    }

    /// Waits until the first node knows of so many nodes that offer memory.
    ///
    /// # Errors
    /// It does not hear of them.
    pub fn wait_for_lenders(&self, count: usize, stop: &StopFlag) -> Result<()> {
        let deadline = Instant::now() + PATIENCE;
        while self.status(0)?.nodes.iter().filter(|node| node.paging.is_some_and(|it| it.offered_bytes > 0)).count() < count {
            stop.check()?;
            if Instant::now() > deadline {
                return Err(bad(format!("fewer than {count} nodes offer memory")));
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        Ok(())
    }

    /// Lets the daemons live on with a lab that is kept.
    pub fn leave_running(mut self) {
        self.daemons.clear();
    }

    fn wait_until_all_know_all(&self, stop: &StopFlag) -> Result<()> {
        let deadline = Instant::now() + PATIENCE;
        for index in 0..self.daemons.len() {
            loop {
                stop.check()?;
                if self.status(index).is_ok_and(|status| status.nodes.iter().all(|node| node.state == "up")) {
                    break;
                }
                let Some(daemon) = self.daemons.get(index) else { break };
                let ended = daemon.child().as_mut().map_or(Ok(None), Child::try_wait)?;
                if ended.is_some() || Instant::now() > deadline {
                    let log = std::fs::read_to_string(&daemon.log).unwrap_or_default();
                    let tail: Vec<&str> = log.lines().rev().take(5).collect();
                    let what = ended.map_or("does not hear of all nodes".to_owned(), |status| format!("ended with {status}"));
                    return Err(bad(format!(
                        "mosixd on {} {what}; its log says:\n{}",
                        daemon.name,
                        tail.into_iter().rev().collect::<Vec<_>>().join("\n")
                    )));
                }
                std::thread::sleep(Duration::from_millis(20));
            }
        }
        Ok(())
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        let children: Vec<Child> = self.daemons.iter().filter_map(|daemon| daemon.child().take()).collect();
        for child in &children {
            // One that has ended needs no signal; the lab kills what is left.
            let _ = child.kill(Signal::SIGTERM);
        }
        for mut child in children {
            let _ = child.wait_for(Some(Duration::from_secs(5)));
        }
    }
}

/// Of the moves between two readings of all daemons' counters: how many, and how long their processes stood still, ms, as far as it is known.
pub(crate) fn moves_between(before: &[Stats], after: &[Stats]) -> (u32, Vec<f64>) {
    let new = |(node, stats): (usize, &Stats)| stats.migrations.saturating_sub(before.get(node).map_or(0, |stats| stats.migrations));
    let of_node = |(node, stats): (usize, &'_ Stats)| {
        let moves = usize::try_from(new((node, stats))).unwrap_or(usize::MAX);
        stats.freeze_ms.iter().skip(stats.freeze_ms.len().saturating_sub(moves)).copied().collect::<Vec<_>>()
    };
    let moves: u64 = after.iter().enumerate().map(new).sum();
    (u32::try_from(moves).unwrap_or(u32::MAX), after.iter().enumerate().flat_map(of_node).collect())
}

/// Asks a daemon by its socket; progress lines are skipped.
///
/// # Errors
/// In words.
pub fn ask(socket: &Path, request: &Request) -> std::result::Result<Reply, String> {
    ask_again(socket, request, |_| false)
}

/// As [`ask`], but repeats the request after each transient failure for whose message `again` returns `true`.
///
/// # Errors
/// In words.
pub fn ask_again(socket: &Path, request: &Request, mut again: impl FnMut(&str) -> bool) -> std::result::Result<Reply, String> {
    loop {
        match last_reply(socket, request)? {
            Reply::Error { message, passing, .. } => {
                if !(passing == Some(true) && again(&message)) {
                    return Err(message);
                }
                std::thread::sleep(RETRY_PAUSE);
            }
            reply => return Ok(reply),
        }
    }
}

fn last_reply(socket: &Path, request: &Request) -> std::result::Result<Reply, String> {
    let mut stream = UnixStream::connect(socket).map_err(|error| format!("{}: {error}", socket.display()))?;
    stream.set_read_timeout(Some(ANSWER)).map_err(|error| error.to_string())?;
    let mut line = serde_json::to_string(request).map_err(|error| error.to_string())?;
    line.push('\n');
    stream.write_all(line.as_bytes()).map_err(|error| error.to_string())?;
    let mut last = None;
    for line in BufReader::new(stream).lines() {
        let line = line.map_err(|error| format!("no answer: {error}"))?;
        last = Some(serde_json::from_str::<Reply>(&line).map_err(|error| format!("{error}: {line}"))?);
    }
    match last {
        // The daemon has ended before it could answer.
        Some(Reply::Progress { .. }) | None => Err("no answer".into()),
        Some(reply) => Ok(reply),
    }
}

fn bad(why: String) -> BenchError {
    BenchError::Run { what: "the live cluster".into(), why }
}

fn make_keys(lab: &Lab, dir: &Path, only_ipv6: bool) -> Result<()> {
    if dir.exists() {
        std::fs::remove_dir_all(dir).map_err(failed("clearing the cluster's folder"))?;
    }
    let keys = |error: mosix_wire::cluster::ClusterError| bad(error.to_string());
    let authority = dir.join("authority");
    std::fs::create_dir_all(&authority).map_err(failed("making the cluster's folder"))?;
    mosix_wire::cluster::init(&authority).map_err(keys)?;
    for node in lab.nodes() {
        let (first, also) = match node.ip6() {
            Some(ip) if only_ipv6 => (ip.into(), None),
            ip => (IpAddr::from(node.ip), ip.map(IpAddr::from)),
        };
        let address = SocketAddr::new(first, PORT).to_string();
        mosix_wire::cluster::add(&authority, &node.name, &address, also.as_slice()).map_err(keys)?;
    }
    lab.nodes().iter().try_for_each(|node| mosix_wire::cluster::bundle(&authority, &node.name, &dir.join(&node.name)).map_err(keys))
}

/// Folders where the set-up puts tools; the first that has what is looked for counts.
pub(crate) fn tool_folders() -> impl Iterator<Item = PathBuf> {
    let beside = std::env::current_exe().ok().and_then(|exe| Some(exe.ancestors().find(|dir| dir.join(".tools").is_dir())?.join(".tools")));
    std::env::var_os("MOSIX_TOOLS").map(PathBuf::from).into_iter().chain(beside)
}

/// The set-up's own CRIU, else the one on PATH.
///
/// # Errors
/// If there is none.
pub fn find_criu() -> Result<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let mut places = tool_folders().map(|tools| tools.join("bin")).chain(std::env::split_paths(&path));
    places
        .find_map(|dir| Some(dir.join("criu")).filter(|file| file.is_file()))
        .ok_or_else(|| bad("no criu found: run `cargo xtask setup`".into()))
}

/// Why no cluster can be made here, if so, for tests that then are skipped. `programs` are needed beside those of every cluster.
#[must_use]
pub fn obstacle(programs: &[&str]) -> Option<String> {
    if !nix::unistd::geteuid().is_root() {
        return Some("not root".into());
    }
    let mut wanted = ["mosix-lab", "mosixd", "mosix-shim", "mosix-agent"].iter().chain(programs);
    if let Some(program) = wanted.find(|program| find_beside(program).is_err()) {
        return Some(format!("the program `{program}` is not built: run the tests by `cargo xtask test`"));
    }
    if let Err(error) = find_criu() {
        return Some(error.to_string());
    }
    match mosix_lab::cgroup::Hierarchy::detect() {
        Err(error) => Some(error.to_string()),
        Ok(hierarchy) => hierarchy.unified_path("x", "x").is_none().then(|| "no cgroup v2 is mounted".into()),
    }
}

fn start(lab: &Lab, node: &Node, dir: &Path, spec: &ClusterSpec, program: &Path, criu: &Path, is_throttled: bool) -> Result<Daemon> {
    let daemon = Daemon::of(lab, node, program, is_throttled);
    let text = with_items(&configuration(node, dir, &daemon.socket, spec, criu), &spec.config, &node.name).map_err(bad)?;
    std::fs::write(&daemon.config, text).map_err(failed("writing a configuration"))?;
    // On the node itself `mosixctl` finds the socket at its usual place; from outside it is a file of the lab.
    let usual = format!("mkdir -p /run/mosix && ln -sfn '{}' /run/mosix/control.sock", daemon.socket.display());
    node.output(Exec::new(["sh", "-c", &usual]).throttled(false))?;
    daemon.launch(node)?;
    Ok(daemon)
}

/// A configuration with the settings that are for this node.
fn with_items(text: &str, items: &[ConfigItem], node: &str) -> std::result::Result<String, String> {
    let mut table: toml::Table = toml::from_str(text).map_err(|error| error.to_string())?;
    let mine = items.iter().filter(|item| item.node.as_ref().is_none_or(|name| name == node));
    { mine }.try_for_each(|item| item.apply(&mut table))?;
    toml::to_string(&table).map_err(|error| error.to_string())
}

fn configuration(node: &Node, dir: &Path, socket: &Path, spec: &ClusterSpec, criu: &Path) -> String {
    let folders = |files: Vec<PathBuf>| {
        let dirs: Vec<String> = files.iter().filter_map(|file| Some(format!("{:?}", file.parent()?))).collect();
        format!("[{}]", dirs.join(", "))
    };
    // In version 2 the freezers are below the quota, and so is who is in them, also while it is dumped.
    let (inside, outside) = if node.cgroup.is_v2 { Default::default() } else { (node.cgroup.procs_files(), node.sys_cgroup.procs_files()) };
    let freezer = node.cgroup_v2_path.as_ref().map(|path| format!("freezer_root = {:?}\n", path.join("mosix"))).unwrap_or_default();
    format!(
        "name = {name:?}\ncluster_dir = {cluster:?}\nstate_dir = \"/run/mosix\"\ncontrol_socket = {socket:?}\nlog = {log:?}\n\n\
         [node]\nspeed = 1.0\ncpu_share = {share}\ncpus = 1\nguest_cpus = [{cpu}]\nguest_cgroups = {inside}\ndump_cgroups = {outside}\n{freezer}\n\
         [timing]\nperiod_ms = {period_ms}\nstop_ms = 1000\n\n[policy]\nbalance = {balance}\n\n\
         [automatic]\nmin_uid = 0\nmin_age_ms = {period_ms}\n\n[programs]\ncriu = {criu:?}\n",
        name = node.name,
        cluster = dir.join(&node.name),
        log = spec.log,
        share = node.speed(),
        cpu = node.cpu,
        inside = folders(inside),
        outside = folders(outside),
        period_ms = spec.period_ms,
        balance = spec.balance,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn item(text: &str) -> ConfigItem {
        text.parse().unwrap()
    }

    #[test]
    fn settings_win_and_bring_their_tables() {
        let items = [item("a.b=2"), item("new.x.y=\"z\""), item("list=[1, 2]"), item("word=soft-dirty"), item("on=true")];
        let others = item("node2:a.c=4");
        assert_eq!(others.to_string(), "node2:a.c=4");
        let items: Vec<ConfigItem> = items.into_iter().chain([others]).collect();
        let text = with_items("[a]\nb = 1\nc = 3\n", &items, "node1").unwrap();
        let table: toml::Table = toml::from_str(&text).unwrap();
        assert_eq!(table["a"]["b"].as_integer(), Some(2));
        assert_eq!(table["a"]["c"].as_integer(), Some(3));
        assert_eq!(table["new"]["x"]["y"].as_str(), Some("z"));
        assert_eq!(table["word"].as_str(), Some("soft-dirty"));
        assert_eq!((table["on"].as_bool(), table["list"].as_array().map(Vec::len)), (Some(true), Some(2)));
        assert_eq!(items[0].to_string(), "a.b=2");
    }

    #[test]
    fn bad_settings_are_refused() {
        assert!("novalue".parse::<ConfigItem>().is_err() && "a..b=1".parse::<ConfigItem>().is_err());
        assert!(with_items("a = 1\n", &[item("a.b=2")], "node1").unwrap_err().contains("no table"));
    }
}
