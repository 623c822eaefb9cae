//! A lab with a cluster for one test, and the questions that tests ask it.

use std::fs;
use std::ops::{Deref, DerefMut};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use mosix_api::control::{Reply, Request, Stance};
use mosix_lab::{Child, Exec, Folders, Lab, LabSpec, Link, Node, StopFlag};
use nix::sys::signal::Signal;
use pvm_bench::cluster::{Cluster, ClusterSpec, obstacle};
use tempfile::TempDir;

use crate::lending::Loan;
use crate::{output, processes};

/// After this, what should have happened is taken as never happening. Far more than it needs on a busy machine.
pub(crate) const PATIENCE: Duration = Duration::from_secs(40);
/// The setting for tests of guests at home, which any process becomes that cannot be rebuilt.
pub(crate) const NO_REBUILD: &str = "moving.rebuild=false";
/// Lines of each daemon's log that a failed test shows.
const LOG_LINES: usize = 60;
/// The folder for the lab's own files, in that of the test.
const RUN_DIR: &str = "run";
/// Environment variable by which a test's processes are found on all nodes.
const MARK: &str = "MOSIX_TEST_MARK";

/// A lab without daemons, and the folder with its files; `None` if that is impossible here, which has been said then.
pub(crate) fn lab(name: &str, nodes: usize) -> Option<(Lab, TempDir)> {
    lab_with(name, nodes, Folders::chosen(false))
}

/// The same with own or shared directories.
pub(crate) fn lab_with(name: &str, nodes: usize, folders: Folders) -> Option<(Lab, TempDir)> {
    lab_linked(name, nodes, folders, Link::chosen().unwrap())
}

/// The same with limited links.
pub(crate) fn lab_linked(name: &str, nodes: usize, folders: Folders, link: Option<Link>) -> Option<(Lab, TempDir)> {
    if let Some(why) = obstacle(&["burn", "listen"]) {
        println!("skipped: {why}");
        return None;
    }
    let dir = tempfile::tempdir().unwrap();
    let id = format!("l-{name}-{}", std::process::id());
    let spec = LabSpec { id, run_dir: dir.path().join(RUN_DIR), nodes, speed: 0.2, ..LabSpec::default() };
    Some((Lab::up_linked(&spec, folders, link).unwrap(), dir))
}

/// A lab, its daemons and a folder; all gone when dropped.
pub(crate) struct Bed {
    // In the order in which they must go.
    cluster: Cluster,
    pub(crate) lab: Lab,
    dir: TempDir,
    id: String,
    loan: Option<Loan>,
}

impl Bed {
    /// Three nodes that do not balance, and that other tests [may have used](crate::lending). The test must not kill or configure
    /// daemons, cut links or rely on counters and events.
    pub(crate) fn borrow(name: &str) -> Option<Self> {
        let Some((loan, lab)) = Loan::take() else { return Self::boot(name, 3, false) };
        let (cluster, id) = (Cluster::attach(&lab).unwrap(), lab.id().to_owned());
        println!("borrowed the lab {id}; after a failure its logs are in .lab/failed_runs");
        Some(Self { cluster, lab, dir: tempfile::tempdir().unwrap(), id, loan: Some(loan) })
    }

    /// Boots; `None` if that is impossible here, which has been said then.
    pub(crate) fn boot(name: &str, nodes: usize, balance: bool) -> Option<Self> {
        Self::boot_with(name, nodes, balance, &[])
    }

    /// The same with more settings of the daemons, as `table.key=value`.
    pub(crate) fn boot_with(name: &str, nodes: usize, balance: bool, settings: &[&str]) -> Option<Self> {
        Self::boot_prepared(name, nodes, balance, |_| settings.iter().copied().map(str::to_owned).collect())
    }

    /// The same with settings that need something in the lab.
    pub(crate) fn boot_prepared(name: &str, nodes: usize, balance: bool, settings: impl FnOnce(&Lab) -> Vec<String>) -> Option<Self> {
        let (lab, dir) = lab(name, nodes)?;
        let settings = settings(&lab);
        Some(Self::boot_in(lab, dir, ClusterSpec { balance, ..ClusterSpec::default() }, settings))
    }

