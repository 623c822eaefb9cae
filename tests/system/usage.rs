//! `top` and `ps` at home show CPU time and memory of a process that is away.

use mosix_api::control::{Reply, Request};
use mosix_lab::Child;

use crate::bed::{Bed, eventually};
use crate::forks::at_home;

/// Holds 64 MiB, and computes.
const HOG: &str = r#"my $memory = "x" x (32 << 20); my $copy = "y$memory"; 1 while 1"#;
const LEAST_KIB: u64 = 64 << 10;

/// A lab whose daemons have BPF; `None` if that is impossible here, which has been said then.
fn boot(name: &str) -> Option<Bed> {
    let bed = Bed::boot(name, 3, false)?;
    bed.throttle();
    match bed.ask(0, &Request::Stats).unwrap() {
        Reply::Stats(stats) if stats.probe.starts_with("bpf") => return Some(bed),
        other => println!("skipped: no BPF: {other:?}"),
    }
    None
}

fn start(bed: &Bed, mark: &str) -> Child {
    bed.start(bed.program(mark, ["perl", "-e", HOG].map(Into::into).into()))
}

fn said(bed: &Bed, command: &str) -> String {
    let (is_done, said) = at_home(bed, command);
    assert!(is_done, "{command}: {said}");
    said
}

fn number(bed: &Bed, command: &str) -> u64 {
    let text = said(bed, command);
    text.parse().unwrap_or_else(|_| panic!("{command}: {text}"))
}

fn ticks(bed: &Bed, pid: i32) -> u64 {
    number(bed, &format!("awk '{{ print $14 + $15 }}' /proc/{pid}/stat"))
}

fn overlays(bed: &Bed) -> u64 {
    number(bed, "awk '$5 ~ /^.proc.[0-9]|overlays/' /proc/self/mountinfo | wc -l")
}

fn wait_for(what: &str, look: impl Fn() -> u64, is_right: impl Fn(u64) -> bool) {
    eventually(what, || Some(look()).filter(|found| !is_right(*found)).map_or(Ok(()), |found| Err(found.to_string())));
}

/// Waits until an ordinary user's tools show it growing, with its memory.
fn assert_shown(bed: &Bed, pid: i32) {
    const USER: &str = "setpriv --reuid 65534 --regid 65534 --clear-groups";
    wait_for("ps shows its memory", || number(bed, &format!("{USER} ps -o rss= -p {pid}")), |kib| kib >= LEAST_KIB);
    assert!(number(bed, &format!("{USER} top -b -n 1 -p {pid} | awk '$1 == {pid} {{ print $6 }}'")) >= LEAST_KIB);
    let before = ticks(bed, pid);
    wait_for("its CPU time grows", || ticks(bed, pid), |now| now >= before + 20);
}

#[test]
fn lab_top_and_ps_show_a_process_that_is_away() {
    let Some(bed) = boot("usage") else { return };
    let mut child = start(&bed, "hog");
    let pid = child.pid();
    bed.must_move(pid, "node2");
    assert_shown(&bed, pid);
    let before = ticks(&bed, pid);
    bed.must_move(pid, "node3");
    assert!(ticks(&bed, pid) >= before);

    // What others change shows at once, even while no daemon runs.
    crate::processes::end(bed.daemon(0));
    let family = |path: &str| said(&bed, &format!("cut -d ' ' -f 1,2,4-8,18,19 /proc/{pid}/{path}"));
    assert_eq!(said(&bed, &format!("renice -n 7 -p {pid} >/dev/null; ps -o ni= -p {pid}")), "7");
    assert_eq!(family("stat"), family(&format!("task/{pid}/stat")));
    bed.signal(pid, "STOP");
    let state = || said(&bed, &format!("grep State /proc/{pid}/status"));
    eventually("it is stopped", || Some(state()).filter(|shown| !shown.ends_with("T (stopped)")).map_or(Ok(()), Err));
    bed.signal(pid, "CONT");
    bed.start_daemon(0);
    assert_shown(&bed, pid);
    assert_eq!(overlays(&bed), 5, "three files, and the two file systems behind them");

    let (has_namespaces, why) = at_home(&bed, "unshare --user --map-root-user --pid --fork --mount-proc true");
    assert!(has_namespaces || !at_home(&bed, "unshare --user true").0, "a rootless container gets no /proc: {why}");
    bed.signal(pid, "KILL");
    assert!(!crate::bed::status(&mut child).success());
    wait_for("all mounts are gone", || overlays(&bed), |count| count == 0);
    bed.assert_nothing_left();
}

#[test]
fn lab_a_parent_moves_above_a_stub_with_overlays() {
    let Some(bed) = boot("usage-parent") else { return };
    let argv = ["sh", "-c", r#"perl -e "$0"; exit $(($? - 100))"#, HOG];
    let mut shell = bed.start(bed.program("family", argv.map(Into::into).into()));
    let hog: i32 =
        eventually("the child runs", || at_home(&bed, &format!("pgrep -x -P {} perl", shell.pid())).1.parse().map_err(|_| "no".into()));
    bed.must_move(hog, "node2");
    assert_shown(&bed, hog);
    bed.must_move(shell.pid(), "node3");
    assert_shown(&bed, hog);
    bed.signal(hog, "TERM");
    assert_eq!(crate::bed::status(&mut shell).code(), Some(128 + 15 - 100));
    bed.assert_nothing_left();
}
