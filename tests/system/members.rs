//! Nodes leave and join while others work.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use mosix_lab::{Exec, find_beside};

use crate::bed::{self, Bed, eventually};
use crate::job::{End, Job};
use crate::processes;

/// Runs `mosixctl` on a node; what it says if it succeeds, or else why not.
pub(crate) fn ctl(bed: &Bed, node: usize, arguments: &[&str]) -> Result<String, String> {
    let program = find_beside("mosixctl").unwrap().into_os_string();
    let argv = std::iter::once(program).chain(arguments.iter().map(Into::into));
    let (status, said) = bed.node(node).output(Exec::new(argv).throttled(false)).unwrap();
    if status.success() { Ok(said) } else { Err(said) }
}

/// The cluster folder of a node.
pub(crate) fn folder(bed: &Bed, node: usize) -> PathBuf {
    bed.config(node).unwrap().with_extension("")
}

/// A cluster of three whose authority is moved to `node1`, as for one that was made by `cluster init`.
fn boot(name: &str) -> Option<Bed> {
    boot_with(name, &[])
}

pub(crate) fn boot_with(name: &str, settings: &[&str]) -> Option<Bed> {
    let bed = Bed::boot_with(name, 3, false, settings)?;
    bed.throttle();
    let authority = folder(&bed, 0).with_file_name("authority");
    fs::copy(authority.join("ca.key"), folder(&bed, 0).join("ca.key")).unwrap();
    Some(bed)
}

/// The command with which `node3` joins, once.
fn invitation(bed: &Bed) -> Vec<String> {
    let authority = folder(bed, 0).display().to_string();
    let said = ctl(bed, 0, &["cluster", "token", "--uses", "1", "--dir", &authority]).unwrap();
    let (token, config) = (said.split_whitespace().last().unwrap(), bed.config(2).unwrap().display().to_string());
    ["join", &bed.node(0).ip.to_string(), "--token", token, "--config", &config].map(str::to_owned).into()
}

/// Has `node3` join by a new token.
fn join(bed: &Bed) -> Result<String, String> {
    ctl(bed, 2, &invitation(bed).iter().map(String::as_str).collect::<Vec<_>>())
}

/// Has `node3` leave, and its daemon end.
fn leave(bed: &Bed) {
    let both = [bed.shim(2), bed.daemon(2)];
    ctl(bed, 2, &["leave"]).unwrap();
    both.into_iter().for_each(wait_for_end);
    wait_for_members(bed, 0, &["node1", "node2"]);
}

fn wait_for_members(bed: &Bed, node: usize, wanted: &[&str]) {
    eventually("the node knows the members", || {
        let names: Vec<String> = bed.status(node).unwrap().nodes.into_iter().map(|row| row.name).collect();
        if names == wanted { Ok(()) } else { Err(format!("{names:?}")) }
    });
}

fn wait_for_end(daemon: i32) {
    eventually("the daemon has ended", || match processes::state(daemon) {
        None | Some('Z') => Ok(()),
        state => Err(format!("it is there: {state:?}")),
    });
}

#[test]
fn lab_a_node_leaves_and_no_job_ends() {
    leave_with_jobs("leave", true);
}

#[test]
fn lab_a_node_that_has_left_keeps_the_shim_of_a_guest_at_home() {
    leave_with_jobs("leave-guest", false);
}

