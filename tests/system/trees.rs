//! Whole trees: a process that moves with all that descend from it, and what they share goes along.

use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;

use mosix_api::control::{Reply, Request};
use mosix_lab::Exec;

use crate::bed::{self, Bed, eventually};
use crate::leaves::c_project;
use crate::processes;

/// All processes with the mark are on this node, and there are so many. What was left behind frozen is gone some milliseconds after a move.
pub(crate) fn assert_all_on(bed: &Bed, mark: &str, node: &str, count: usize) {
    eventually("the whole tree is on one node", || {
        let places = bed.places(mark);
        if places.len() == count && places.iter().all(|place| place == node) {
            Ok(())
        } else {
            Err(format!("not {count} on {node}: {places:?}"))
        }
    });
}

/// Waits until so many processes with the mark are there.
pub(crate) fn wait_for(bed: &Bed, mark: &str, count: usize) {
    eventually("the tree has grown", || match bed.bodies(mark).len() {
        there if there == count => Ok(()),
        there => Err(format!("{there} of {count} processes")),
    });
}

#[test]
fn lab_a_pipeline_moves_as_one() {
    let Some(bed) = Bed::borrow("pipeline") else { return };
    bed.throttle();
    const LAST: usize = 400;
    let file = bed.file("out");
    // Three shells: the root waits for both ends of a pipe, one of which is slow.
    let script = "(i=0; while [ $i -lt 400 ]; do i=$((i+1)); j=0; while [ $j -lt 900 ]; do j=$((j+1)); done; echo $i; done; exit 2) |
        (while read n; do j=0; while [ $j -lt 1000 ]; do j=$((j+1)); done; echo got $n; done; exit 3)
        echo status $?; exit 4";
    let mut child = bed.start(bed.script("pipeline", &format!("{{ {script}; }} >\"$1\""), &[&file]));
    eventually("it works", || if fs::read_to_string(&file).unwrap_or_default().len() > 20 { Ok(()) } else { Err("not yet".into()) });
    let mut moves = 0;
    for target in ["node2", "node3", "home", "node2", "home"].iter().cycle() {
        if child.try_wait().unwrap().is_some() {
            break;
        }
        match bed.migrate(child.pid(), target) {
            Ok(moved) => {
                moves += 1;
                let place = if *target == "home" { "node1" } else { target };
                let count = eventually("the tree is on one node", || match bed.places("pipeline") {
                    places if places.iter().all(|there| there == place) => Ok(places.len()),
                    places => Err(format!("after a move to {target} they are on {places:?}")),
                });
                println!("{count} processes to {target}: {:.0} ms frozen", moved.freeze_ms);
            }
            // It ends sooner or later.
            Err(why) => println!("{why}"),
        }
    }
    assert!(moves >= 3, "only {moves} moves");
    assert_eq!(bed::status(&mut child).code(), Some(4));
    let wanted: String = (1..=LAST).map(|n| format!("got {n}\n")).chain(["status 3\n".into()]).collect();
    assert_eq!(fs::read_to_string(&file).unwrap(), wanted);
    bed.assert_nothing_left();
}

/// Each notes the signals that it gets; the root waits for its children and notes how they end.
const NOTING: &str = r#"note() { echo "$1 $2" >>"$OUT"; }
member() { trap "note $1 usr1" USR1; note $1 there; while :; do sleep 0.05; done; }
root() { (member "$1") & a=$!; (member "$2") & b=$!
  echo $$ >"$OUT.pid"; trap 'note root usr1' USR1; note root there
  while :; do wait $a; s=$?; kill -0 $a 2>/dev/null || break; done; note a $s
  while :; do wait $b; s=$?; kill -0 $b 2>/dev/null || break; done; note b $s
  exit 9; }
root a b"#;

