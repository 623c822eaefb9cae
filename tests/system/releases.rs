//! A cluster is upgraded node by node, so the previous release's programs must work with today's.
//!
//! `cargo xtask compat` builds that release, and runs these tests with its directory in `MOSIX_RELEASE_DIR`.

use std::fs;
use std::io::{PipeReader, PipeWriter, Read, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use mosix_lab::{Child, Exec, Folders, find_beside};
use mosix_wire::control::{Reply, Request};
use pvm_bench::cluster::ClusterSpec;
use tempfile::TempDir;

use crate::bed::{self, Bed, eventually};
use crate::causes::{failure, failures_with_lock};
use crate::checkpoints::{alone, lines};
use crate::counter::{STATUS, assert_no_gap};
use crate::job::{End, Job};
use crate::postcopy::{self, Writer};
use crate::scenario::Scenario;
use crate::victim::Victim;
use crate::way_home::Program;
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

    /// Installs today's programs on a running node, and waits until they are in charge.
    fn upgrade(&self, bed: &Bed, node: usize) {
        self.install(node, Current);
        assert_eq!(bed.ask(node, &Request::Renew).unwrap(), Reply::Done);
        self.wait_until_in_charge(bed, node);
    }

    fn wait_until_in_charge(&self, bed: &Bed, node: usize) {
        let inode = |path: PathBuf| fs::metadata(path).map(|file| file.ino()).ok();
        let runs = |pid: i32, program| inode(format!("/proc/{pid}/exe").into()) == inode(self.of(node).join(program));
        eventually("the node runs its installed programs", || {
            if runs(bed.daemon(node), "mosixd") && runs(bed.shim(node), "mosix-shim") { Ok(()) } else { Err("it runs others".into()) }
        });
        bed.wait_for_port(node);
        eventually("the node knows all others", || {
            let nodes = bed.status(node).map_err(|error| error.to_string())?.nodes;
            if nodes.iter().all(|node| ["up", "closed"].contains(&node.state.as_str())) { Ok(()) } else { Err(format!("{nodes:?}")) }
        });
    }

    /// The `mosixctl` of the node that runs this command.
    fn mosixctl(&self, words: &[&str], dir: &Path) -> Exec {
        let program = self.mount_point.join("mosixctl").into_os_string();
        Exec::new([program].into_iter().chain(words.iter().map(Into::into)).chain([dir.into()])).throttled(false)
    }
}

/// Boots one node for each of `versions`; `None` without a release.
fn boot(name: &str, versions: &[Version], folders: Folders) -> Option<(Installations, Bed)> {
    boot_with(name, versions, folders, &[])
}

