//! A cluster is upgraded node by node, and loses no job of the previous release.
//!
//! `cargo xtask upgrade` builds that release, and runs these tests with its directory in `MOSIX_RELEASE_DIR`.

use std::fs;
use std::io::{PipeReader, PipeWriter, Read, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use mosix_api::control::{Reply, Request};
use mosix_lab::{Child, Exec, Folders, find_beside};
use pvm_bench::cluster::ClusterSpec;
use tempfile::TempDir;

use crate::bed::{self, Bed, eventually};
use crate::checkpoints::{alone, lines};
use crate::counter::{STATUS, assert_no_gap};
use crate::job::{End, Job};
use crate::scenario::Scenario;
use crate::victim::Victim;
use Version::{Current, Released};

const PROGRAMS: [&str; 4] = ["mosixd", "mosix-shim", "mosix-agent", "mosixctl"];

#[derive(Clone, Copy)]
enum Version {
    Released,
    Current,
}

/// The nodes' programs. All nodes have them at the same path, as after the installation of a package.
struct Installations {
    release: PathBuf,
    /// Has a subdirectory for each node.
    dir: TempDir,
    /// The directory of the programs as the nodes see it.
    mount_point: PathBuf,
}

impl Installations {
    fn of(&self, node: usize) -> PathBuf {
        self.dir.path().join(node.to_string())
    }

    fn install(&self, node: usize, version: Version) {
        fs::create_dir_all(self.of(node)).unwrap();
        for program in PROGRAMS {
            let source = match version {
                Released => self.release.join(program),
                Current => find_beside(program).unwrap(),
            };
            let new = self.of(node).join("new");
            fs::hard_link(&source, &new).or_else(|_| fs::copy(&source, &new).map(drop)).unwrap();
            fs::rename(new, self.of(node).join(program)).unwrap();
        }
    }

    /// Installs today's programs on a running node as the package does, and waits until they are in charge.
    fn upgrade(&self, bed: &Bed, node: usize) {
        let run = |script: &str| {
            let script = format!("PATH={}:$PATH; set -- upgrade\n{script}", self.mount_point.display());
            let (status, said) = bed.node(node).output(Exec::new(["sh", "-c", &script]).throttled(false)).unwrap();
            assert!(status.success(), "{said}");
        };
        run(include_str!("../../packaging/debian/preinst"));
        self.install(node, Current);
        assert_eq!(bed.ask(node, &Request::Renew).unwrap(), Reply::Done);
        self.wait_until_in_charge(bed, node);
        run("rm -f /run/mosix-upgrade; mosixctl node wake");
    }

    fn wait_until_in_charge(&self, bed: &Bed, node: usize) {
        let inode = |path: PathBuf| fs::metadata(path).map(|file| file.ino()).ok();
        let runs = |pid: i32, program| inode(format!("/proc/{pid}/exe").into()) == inode(self.of(node).join(program));
        eventually("the node runs its installed programs", || {
            if runs(bed.daemon(node), "mosixd") && runs(bed.shim(node), "mosix-shim") { Ok(()) } else { Err("it runs others".into()) }
        });
        bed.wait_for_port(node);
    }

    /// The `mosixctl` of the node that runs this command.
    fn mosixctl(&self, words: &[&str], dir: &Path) -> Exec {
        let program = self.mount_point.join("mosixctl").into_os_string();
        Exec::new([program].into_iter().chain(words.iter().map(Into::into)).chain([dir.into()])).throttled(false)
    }
}

fn await_states(bed: &Bed, node: usize, expected: &[&str]) {
    eventually("the node knows the states of all", || {
        let nodes = bed.status(node).map_err(|error| error.to_string())?.nodes;
        if nodes.iter().map(|node| &node.state).eq(expected) { Ok(()) } else { Err(format!("{nodes:?}")) }
    });
}

/// Boots nodes with the release's programs; `None` without a release.
fn boot(name: &str, nodes: usize, settings: &[&str]) -> Option<(Installations, Bed)> {
    let Some(release) = std::env::var_os("MOSIX_RELEASE_DIR") else {
        println!("skipped: MOSIX_RELEASE_DIR is not set: run `cargo xtask upgrade`");
        return None;
    };
    let (lab, lab_dir) = bed::lab_with(name, nodes, Folders::Own).expect("the check of a release needs a lab");
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let mut programs = Installations { release: release.into(), dir, mount_point: PathBuf::new() };
    for (index, node) in lab.nodes().iter().enumerate() {
        programs.install(index, Released);
        programs.mount_point = node.install(&programs.of(index), "programs").unwrap();
    }
    let spec = ClusterSpec { balance: false, daemon: Some(programs.mount_point.join("mosixd")), ..ClusterSpec::default() };
    let bed = Bed::boot_in(lab, lab_dir, spec, settings.iter().map(ToString::to_string).collect());
    bed.throttle();
    (0..nodes).for_each(|node| programs.wait_until_in_charge(&bed, node));
    (0..nodes).for_each(|node| await_states(&bed, node, &vec!["up"; nodes]));
    Some((programs, bed))
}

/// Processes of `node1` whose output is checked: `tee` between two pipes and a file, a parent and its child on a terminal, and one that
/// verifies its memory.
struct Workload {
    tee: Child,
    stdin: PipeWriter,
    stdout: PipeReader,
    sent: String,
    job: Job,
    victim: Victim,
}

impl Workload {
    fn start(bed: &Bed) -> Self {
        let ((tee_in, stdin), (stdout, tee_out)) = (std::io::pipe().unwrap(), std::io::pipe().unwrap());
        let tee = bed.start(bed.program("tee", vec!["tee".into(), bed.file("tee").into()]).stdin(tee_in).stdout(tee_out));
        let (job, victim) = (Job::start_as(bed, "job", true), Victim::start(bed, "victim", 8));
        let mut workload = Self { tee, stdin, stdout, sent: String::new(), job, victim };
        workload.assert_runs_on(bed, "node1");
        workload
    }

    fn send(&mut self) {
        let first = self.sent.lines().count();
        let lines: String = (first..first + 100).map(|number| format!("{number}\n")).collect();
        self.stdin.write_all(lines.as_bytes()).unwrap();
        self.sent += &lines;
    }

    fn move_to(&mut self, bed: &Bed, node: &str) {
        println!("moving to {node}");
        self.send();
        for pid in [self.tee.pid(), self.job.pid(), self.victim.pid()] {
            bed.must_move(pid, node);
        }
        self.assert_runs_on(bed, node);
    }

    fn assert_runs_on(&mut self, bed: &Bed, node: &str) {
        eventually("all processes are on the node", || {
            let places = ["tee", "job", "victim"].map(|mark| bed.places(mark)).concat();
            if places == [node; 4] { Ok(()) } else { Err(format!("they are on {places:?} instead of {node}")) }
        });
        self.send();
        eventually("the file has all lines", || {
            let written = fs::read_to_string(bed.file("tee")).unwrap_or_default();
            if written == self.sent { Ok(()) } else { Err(format!("it has {} of {} bytes", written.len(), self.sent.len())) }
        });
        assert_eq!(self.job.settled(bed).as_deref(), Some(node));
        self.victim.assert_right();
    }

    fn finish(mut self, bed: &Bed) {
        drop(self.stdin);
        assert!(bed::status(&mut self.tee).success());
        let mut received = String::new();
        self.stdout.read_to_string(&mut received).unwrap();
        assert_eq!(received, self.sent);
        self.job.finish(bed, End::Asked);
        self.victim.finish(bed);
        bed.assert_nothing_left();
    }
}

#[test]
fn lab_nodes_are_upgraded_one_by_one_while_processes_are_away() {
    // The first node to be upgraded is the home of the processes, or their holder. Without rebuilds they stay in their old shim.
    for (name, [first, second], settings) in
        [("roll-home", [0, 1], &[][..]), ("roll-holder", [1, 0], &[]), ("roll-guests", [0, 1], &[bed::NO_REBUILD])]
    {
        let Some((programs, bed)) = boot(name, 2, settings) else { return };
        let mut workload = Workload::start(&bed);
        workload.move_to(&bed, "node2");
        let (input, mut writer) = std::io::pipe().unwrap();
        let mut opposite = bed.start_on(1, Exec::new(["sh", "-c", "read status; exit $status"]).stdin(input));
        let order = Request::Migrate { pid: opposite.pid(), target: "node1".into() };
        eventually("a process of node2 runs on node1", || match bed.ask(1, &order) {
            Ok(Reply::Moved(_)) => Ok(()),
            other => Err(format!("{other:?}")),
        });
        programs.upgrade(&bed, first);
        workload.assert_runs_on(&bed, "node1");
        await_states(&bed, first, &[0, 1].map(|node| if node == first { "up" } else { "incompatible" }));
        let newer = Victim::start(&bed, "newer", 8);
        bed.must_stay(newer.pid(), "node2", "protocol version");
        programs.upgrade(&bed, second);
        await_states(&bed, 0, &["up", "up"]);
        bed.must_move(newer.pid(), "node2");
        newer.assert_right();
        newer.finish(&bed);
        writeln!(writer, "7").unwrap();
        assert_eq!(bed::status(&mut opposite).code(), Some(7));
        workload.assert_runs_on(&bed, "node1");
        workload.finish(&bed);
    }
}

#[test]
fn lab_a_checkpoint_of_the_release_is_restored_after_an_upgrade() {
    let Some((programs, bed)) = boot("old-saved", 2, &[]) else { return };
    let counts_beyond = |file: &Path, known: usize| {
        eventually("the counter advances", || if lines(file).len() > known { Ok(()) } else { Err(format!("it stays at {known}")) });
    };
    let saved = ["node1", "node2"].map(|node| {
        let (file, dir) = (bed.file(node), bed.file(&format!("saved-on-{node}")));
        let mut job = bed.start(alone(&bed, &file));
        counts_beyond(&file, 0);
        if node != "node1" {
            bed.must_move(job.pid(), node);
        }
        let (status, said) = bed.node(0).output(programs.mosixctl(&["checkpoint", &job.pid().to_string()], &dir)).unwrap();
        assert!(status.success(), "on {node}: {said}");
        bed.signal(job.pid(), "KILL");
        bed::status(&mut job);
        eventually("the counter has exited", || if bed.places("job").is_empty() { Ok(()) } else { Err("it runs".into()) });
        (file, dir)
    });
    programs.upgrade(&bed, 0);
    for (file, dir) in saved {
        let known = lines(&file).len();
        let mut restored = bed.start(programs.mosixctl(&["restore", "--cut-files"], &dir));
        counts_beyond(&file, known);
        fs::write(file.with_extension("stop"), "").unwrap();
        assert_eq!(bed::status(&mut restored).code(), Some(STATUS));
        assert_no_gap("the restored counter", &fs::read_to_string(file).unwrap());
    }
}

#[test]
fn lab_directories_that_the_release_has_taken_are_fetched_after_an_upgrade() {
    let Some((programs, bed)) = boot("old-taken", 2, &[]) else { return };
    let mosixctl = programs.mount_point.join("mosixctl");
    let scenario = Scenario::start(&bed, "old-taken", crate::job_files::SCRIPT, &["across_releases", mosixctl.to_str().unwrap()]);
    scenario.await_file("saved");
    (0..2).for_each(|node| programs.upgrade(&bed, node));
    scenario.create("continue");
    scenario.finish();
}

#[test]
fn lab_a_released_node_is_drained_and_its_job_resumes_after_an_upgrade() {
    let Some((programs, bed)) = boot("old-drain", 2, &[]) else { return };
    let scenario = Scenario::start(&bed, "drain", include_str!("drains.sh"), &["across_releases"]);
    scenario.await_file("saved");
    (0..2).for_each(|node| programs.upgrade(&bed, node));
    scenario.create("continue");
    scenario.finish();
}