#[test]
fn lab_each_member_of_a_tree_gets_its_own_signals() {
    let shell = Path::new("/bin/bash");
    if !shell.exists() {
        return println!("skipped: no bash");
    }
    let Some(bed) = Bed::boot("signals", 3, false) else { return };
    let file = bed.file("out");
    let argv: [std::ffi::OsString; 5] = ["setsid".into(), "--wait".into(), "bash".into(), "-c".into(), NOTING.into()];
    let mut child = bed.start(bed.program("signals", argv.into()).env("OUT", file.display().to_string()));
    let noted = |line: &str| fs::read_to_string(&file).unwrap_or_default().lines().filter(|have| *have == line).count();
    let wait_for_note = |line: &str, count: usize| {
        eventually(line, || {
            if noted(line) == count { Ok(()) } else { Err(format!("noted {} times: {:?}", noted(line), fs::read_to_string(&file))) }
        })
    };
    ["root there", "a there", "b there"].iter().for_each(|line| wait_for_note(line, 1));
    // Not the child's number: setsid(1) forks.
    let root: i32 = fs::read_to_string(file.with_extension("pid")).unwrap().trim().parse().unwrap();
    let children = bed.node(0).output(Exec::new(["sh", "-c", &format!("cat /proc/{root}/task/{root}/children")])).unwrap().1;
    let children: Vec<i32> = children.split_whitespace().map(|pid| pid.parse().unwrap()).collect();
    let [a, b] = children.as_slice() else { panic!("children {children:?}") };
    for target in ["node2", "node3"] {
        // Their sleeps come and go.
        bed.must_move(root, target);
    }
    let rows = match bed.ask(0, &Request::Ps { all: false }) {
        Ok(Reply::Ps { processes }) => processes,
        other => panic!("{other:?}"),
    };
    for pid in [root, *a, *b] {
        let row = rows.iter().find(|row| row.pid == pid).unwrap_or_else(|| panic!("{pid} is not in {rows:?}"));
        assert_eq!((row.node.as_str(), row.command.as_str()), ("node3", "bash"));
    }
    bed.signal(*b, "USR1");
    wait_for_note("b usr1", 1);
    // To all three, once each.
    let group = bed.node(0).output(Exec::new(["bash", "-c", &format!("kill -USR1 -- -{root}")])).unwrap();
    assert!(group.0.success(), "{group:?}");
    for (line, count) in [("root usr1", 1), ("a usr1", 1), ("b usr1", 2)] {
        wait_for_note(line, count);
    }
    // One is killed by a signal that stubs see, the other by one that nobody sees; their parent learns both.
    bed.signal(*a, "TERM");
    wait_for_note("a 143", 1);
    bed.signal(*b, "KILL");
    wait_for_note("b 137", 1);
    assert_eq!(bed::status(&mut child).code(), Some(9));
    bed.assert_nothing_left();
}

#[test]
fn lab_children_outlive_the_root_of_their_tree() {
    let Some(bed) = Bed::borrow("outlive") else { return };
    bed.throttle();
    let (go, file) = (bed.file("go"), bed.file("out"));
    let script = r#"(until [ -e "$1.late" ]; do :; done; echo late) & until [ -e "$1" ]; do :; done; (sleep 0.3; echo born away) & echo root; exit 5"#;
    let mut child = bed.start(bed.script("outlive", &format!("{{ {script}; }} >\"$2\""), &[&go, &file]));
    wait_for(&bed, "outlive", 2);
    bed.must_move(child.pid(), "node2");
    assert_all_on(&bed, "outlive", "node2", 2);
    fs::write(&go, "").unwrap();
    assert_eq!(bed::status(&mut child).code(), Some(5));
    eventually("the one that was started away goes on", || {
        if fs::read_to_string(&file).unwrap().contains("born away") { Ok(()) } else { Err("it wrote nothing".into()) }
    });
    eventually("only the busy child is left there", || match bed.places("outlive").iter().filter(|place| *place == "node2").count() {
        1 => Ok(()),
        count => Err(format!("there are {count}")),
    });
    fs::write(go.with_extension("late"), "").unwrap();
    eventually("the last one ends", || match fs::read_to_string(&file).unwrap() {
        text if text == "root\nborn away\nlate\n" => Ok(()),
        text => Err(format!("{text:?}")),
    });
    bed.assert_nothing_left();
}