    /// One whose nodes share all directories, as if from one file server, and that does not balance.
    pub(crate) fn boot_shared(name: &str, nodes: usize) -> Option<Self> {
        Self::boot_shared_with(name, nodes, &[])
    }

    /// The same with more settings of the daemons.
    pub(crate) fn boot_shared_with(name: &str, nodes: usize, settings: &[&str]) -> Option<Self> {
        let settings = settings.iter().copied().map(str::to_owned).collect();
        let (lab, dir) = lab_with(name, nodes, Folders::Shared)?;
        Some(Self::boot_in(lab, dir, ClusterSpec { balance: false, ..ClusterSpec::default() }, settings))
    }

    /// One whose members know each other by IPv6 alone, and that does not balance.
    pub(crate) fn boot_ipv6(name: &str, nodes: usize, settings: &[&str]) -> Option<Self> {
        let (lab, dir) = lab(name, nodes)?;
        if lab.nodes()[0].ip6().is_none() {
            println!("skipped: no IPv6");
            return None;
        }
        let spec = ClusterSpec { balance: false, only_ipv6: true, ..ClusterSpec::default() };
        Some(Self::boot_in(lab, dir, spec, settings.iter().copied().map(str::to_owned).collect()))
    }

    pub(crate) fn boot_in(lab: Lab, dir: TempDir, spec: ClusterSpec, settings: Vec<String>) -> Self {
        let id = lab.id().to_owned();
        crate::steps::seed_delays(&lab);
        lab.set_quota(spec.balance).unwrap();
        // Tests that cut links wait for leases.
        let settings = ["timing.lease_ms=4000".to_owned()].into_iter().chain(settings);
        let config = settings.map(|item| item.parse().unwrap()).collect();
        let log = format!("{},mosix_commit=debug", spec.log);
        let cluster = Cluster::boot(&lab, &ClusterSpec { period_ms: 100, config, log, ..spec }, &StopFlag::default()).unwrap();
        Self { cluster, lab, dir, id, loan: None }
    }

    /// Limits each node to a fifth of a CPU, as in labs that balance. For tests whose programs never block.
    pub(crate) fn throttle(&self) {
        self.lab.set_quota(true).unwrap();
    }

    /// Switches balancing on all nodes. It needs the speeds that the daemons were told.
    pub(crate) fn set_balance(&self, on: bool) -> pvm_bench::Result<()> {
        self.throttle();
        self.cluster.set_balance(on)
    }

    pub(crate) fn node(&self, index: usize) -> &Node {
        &self.lab.nodes()[index]
    }

    /// The counters of one node.
    pub(crate) fn counters(&self, node: usize) -> mosix_api::control::Stats {
        match self.ask(node, &Request::Stats) {
            Ok(Reply::Stats(stats)) => stats,
            other => panic!("{other:?}"),
        }
    }