fn leave_with_jobs(name: &str, rebuilds: bool) {
    let Some(bed) = boot_with(name, if rebuilds { &[] } else { &[bed::NO_REBUILD] }) else { return };
    let (guest, other) = (Job::start(&bed, "guest"), Job::start(&bed, "other"));
    bed.must_move(guest.pid(), "node3");
    bed.must_move(other.pid(), "node2");
    // One of its own is away.
    let (own, stop) = (bed.common_file("own"), bed.common_file("own.stop"));
    let mut child = bed.start_on(2, bed.script("own", crate::counter::SCRIPT, &[&own]));
    bed.must_move_of(2, child.pid(), "node2");
    let daemon = bed.shim_of(2, child.pid());
    let why = ctl(&bed, 0, &["leave"]).unwrap_err();
    assert!(why.contains("holds the cluster's authority"), "{why}");
    ctl(&bed, 2, &["leave"]).unwrap();
    for node in [0, 1] {
        wait_for_members(&bed, node, &["node1", "node2"]);
    }
    // The guest went home or elsewhere; the process that was away is back.
    assert_ne!(guest.settled(&bed).as_deref(), Some("node3"));
    assert_eq!(other.settled(&bed).as_deref(), Some("node2"));
    if rebuilds {
        wait_for_end(daemon);
    } else {
        assert!(processes::state(daemon).is_some_and(|state| state != 'Z'));
    }
    crate::trees::assert_all_on(&bed, "own", "node3", 1);
    fs::write(&stop, "").unwrap();
    assert_eq!(bed::status(&mut child).code(), Some(crate::counter::STATUS));
    crate::counter::assert_no_gap("own", &fs::read_to_string(&own).unwrap());
    wait_for_end(daemon);
    bed.must_stay(other.pid(), "node3", "no node node3");
    [guest, other].into_iter().for_each(|job| job.finish(&bed, End::Asked));
}

#[test]
fn lab_a_third_node_joins_and_takes_a_process() {
    let Some(mut bed) = boot("join") else { return };
    leave(&bed);
    wait_for_members(&bed, 1, &["node1", "node2"]);
    let job = Job::start(&bed, "job");
    bed.must_move(job.pid(), "node2");

    join(&bed).unwrap();
    // All learn of it at once, and nobody renewed a daemon.
    let daemons = [bed.daemon(0), bed.daemon(1)];
    for node in [0, 1] {
        wait_for_members(&bed, node, &["node1", "node2", "node3"]);
    }
    bed.restart(2);
    bed.must_move(job.pid(), "node3");
    assert_eq!(job.settled(&bed).as_deref(), Some("node3"));
    assert_eq!([bed.daemon(0), bed.daemon(1)], daemons);
    // It is one already.
    let why = join(&bed).unwrap_err();
    assert!(why.contains("runs on this node already"), "{why}");
    job.finish(&bed, End::Asked);
    bed.assert_nothing_left();
}

/// Counts, and from some time on has a child with a lock in a shared directory.
const CLINGS: &str = r#"exec >>"$1"; i=0
while [ ! -e "$1.stop" ]; do
    echo $i; i=$((i+1)); j=0
    while [ $j -lt 200 ]; do j=$((j+1)); done
    if [ -e "$1.cling" ] && [ -z "$!" ]; then
        perl -e 'open LOCK, ">$ARGV[0].lock"; flock LOCK, 2; open MARK, ">$ARGV[0].locked";
            select(undef, undef, undef, 0.05) until -e "$ARGV[0].stop"' "$1" &
    fi
done
exit 7"#;

#[test]
fn lab_a_node_that_leaves_by_force_keeps_who_cannot_come_home() {
    let Some(bed) = boot("force") else { return };
    let file = bed.common_file("own");
    let mut child = bed.start_on(2, bed.script("own", CLINGS, &[&file]));
    bed.must_move_of(2, child.pid(), "node2");
    fs::write(file.with_extension("cling"), "").unwrap();
    bed::eventually("it has its lock", || fs::metadata(file.with_extension("locked")).map_err(|error| error.to_string()));
    let daemon = bed.shim_of(2, child.pid());
    let why = ctl(&bed, 2, &["leave", "--wait", "0"]).unwrap_err();
    assert!(why.contains("still a member") && why.contains("on node2"), "{why}");
    wait_for_members(&bed, 0, &["node1", "node2", "node3"]);
    ctl(&bed, 2, &["leave", "--wait", "0", "--force"]).unwrap();
    for node in [0, 1] {
        wait_for_members(&bed, node, &["node1", "node2"]);
    }
    // The old daemon carries it to its end.
    assert!(bed.places("own").iter().all(|place| place == "node2"), "{:?}", bed.places("own"));
    fs::write(file.with_extension("stop"), "").unwrap();
    assert_eq!(bed::status(&mut child).code(), Some(crate::counter::STATUS));
    crate::counter::assert_no_gap("own", &fs::read_to_string(&file).unwrap());
    wait_for_end(daemon);
}