/// A Python, if there is one that is no shim of a user's environment.
pub(crate) fn python() -> Option<PathBuf> {
    let found = Command::new("python3").args(["-c", "import sys; print(sys.executable)"]).output().ok()?;
    Some(String::from_utf8(found.stdout).ok()?.trim().into()).filter(|path: &PathBuf| path.exists())
}

const SHARED: &str = "
import mmap, os, struct, sys, time
PAGES = 4096
mem = mmap.mmap(-1, PAGES * 4096)     # shared with the children, nameless
get = lambda at: struct.unpack_from('q', mem, at)[0]
put = lambda at, n: struct.pack_into('q', mem, at, n)
for page in range(201, PAGES): put(4096 * page, page * 13)
pids = []
for who in (0, 1):
    pid = os.fork()
    if pid == 0:
        # They take turns, each waits for the other's number, until there is a file.
        while not get(8):
            n = get(0)
            if n % 2 != who: time.sleep(0.001)
            elif n >= 600 and os.path.exists(sys.argv[2]): put(8, 1)
            else:
                put(4096 * (n % 200 + 1), n * 7)
                put(0, n + 1)
        os._exit(who + 1)
    pids.append(pid)
ends = [os.waitpid(pid, 0)[1] >> 8 for pid in pids]
last = get(0)
bad = [n for n in range(last - 200, last) if get(4096 * (n % 200 + 1)) != n * 7]
bad += [page for page in range(201, PAGES) if get(4096 * page) != page * 13]
open(sys.argv[1], 'w').write(f'{ends} {bad}')
";

#[test]
fn lab_shared_memory_moves_with_its_tree() {
    let Some(python) = python() else { return println!("skipped: no python3") };
    let Some(bed) = Bed::borrow("shared") else { return };
    let (file, stop) = (bed.file("out"), bed.file("stop"));
    let argv = vec![python.into(), "-c".into(), SHARED.into(), file.clone().into(), stop.clone().into()];
    let mut child = bed.start(bed.program("shared", argv));
    wait_for(&bed, "shared", 3);
    // A child alone would see only its own changes.
    let alone = find_child(&bed, child.pid());
    bed.must_stay(alone, "node2", "such memory cannot span nodes");
    for target in ["node2", "node3", "home", "node2"] {
        let moved = bed.migrate(child.pid(), target).unwrap();
        assert!(!moved.record.rounds.is_empty(), "its memory was copied beforehand: {moved:?}");
        assert_all_on(&bed, "shared", if target == "home" { "node1" } else { target }, 3);
    }
    fs::write(stop, "").unwrap();
    assert!(bed::status(&mut child).success());
    assert_eq!(fs::read_to_string(&file).unwrap(), "[1, 2] []");
    bed.assert_nothing_left();
}

fn find_child(bed: &Bed, pid: i32) -> i32 {
    let children = bed.node(0).output(Exec::new(["sh", "-c", &format!("cat /proc/{pid}/task/{pid}/children")])).unwrap().1;
    children.split_whitespace().next().unwrap().parse().unwrap()
}

pub(crate) const POOL: &str = "
import multiprocessing, os, sys
def work(n):
    s = 0
    for i in range(20000): s += i * n % 7
    return s
if __name__ == '__main__':
    multiprocessing.set_start_method('fork')
    with multiprocessing.Pool(3) as pool:
        got = []
        while not got or not os.path.exists(sys.argv[1] + '.stop'):
            got.append(pool.map(work, range(200), chunksize=2))
    open(sys.argv[1], 'w').write(str(got == [[work(n) for n in range(200)]] * len(got)))
";