    /// A file of this test and of `node1`. Processes of `node1` see it wherever they run; those of other homes do not.
    pub(crate) fn file(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// A file of this test that all nodes have, for processes of other homes than `node1`.
    pub(crate) fn common_file(&self, name: &str) -> PathBuf {
        self.lab.dir().with_file_name(name)
    }

    /// Compiles a C program to the [file](Self::file) `name`.
    pub(crate) fn compile(&self, name: &str, source: &str, flags: &[&str]) -> PathBuf {
        let (text, program) = (self.file(&format!("{name}.c")), self.file(name));
        fs::write(&text, source).unwrap();
        assert!(std::process::Command::new("cc").arg(text).args(flags).arg("-o").arg(&program).status().unwrap().success());
        program
    }

    /// Starts the node's daemon again, after killing what is left of it.
    pub(crate) fn restart(&mut self, node: usize) {
        self.cluster.restart(&self.lab, node, &StopFlag::default()).unwrap();
    }

    /// The same without waiting until all nodes know each other.
    pub(crate) fn start_again(&mut self, node: usize) {
        self.cluster.start_again(&self.lab, node).unwrap();
    }

    /// SIGKILL to a node's daemon and its shims. Afterwards others can know it.
    pub(crate) fn kill_daemon(&self, node: usize) {
        processes::end(self.daemon(node));
        self.cluster.shims(node).into_iter().for_each(processes::end);
    }

    /// Starts the daemon of a node, whose shim lives, for one that has ended, and waits until it answers.
    pub(crate) fn start_daemon(&self, node: usize) {
        self.cluster.start_daemon(&self.lab, node).unwrap();
        eventually("the new daemon answers", || self.status(node).map_err(|error| error.to_string()));
    }

    /// The process that has a node's port.
    pub(crate) fn shim(&self, node: usize) -> i32 {
        eventually("the node has a shim", || self.cluster.node_shim(node).ok_or_else(|| "it has none".into()))
    }

    /// The process that has the network connections of what a node has moved.
    pub(crate) fn network_shim(&self, node: usize) -> i32 {
        self.cluster.network_shim(node).expect("somebody steers packets")
    }

    /// Waits until a node's shim, which may have been started for one that was killed, takes connections.
    pub(crate) fn wait_for_port(&self, node: usize) {
        let shims = self.state_dir(node).join("shims");
        eventually("the node's shim listens", || {
            let number = self.cluster.node_shim(node).and_then(processes::innermost).ok_or("there is none")?;
            // It makes this socket when it has the port.
            if shims.join(format!("{number}.sock")).exists() { Ok(()) } else { Err("it does not".into()) }
        });
    }

    /// The process that carries this guest of a node, by its mark.
    pub(crate) fn shim_of_guest(&self, node: usize, mark: &str) -> i32 {
        let bodies = self.bodies(mark);
        let carries = |shim: &i32| processes::descendants(*shim).iter().any(|(pid, _)| bodies.contains(pid));
        self.cluster.guest_shims(node).into_iter().find(carries).expect("a guest has a shim of its own")
    }

    /// The process that carries a process of a node, which has a stub, by its number there.
    pub(crate) fn shim_of(&self, node: usize, pid: i32) -> i32 {
        let tracer = || processes::all_in_node(&self.id, &self.node(node).name, pid).find_map(processes::tracer);
        eventually("its shim traces its stub", || tracer().ok_or_else(|| "it has no tracer".into()))
    }

    pub(crate) fn daemon(&self, node: usize) -> i32 {
        self.cluster.daemon_pid(node).expect("a daemon that runs has a pid")
    }

    /// A shell script on `node1` with the arguments `args`, found again by `mark`.
    pub(crate) fn script(&self, mark: &str, script: &str, args: &[&Path]) -> Exec {
        let words = ["sh".into(), "-c".into(), script.into(), "sh".into()].into_iter();
        self.program(mark, words.chain(args.iter().map(|path| path.as_os_str().to_owned())).collect())
    }

    /// A program, found again by `mark`; killed when the test ends. A failed test shows its standard error.
    pub(crate) fn program(&self, mark: &str, argv: Vec<std::ffi::OsString>) -> Exec {
        fs::create_dir_all(self.stderr_dir()).unwrap();
        let file = tempfile::NamedTempFile::with_prefix_in(format!("{}.", mark.replace('/', "-")), self.stderr_dir()).unwrap();
        let stderr = fs::File::create(file.keep().unwrap().1).unwrap();
        Exec::new(argv).env(MARK, self.mark(mark)).stderr(stderr).signal_on_disconnect(Signal::SIGKILL)
    }

    pub(crate) fn stderr_dir(&self) -> PathBuf {
        self.common_file("stderr")
    }

    /// Starts it on `node1`; it has become the program (and is no copy of the lab's first process any more) when this returns.
    pub(crate) fn start(&self, exec: Exec) -> Child {
        self.start_on(0, exec)
    }

    /// The same on another node.
    pub(crate) fn start_on(&self, node: usize, exec: Exec) -> Child {
        let mut child = self.node(node).spawn(exec).unwrap();
        eventually("the program has been started", || {
            let is_other = child.pid_outside().and_then(processes::name).is_none_or(|name| name != "mosix-lab");
            if is_other || child.try_wait().unwrap().is_some() { Ok(()) } else { Err("it has not".into()) }
        });
        child
    }

    /// The variable by which a test's processes are found, for programs that are started by others.
    pub(crate) fn mark_variable(&self, mark: &str) -> String {
        format!("{MARK}={}", self.mark(mark))
    }

    /// Cuts a node's link, or restores it.
    pub(crate) fn set_link(&self, node: usize, up: bool) {
        self.lab.set_link(self.node(node), up).unwrap();
    }

    fn mark(&self, mark: &str) -> String {
        format!("{}-{mark}-", self.id)
    }

    /// The processes with this mark on all nodes, stubs not counted: their pids as this test sees them.
    pub(crate) fn bodies(&self, mark: &str) -> Vec<i32> {
        processes::with_environment(&self.mark_variable(mark))
    }

    /// The same for all marks.
    pub(crate) fn subjects(&self) -> Vec<i32> {
        processes::with_environment(&format!("{MARK}={}-", self.id))
    }

    /// The nodes of the processes with this mark.
    pub(crate) fn places(&self, mark: &str) -> Vec<String> {
        self.bodies(mark).into_iter().map(|pid| processes::lab_node(pid, &self.id)).collect()
    }

    /// Says what becomes of a node's processes.
    pub(crate) fn order(&self, node: usize, stance: Stance) {
        let reply = pvm_bench::cluster::ask(self.cluster.socket(node).unwrap(), &Request::Stance { stance });
        assert_eq!(reply, Ok(Reply::Done));
    }

    /// Where a process of `node1` runs, as its home says; one that has just been started is listed with the next sample.
    pub(crate) fn place_of(&self, pid: i32) -> String {
        eventually("it is listed", || match pvm_bench::cluster::ask(self.cluster.socket(0).unwrap(), &Request::Ps { all: true }) {
            Ok(Reply::Ps { processes }) => {
                processes.into_iter().find(|row| row.pid == pid).map(|row| row.node).ok_or_else(|| "not yet".into())
            }
            other => panic!("the daemon's last word was {other:?}"),
        })
    }

    /// A process of `node1` is just being moved, as its home says.
    pub(crate) fn is_moving(&self, pid: i32) -> bool {
        match pvm_bench::cluster::ask(self.cluster.socket(0).unwrap(), &Request::Ps { all: true }) {
            Ok(Reply::Ps { processes }) => processes.iter().any(|row| row.pid == pid && row.state == "moving"),
            other => panic!("the daemon's last word was {other:?}"),
        }
    }

    /// Has a process of `node1` send a signal there.
    pub(crate) fn signal(&self, pid: i32, signal: &str) {
        let (status, said) = self.node(0).output(Exec::new(["sh", "-c", &format!("kill -{signal} {pid}")])).unwrap();
        assert!(status.success(), "kill -{signal} {pid}: {said}");
    }

    /// The daemon's private folder, as seen from here.
    pub(crate) fn state_dir(&self, node: usize) -> PathBuf {
        let holder = self.node(node).holder.expect("the node is up");
        format!("/proc/{}/root/run/mosix", holder.pid).into()
    }

    /// The lab's id.
    pub(crate) fn lab_id(&self) -> &str {
        &self.id
    }

    /// Records of the commit protocol on `node1`, from its log. Each is logged just before it takes effect.
    pub(crate) fn commit_records(&self) -> Vec<String> {
        let log = fs::read(self.cluster.log(0).unwrap()).unwrap();
        String::from_utf8_lossy(&log).lines().filter_map(|line| Some(line.split_once("commit record: ")?.1.to_owned())).collect()
    }

    /// The last of the records since there were `known` says that a copy is, or may be, the body.
    pub(crate) fn was_committed(&self, known: usize) -> bool {
        // The previous move can be answered before it is done.
        self.commit_records().iter().skip(known).rfind(|line| !line.contains("Done")).is_some_and(|line| !line.contains("Aborted"))
    }

    /// Nothing that belongs to a move is left on any node. Waits for what is still on its way out.
    pub(crate) fn assert_nothing_left(&self) {
        eventually("everything of the moves is gone", || {
            let left = self.remains();
            if left.is_empty() { Ok(()) } else { Err(format!("left: {left:?}; last complaints: {:?}", self.complaints())) }
        });
    }

    pub(crate) fn remains(&self) -> Vec<String> {
        let mut left = Vec::new();
        for node in 0..self.lab.nodes().len() {
            let name = &self.node(node).name;
            let status = self.status(node).unwrap();
            let row = status.nodes.into_iter().find(|row| row.name == *name).expect("a node knows itself");
            if row.guests + row.away > 0 {
                left.push(format!("{name}: {} guests, {} away", row.guests, row.away));
            }
            let helpers = processes::descendants(self.shim(node));
            left.extend(helpers.into_iter().map(|(pid, comm)| format!("{name}: process {pid} ({comm}) in {:?}", processes::waits(pid))));
            let state =
                |group: &String| ["procs", "events"].map(|file| fs::read_to_string(format!("{group}/cgroup.{file}")).unwrap_or_default());
            left.extend(
                self.freezers(node).iter().map(|group| format!("{group} with {:?} and {:?}", state(group), folders(group.as_ref()))),
            );
            left.extend(folders(&self.state_dir(node).join("images")));
            let devices =
                fs::read_to_string(format!("/proc/{}/net/dev", self.node(node).holder.expect("the node is up").pid)).unwrap_or_default();
            left.extend(devices.lines().filter(|line| line.trim_start().starts_with("mosix")).map(|line| format!("{name}: {line}")));
        }
        left
    }

    /// The cgroups of a node's guests and frozen processes.
    pub(crate) fn freezers(&self, node: usize) -> Vec<String> {
        let cgroup = self.node(node).cgroup_v2_path.as_ref().expect("cgroup v2 was found");
        ["mosix", "mosix-home"].iter().flat_map(|root| folders(&cgroup.join(root))).filter(|group| !group.ends_with("/shims")).collect()
    }

    /// The last warnings, errors and panics of each node, and its last line. The summary of a test run shows no logs.
    fn complaints(&self) -> Vec<String> {
        let words = ["WARN", "ERROR", "panicked", "mosix-agent:", "mosix-shim:"];
        let of_log = |log: Vec<u8>| {
            let log = String::from_utf8_lossy(&log);
            let complaints = log.lines().rev().filter(|line| words.iter().any(|word| line.contains(word))).take(2);
            complaints.chain(log.lines().next_back()).map(str::to_owned).collect::<Vec<_>>()
        };
        (0..self.lab.nodes().len()).rev().filter_map(|node| fs::read(self.cluster.log(node)?).ok()).flat_map(of_log).collect()
    }

    fn show_logs(&self) {
        for node in 0..self.lab.nodes().len() {
            let Some(path) = self.cluster.log(node) else { continue };
            let log = fs::read_to_string(path).unwrap_or_default();
            let lines: Vec<&str> = log.lines().collect();
            println!("--- the end of the log of {}", self.node(node).name);
            lines.iter().skip(lines.len().saturating_sub(LOG_LINES)).for_each(|line| println!("{line}"));
        }
    }
}

impl Drop for Bed {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.show_logs();
            print!("{}{}", output::recent(self.dir.path(), RUN_DIR), output::recent(&self.common_file(""), &self.id));
        }
        if let Some(loan) = self.loan.take() {
            loan.end(&self.lab, !std::thread::panicking());
        }
    }
}

impl Deref for Bed {
    type Target = Cluster;

    fn deref(&self) -> &Cluster {
        &self.cluster
    }
}

impl DerefMut for Bed {
    fn deref_mut(&mut self) -> &mut Cluster {
        &mut self.cluster
    }
}

fn folders(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir())).map(|entry| entry.path().display().to_string()).collect()
}

/// Waits until it is so; a panic, with the last reason why not, if it does not come.
#[track_caller]
pub(crate) fn eventually<T>(what: &str, mut look: impl FnMut() -> Result<T, String>) -> T {
    let started = Instant::now();
    loop {
        match look() {
            Ok(found) => return found,
            Err(why) if started.elapsed() > PATIENCE => panic!("waited for: {what}; but {why}"),
            // Many checks read all of `/proc`, so long waits poll less often.
            Err(_) => std::thread::sleep((started.elapsed() / 4).clamp(Duration::from_millis(5), Duration::from_millis(50))),
        }
    }
}

/// The status of a program, which must end.
#[track_caller]
pub(crate) fn status(child: &mut Child) -> std::process::ExitStatus {
    child.wait_for(Some(PATIENCE)).unwrap().expect("the program did not end")
}