fn boot_with(name: &str, versions: &[Version], folders: Folders, settings: &[&str]) -> Option<(Installations, Bed)> {
    let Some(release) = std::env::var_os("MOSIX_RELEASE_DIR") else {
        println!("skipped: MOSIX_RELEASE_DIR is not set: run `cargo xtask compat`");
        return None;
    };
    let (lab, lab_dir) = bed::lab_with(name, versions.len(), folders).expect("the check of a release needs a lab");
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let mut programs = Installations { release: release.into(), dir, mount_point: PathBuf::new() };
    for (index, (node, version)) in lab.nodes().iter().zip(versions).enumerate() {
        programs.install(index, *version);
        programs.mount_point = node.install(&programs.of(index), "programs").unwrap();
    }
    let spec = ClusterSpec { balance: false, daemon: Some(programs.mount_point.join("mosixd")), ..ClusterSpec::default() };
    let bed = Bed::boot_in(lab, lab_dir, spec, settings.iter().map(ToString::to_string).collect());
    bed.throttle();
    (0..versions.len()).for_each(|node| programs.wait_until_in_charge(&bed, node));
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

/// To the other version and back, then a hop in each direction between the versions. The processes exit on the other version.
fn move_between(name: &str, home: Version, other: Version, folders: Folders) {
    let Some((_programs, bed)) = boot(name, &[home, other, home], folders) else { return };
    let mut workload = Workload::start(&bed);
    for node in ["node2", "node1", "node2", "node3", "node2"] {
        workload.move_to(&bed, node);
    }
    workload.finish(&bed);
}

#[test]
fn lab_a_released_home_works_with_a_current_holder() {
    move_between("old-home", Released, Current, Folders::Shared);
}

#[test]
fn lab_a_current_home_works_with_a_released_holder() {
    move_between("new-home", Current, Released, Folders::Shared);
}

#[test]
fn lab_a_released_home_serves_files_to_a_current_holder() {
    move_between("old-files", Released, Current, Folders::Own);
}

#[test]
fn lab_a_current_home_serves_files_to_a_released_holder() {
    move_between("new-files", Current, Released, Folders::Own);
}

/// A child with 5 MiB of unread input, which delays a hop in all releases.
const UNREAD: &str = r#"
import termios
pipes, size = [os.pipe() for _ in range(10)], 1 << 19
if os.fork():
    for source, sink in pipes: os.close(source)
    for source, sink in pipes: os.write(sink, bytes(size))
    sys.exit(os.wait()[1])
for source, sink in pipes: os.close(sink)
print(os.getpid()), step("forked")
for source, sink in pipes:
    fcntl.fcntl(source, fcntl.F_SETPIPE_SZ, 2 * size)
    while struct.unpack("i", fcntl.ioctl(source, termios.FIONREAD, bytes(4)))[0] < size: time.sleep(0.01)
step("full")
"#;

#[test]
fn lab_transient_failures_are_recognised_across_versions() {
    for (name, home, other) in [("old-cause", Released, Current), ("new-cause", Current, Released)] {
        let Some((_programs, bed)) = boot(name, &[home, other, home], Folders::Own) else { return };
        // Whether a lock can come home depends on the release.
        let [locked, _] = failures_with_lock(&bed, "file");
        let program = Program::start(&bed, "unread", UNREAD);
        program.reaches("forked");
        let child = program.said().lines().next().unwrap().parse().unwrap();
        bed.must_move(child, "node2");
        fs::write(bed.file("srv/job/forked"), "").unwrap();
        program.reaches("full");
        let failures = [locked, failure(&bed, child, "node3")];
        assert_eq!(failures.each_ref().map(|(_, is_transient)| *is_transient), [false, true], "{failures:?}");
    }
}

#[test]
fn lab_nodes_are_upgraded_one_by_one_while_processes_are_away() {
    let Some((programs, bed)) = boot("rolling", &[Released; 3], Folders::Own) else { return };
    let mut workload = Workload::start(&bed);
    workload.move_to(&bed, "node2");
    programs.upgrade(&bed, 2);
    programs.upgrade(&bed, 0);
    workload.assert_runs_on(&bed, "node2");
    for node in ["node3", "node1", "node2"] {
        workload.move_to(&bed, node);
    }
    // A replaced shim sends its guests home.
    programs.upgrade(&bed, 1);
    workload.assert_runs_on(&bed, "node1");
    workload.move_to(&bed, "node2");
    workload.finish(&bed);
}

#[test]
fn lab_a_checkpoint_of_the_release_is_restored_after_an_upgrade() {
    let Some((programs, bed)) = boot("old-saved", &[Released; 2], Folders::Own) else { return };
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

/// A post-copy needs its source, its destination and the deputy, which an upgrade does not replace.
#[test]
fn lab_a_fast_writer_moves_whichever_party_is_older() {
    let Some((programs, bed)) = boot_with("rel-post", &[Released, Current, Current], Folders::Shared, &postcopy::SLOW_PAGES) else {
        return;
    };
    let program = postcopy::compile(&bed);
    let writer = Writer::start(&bed, &program, "writer");
    writer.run("write");
    let visit = |nodes: [&str; 2]| {
        for node in nodes {
            println!("{}", bed.must_move(writer.pid, node).record.frozen_because);
            writer.run("check");
        }
    };
    visit(["node2", "node3"]);
    visit(["node1", "node2"]);
    programs.upgrade(&bed, 0);
    visit(["node3", "node1"]);
    writer.finish();
    bed.assert_nothing_left();
}

#[test]
fn lab_directories_are_taken_and_fetched_across_versions() {
    let cases = [("old-take", [Released, Current], false), ("new-take", [Current, Released], false), ("old-taken", [Released; 2], true)];
    for (name, versions, upgrades) in cases {
        let Some((programs, bed)) = boot(name, &versions, Folders::Own) else { return };
        let mosixctl = programs.mount_point.join("mosixctl");
        let scenario = Scenario::start(&bed, name, crate::job_files::SCRIPT, &["across_releases", mosixctl.to_str().unwrap()]);
        scenario.await_file("saved");
        if upgrades {
            (0..versions.len()).for_each(|node| programs.upgrade(&bed, node));
        }
        scenario.create("continue");
        scenario.finish();
    }
}

#[test]
fn lab_a_released_node_is_drained_and_its_job_resumes_after_an_upgrade() {
    let Some((programs, bed)) = boot("old-drain", &[Released, Current], Folders::Own) else { return };
    let scenario = Scenario::start(&bed, "drain", include_str!("drains.sh"), &["across_releases"]);
    scenario.await_file("saved");
    programs.upgrade(&bed, 0);
    scenario.create("continue");
    scenario.finish();
}