#[test]
fn lab_a_pool_of_workers_moves_with_its_semaphores() {
    let Some(python) = python() else { return println!("skipped: no python3") };
    let Some(bed) = Bed::borrow("pool") else { return };
    let (program, file) = (bed.file("pool.py"), bed.file("out"));
    fs::write(&program, POOL).unwrap();
    let mut child = bed.start(bed.program("pool", vec![python.into(), program.into(), file.clone().into()]));
    wait_for(&bed, "pool", 4);
    for target in ["node2", "node3", "home"] {
        bed.must_move(child.pid(), target);
        assert_all_on(&bed, "pool", if target == "home" { "node1" } else { target }, 4);
    }
    fs::write(file.with_extension("stop"), "").unwrap();
    assert!(child.wait_for(Some(std::time::Duration::from_secs(120))).unwrap().expect("the pool did not end").success());
    assert_eq!(fs::read_to_string(&file).unwrap(), "True");
    bed.assert_nothing_left();
}

#[test]
fn lab_a_tree_whose_move_fails_runs_on_whole() {
    let Some(mut bed) = Bed::boot("treefail", 3, false) else { return };
    bed.throttle();
    let file = bed.file("out");
    let write = |word: &str| format!("while :; do j=0; while [ $j -lt 300 ]; do j=$((j+1)); done; echo {word}; done");
    let script = format!("({}) & ({}) & {}", write("a"), write("b"), write("r"));
    let child = bed.start(bed.script("treefail", &format!("{{ {script}; }} >\"$1\""), &[&file]));
    eventually("all write", || if fs::read_to_string(&file).unwrap_or_default().len() > 30 { Ok(()) } else { Err("not yet".into()) });
    bed.kill_daemon(1);
    bed.must_stay(child.pid(), "node2", "runs on");
    bed.restart(1);
    // Killed when it has the copy, or has just not.
    for round in 0..6 {
        let moved = std::thread::scope(|scope| {
            let moving = scope.spawn(|| bed.migrate(child.pid(), "node2"));
            std::thread::sleep(std::time::Duration::from_millis(20 + 25 * round));
            bed.kill_daemon(1);
            moving.join().unwrap()
        });
        println!("after {} ms: {moved:?}", 20 + 25 * round);
        match moved {
            // It was complete, and went down with its node's daemon.
            Ok(_) => {
                eventually("all of it has ended", || if bed.bodies("treefail").is_empty() { Ok(()) } else { Err("not yet".into()) });
                bed.restart(1);
                return bed.assert_nothing_left();
            }
            Err(why) if !why.contains("runs on") => {
                eventually("all of it has ended", || if bed.bodies("treefail").is_empty() { Ok(()) } else { Err("not yet".into()) });
                bed.restart(1);
                return bed.assert_nothing_left();
            }
            Err(_) => {
                for word in ["a\n", "b\n", "r\n"] {
                    let count = || fs::read_to_string(&file).unwrap().matches(word).count();
                    let before = count();
                    eventually("each member goes on", || if count() > before { Ok(()) } else { Err(format!("{word:?} is not written")) });
                }
                assert!(bed.places("treefail").iter().all(|place| place == "node1"));
                bed.restart(1);
            }
        }
    }
    bed.signal(child.pid(), "KILL");
    for pid in bed.bodies("treefail") {
        processes::kill(pid, nix::sys::signal::Signal::SIGKILL);
    }
    bed.assert_nothing_left();
}

/// Moves the tree of `pid` from node to node until `child` has ended. What happens to be going on may forbid a move (a program is being started, or
/// something was opened meanwhile): then it is tried again.
fn hop_until_it_ends(bed: &Bed, child: &mut mosix_lab::Child, pid: i32) -> (std::process::ExitStatus, usize) {
    let mut moves = 0;
    let mut reasons = std::collections::BTreeMap::<String, usize>::new();
    for target in ["node2", "node3", "home"].iter().cycle() {
        loop {
            if let Some(status) = child.try_wait().unwrap() {
                println!("{moves} moves; {reasons:#?}");
                return (status, moves);
            }
            match bed.migrate(pid, target) {
                Ok(_) => {
                    moves += 1;
                    break;
                }
                Err(why) if why.contains("runs on ") && why.contains("already") => break,
                Err(why) => {
                    let short: String = why.chars().filter(|c| !c.is_ascii_digit()).collect();
                    *reasons.entry(short).or_default() += 1;
                    std::thread::sleep(std::time::Duration::from_millis(5));
                }
            }
        }
        std::thread::sleep(std::time::Duration::from_millis(150));
    }
    unreachable!("the targets go round and round")
}