#[test]
fn lab_a_node_is_taken_out_while_it_has_a_guest() {
    let Some(bed) = boot("remove") else { return };
    let job = Job::start(&bed, "job");
    bed.must_move(job.pid(), "node3");
    let authority = folder(&bed, 0).display().to_string();
    ctl(&bed, 0, &["cluster", "remove", &authority, "node3"]).unwrap();
    for node in [0, 1] {
        wait_for_members(&bed, node, &["node1", "node2"]);
    }
    let other = Job::start(&bed, "other");
    bed.must_stay(other.pid(), "node3", "no node node3");
    bed.must_move(other.pid(), "node2");
    // Who is there is not concerned.
    job.assert_goes_on();
    [job, other].into_iter().for_each(|job| job.finish(&bed, End::Asked));
}

#[test]
fn lab_a_node_that_was_down_learns_who_has_gone() {
    let Some(mut bed) = boot("down") else { return };
    bed.kill_daemon(1);
    bed.kill_daemon(2);
    let authority = folder(&bed, 0).display().to_string();
    ctl(&bed, 0, &["cluster", "remove", &authority, "node3"]).unwrap();
    wait_for_members(&bed, 0, &["node1", "node2"]);
    bed.start_again(1);
    eventually("its daemon is up", || bed.status(1).map_err(|error| error.to_string()));
    wait_for_members(&bed, 1, &["node1", "node2"]);
}

#[test]
fn lab_a_node_that_did_not_hear_of_its_admission_joins_again() {
    let Some(mut bed) = boot("again") else { return };
    leave(&bed);
    // What the first node answers cannot be stored.
    let in_the_way = folder(&bed, 2).join("ca.pem");
    fs::create_dir(&in_the_way).unwrap();
    let why = join(&bed).unwrap_err();
    assert!(why.contains("ca.pem"), "{why}");
    wait_for_members(&bed, 0, &["node1", "node2", "node3"]);
    fs::remove_dir(&in_the_way).unwrap();
    join(&bed).unwrap();
    bed.restart(2);
}

/// Puts the clock of programs that load it two minutes ahead.
const AHEAD: &str = r#"#define _GNU_SOURCE
#include <time.h>
#include <unistd.h>
#include <sys/syscall.h>
int clock_gettime(clockid_t clock, struct timespec *time) {
    int result = syscall(SYS_clock_gettime, clock, time);
    if (clock == CLOCK_REALTIME) time->tv_sec += 120;
    return result;
}"#;

#[test]
fn lab_a_node_with_a_wrong_clock_does_not_join() {
    let (source, library) = (tempfile::Builder::new().suffix(".c").tempfile().unwrap(), tempfile::NamedTempFile::new().unwrap());
    fs::write(source.path(), AHEAD).unwrap();
    let arguments = [source.path().as_os_str(), "-shared".as_ref(), "-fPIC".as_ref(), "-o".as_ref(), library.path().as_os_str()];
    if !Command::new("cc").args(arguments).status().is_ok_and(|status| status.success()) {
        return println!("skipped: no C compiler");
    }
    let Some(bed) = boot("clock") else { return };
    leave(&bed);
    let argv = [vec![find_beside("mosixctl").unwrap().display().to_string()], invitation(&bed)].concat();
    let preloaded = bed.common_file("ahead.so");
    fs::copy(library.path(), &preloaded).unwrap();
    let (status, said) = bed.node(2).output(Exec::new(argv).env("LD_PRELOAD", preloaded).throttled(false)).unwrap();
    assert!(!status.success() && said.contains("clock is 1") && said.contains("s ahead. Synchronise"), "{said}");
    assert!(!folder(&bed, 2).join("members.toml").exists());
    wait_for_members(&bed, 0, &["node1", "node2"]);
}