#[test]
fn lab_a_script_with_a_thousand_forks_moves_again_and_again() {
    let Some(bed) = Bed::borrow("forks") else { return };
    bed.throttle();
    let file = bed.file("out");
    // 200 children at once in groups of 20 with an output that they share, and 800 that come and go.
    let script = r#"i=0; bad=0; while [ $i -lt 200 ]; do
          (j=0; while [ $j -lt 4 ]; do j=$((j+1)); k=0; while [ $k -lt 1000 ]; do k=$((k+1)); done; (exit $j); [ $? -eq $j ] || exit 99; done; echo end $i; exit $((i % 100))) & pids="$pids $!:$((i % 100))"
          i=$((i+1))
          if [ $((i % 20)) -eq 0 ]; then for p in $pids; do wait ${p%:*}; [ $? -eq ${p#*:} ] || bad=$((bad+1)); done; pids=; fi
        done >"$1"; exit $bad"#;
    let mut child = bed.start(bed.script("forks", script, &[&file]));
    let pid = child.pid();
    let (status, moves) = hop_until_it_ends(&bed, &mut child, pid);
    assert_eq!(status.code(), Some(0), "so many of the children ended in another way");
    assert!(moves > 1, "it never went from node to node");
    let mut lines: Vec<String> = fs::read_to_string(&file).unwrap().lines().map(str::to_owned).collect();
    lines.sort();
    let mut wanted: Vec<String> = (0..200).map(|i| format!("end {i}")).collect();
    wanted.sort();
    assert_eq!(lines, wanted);
    bed.assert_nothing_left();
}

#[test]
fn lab_make_with_all_its_compilers_moves_again_and_again() {
    if !Path::new("/usr/bin/make").exists() || !Path::new("/usr/bin/gcc").exists() {
        return println!("skipped: no make or no gcc");
    }
    const MODULES: usize = 8;
    let Some(bed) = Bed::borrow("maketree") else { return };
    bed.throttle();
    let (moved, local) = (bed.file("moved"), bed.file("local"));
    [&moved, &local].iter().for_each(|dir| c_project(dir, MODULES));
    assert!(Command::new("make").args(["-j2", "-s"]).current_dir(&local).status().unwrap().success());
    let mut child = bed.start(bed.script("maketree", "cd \"$1\" && exec make -j4 >log 2>&1", &[&moved]));
    let pid = child.pid();
    let (status, moves) = hop_until_it_ends(&bed, &mut child, pid);
    assert!(status.success(), "{}", fs::read_to_string(moved.join("log")).unwrap());
    assert!(moves > 1, "it never went from node to node");
    for module in 0..MODULES {
        let object = format!("m{module}.o");
        assert!(fs::read(moved.join(&object)).unwrap() == fs::read(local.join(&object)).unwrap(), "{object} differs");
    }
    bed.assert_nothing_left();
}

#[test]
fn lab_keys_reach_what_was_started_away() {
    keys_reach("keys", false);
}

#[test]
fn lab_keys_reach_what_has_gone_on_by_itself() {
    keys_reach("partkeys", true);
}

fn keys_reach(name: &str, parts: bool) {
    if Command::new("script").arg("--version").output().is_err() {
        return println!("skipped: no script(1), which makes the terminal");
    }
    let Some(bed) = Bed::borrow(name) else { return };
    bed.throttle();
    let (file, go) = (bed.file("out"), bed.file("go"));
    let (inner, outer) = (bed.file("inner"), bed.file("outer"));
    // Without its child, which is started away, the inner shell would wait for 1000 s.
    let (out, go_path) = (file.display(), go.display());
    fs::write(&inner, format!("trap 'echo int >>{out}' INT\necho $$ >{out}.pid\nuntil [ -e {go_path} ]; do :; done\nsleep 1000\necho after $? >>{out}\nexit 6\n")).unwrap();
    fs::write(&outer, format!("trap : INT\nenv '{}' sh {}\necho status $? >>{out}\n", bed.mark_variable("keys"), inner.display())).unwrap();
    let (stdin, mut keys) = std::io::pipe().unwrap();
    // script(1) runs it by $SHELL. One that stays as its parent (dash) would get the key, too, and die by it.
    let argv = ["script".into(), "-qfec".into(), format!("exec sh {}", outer.display()).into(), "/dev/null".into()];
    let mut terminal = bed.start(bed.program("terminal", argv.into()).stdin(stdin));
    let pid = eventually("the inner shell tells its pid", || {
        let text = fs::read_to_string(format!("{out}.pid")).map_err(|error| error.to_string())?;
        text.trim().parse().map_err(|_| text)
    });
    bed.must_move(pid, "node2");
    bed.must_move(pid, "node3");
    fs::write(&go, "").unwrap();
    assert_all_on(&bed, "keys", "node3", 2);
    // A shell's child that has not run its program yet has its parent's trap: it would take the key for nothing, at home too.
    let child = eventually("the child runs its program", || {
        let names: Vec<_> = bed.bodies("keys").iter().map(|pid| (*pid, processes::name(*pid))).collect();
        let child = names.iter().find(|(_, name)| name.as_deref() == Some("sleep"));
        child.and_then(|(pid, _)| processes::innermost(*pid)).ok_or_else(|| format!("{names:?}"))
    });
    if parts {
        eventually("the child has a stub", || {
            crate::forks::at_home(&bed, &format!("kill -0 {child}")).0.then_some(()).ok_or(String::new())
        });
        bed.must_move(child, "node2");
    }
    keys.write_all(b"\x03").unwrap();
    let status = bed::status(&mut terminal);
    let told = fs::read_to_string(&file).unwrap_or_default();
    assert!(status.success() && told == "int\nafter 130\nstatus 6\n", "{status}: {told}");
    bed.assert_nothing_left();
}

#[test]
fn lab_a_tree_survives_its_home_or_ends_with_it_whole() {
    let Some(mut bed) = Bed::boot("treehome", 2, false) else { return };
    bed.throttle();
    let write = |word: &str| format!("while :; do j=0; while [ $j -lt 300 ]; do j=$((j+1)); done; echo {word}; done");
    let script = format!("{{ ({}) & ({}) & {}; }} >\"$1\"", write("a"), write("b"), write("r"));
    let (mut survived, mut ended) = (0, 0);
    for round in 0..8 {
        let file = bed.file(&format!("out{round}"));
        let mark = format!("treehome{round}");
        let child = bed.start(bed.script(&mark, &script, &[&file]));
        wait_for(&bed, &mark, 3);
        std::thread::scope(|scope| {
            let moving = scope.spawn(|| bed.migrate(child.pid(), "node2"));
            std::thread::sleep(std::time::Duration::from_millis(30 + 15 * round));
            bed.kill_daemon(0);
            let _ = moving.join().unwrap();
        });
        bed.restart(0);
        // What was committed ends with its home; what was not runs on here. Never a part of it.
        let left = eventually("all of it is there, or nothing", || match bed.places(&mark) {
            places if places.is_empty() || (places.len() == 3 && places.iter().all(|place| place == "node1")) => Ok(places.len()),
            places => Err(format!("{places:?}")),
        });
        if left == 0 {
            ended += 1;
            continue;
        }
        survived += 1;
        for word in ["a\n", "b\n", "r\n"] {
            let count = || fs::read_to_string(&file).unwrap().matches(word).count();
            let before = count();
            eventually("each member goes on", || if count() > before { Ok(()) } else { Err(format!("{word:?} is not written")) });
        }
        bed.bodies(&mark).into_iter().for_each(|pid| processes::kill(pid, nix::sys::signal::Signal::SIGKILL));
    }
    println!("{survived} survived, {ended} ended with their home");
    bed.assert_nothing_left();
}
