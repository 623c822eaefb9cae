//! Processes that are started while their parent is away: at home they are there with the same numbers, and all that is done to them there reaches them.

use std::fs;
use std::io::{BufRead, BufReader, PipeReader, PipeWriter, Write};
use std::path::Path;
use std::time::{Duration, Instant};

use mosix_api::control::{Reply, Request};
use mosix_lab::{Child, Exec};

use crate::bed::{self, Bed, eventually};
use crate::processes;

/// A shell of `node1` that is told what to do line by line, and what it says.
pub(crate) struct Shell {
    pub(crate) child: Child,
    orders: PipeWriter,
    said: BufReader<PipeReader>,
}

impl Shell {
    /// Runs a loop in this shell that runs each line.
    pub(crate) fn start(bed: &Bed, mark: &str, shell: &str) -> Self {
        Self::start_by(bed, mark, &[], shell)
    }

    /// The same, started by a program that runs another one.
    pub(crate) fn start_by(bed: &Bed, mark: &str, starter: &[&str], shell: &str) -> Self {
        let (stdin, orders) = std::io::pipe().unwrap();
        let (said, stdout) = std::io::pipe().unwrap();
        let script = "echo ready; while read line; do eval \"$line\"; done; exit 7";
        // A group of its own, as an interactive shell would give it.
        let argv = starter.iter().copied().chain(["setsid", "--wait", shell, "-c", script]).map(Into::into);
        let child = bed.start(bed.program(mark, argv.collect()).stdin(stdin).stdout(stdout));
        let mut shell = Self { child, orders, said: BufReader::new(said) };
        assert_eq!(shell.hear(), "ready");
        shell
    }

    pub(crate) fn order(&mut self, line: &str) {
        writeln!(self.orders, "{line}").unwrap();
    }

    pub(crate) fn hear(&mut self) -> String {
        let mut line = String::new();
        self.said.read_line(&mut line).unwrap();
        line.trim().to_owned()
    }

    pub(crate) fn ask(&mut self, line: &str) -> String {
        self.order(line);
        self.hear()
    }

    pub(crate) fn ask_number(&mut self, line: &str) -> i32 {
        let said = self.ask(line);
        said.parse().unwrap_or_else(|_| panic!("{line} said {said:?}"))
    }

    /// No more orders; it ends.
    pub(crate) fn finish(mut self) {
        drop(self.orders);
        assert_eq!(bed::status(&mut self.child).code(), Some(7));
    }
}

/// What a command says on `node1`, and whether it succeeded.
pub(crate) fn at_home(bed: &Bed, command: &str) -> (bool, String) {
    let (status, said) = bed.node(0).output(Exec::new(["sh", "-c", command])).unwrap();
    (status.success(), said.trim().to_owned())
}

/// Parent, process group and session at home.
fn family(bed: &Bed, pid: i32) -> [i32; 3] {
    let (found, stat) = at_home(bed, &format!("cat /proc/{pid}/stat"));
    assert!(found, "{pid} is not at home");
    let mut words = stat.rsplit_once(')').unwrap().1.split_ascii_whitespace().skip(1);
    [(); 3].map(|()| words.next().unwrap().parse().unwrap())
}

fn is_at_home(bed: &Bed, pid: i32) -> bool {
    at_home(bed, &format!("kill -0 {pid}")).0
}

fn must_be_gone(bed: &Bed, pid: i32) {
    eventually("it is gone at home", || {
        if Path::new(&format!("/proc/{pid}")).exists() || is_at_home(bed, pid) { Err("no".into()) } else { Ok(()) }
    });
}

/// Numbers of all processes at home.
fn numbers_at_home(bed: &Bed) -> Vec<i32> {
    let (_, names) = at_home(bed, "echo /proc/[0-9]*");
    names.split_ascii_whitespace().filter_map(|name| name.strip_prefix("/proc/")?.parse().ok()).collect()
}

#[test]
fn lab_a_shell_that_has_talked_for_long_names_only_jobs_that_home_knows() {
    /// After a second without new processes the agent no longer reads each output.
    const TALK: Duration = Duration::from_secs(2);
    let Some(bed) = Bed::borrow("talks") else { return };
    let mut shell = Shell::start(&bed, "talks", "sh");
    let root = shell.ask_number("echo $$");
    bed.must_move(root, "node2");
    for round in 0..2 {
        let begin = Instant::now();
        while begin.elapsed() < TALK {
            assert_eq!(shell.ask("echo on"), "on");
        }
        let pid = shell.ask_number("sleep 1000 & echo $!");
        assert!(is_at_home(&bed, pid), "{pid} has been named and is not there, round {round}");
        assert_eq!(shell.ask(&format!("kill {pid}; wait {pid}; echo over")), "over");
    }
    shell.finish();
}

#[test]
fn lab_a_job_started_away_is_at_home_with_its_number() {
    let Some(bed) = Bed::boot("born", 3, false) else { return };
    let mut shell = Shell::start(&bed, "born", "sh");
    let root = shell.ask_number("echo $$");
    bed.must_move(root, "node2");
    let pid = shell.ask_number("sleep 1000 & echo $!");
    // At once: whoever has read the number may use it.
    assert!(is_at_home(&bed, pid), "{pid} has been named and is not there");
    let [parent, group, session] = family(&bed, pid);
    assert_eq!([parent, group, session], [root, root, root]);
    eventually("it has its program's name", || {
        let named = at_home(&bed, &format!("cat /proc/{pid}/comm; tr '\\0' ' ' </proc/{pid}/cmdline")).1;
        if named == "sleep\nsleep 1000" { Ok(()) } else { Err(named) }
    });
    let rows = match bed.ask(0, &Request::Ps { all: false }) {
        Ok(Reply::Ps { processes }) => processes,
        other => panic!("{other:?}"),
    };
    let row = rows.iter().find(|row| row.pid == pid).unwrap_or_else(|| panic!("{pid} is not in {rows:?}"));
    assert_eq!((row.node.as_str(), row.command.as_str()), ("node2", "sleep"));
    // It goes along, on and home; one that is started there, too.
    let mut jobs = vec![pid];
    for target in ["node3", "home", "node2"] {
        bed.must_move(root, target);
        jobs.push(shell.ask_number("sleep 1000 & echo $!"));
        for job in &jobs {
            assert!(is_at_home(&bed, *job), "{job} on {target}");
            assert_eq!(family(&bed, *job), [root, root, root]);
        }
        eventually("all are on one node", || {
            let places = bed.places("born");
            let place = if target == "home" { "node1" } else { target };
            // setsid(1) stays where it is.
            let here = places.iter().filter(|other| *other == place).count();
            if here == jobs.len() + 1 + usize::from(target == "home") { Ok(()) } else { Err(format!("{places:?}")) }
        });
    }
    for (signal, job) in ["TERM", "KILL", "INT", "HUP"].into_iter().zip(&jobs) {
        let number = nix::sys::signal::Signal::iterator().find(|other| other.as_str() == format!("SIG{signal}")).unwrap() as i32;
        // A shell without job control has its background jobs ignore SIGINT.
        let sent = if signal == "INT" { "QUIT TERM" } else { signal };
        sent.split(' ').for_each(|signal| bed.signal(*job, signal));
        let wanted = if signal == "INT" { 143 } else { 128 + number };
        assert_eq!(shell.ask_number(&format!("wait {job}; echo $?")), wanted, "{signal}");
        must_be_gone(&bed, *job);
    }
    shell.finish();
    bed.assert_nothing_left();
}

#[test]
fn lab_groups_and_daemons_started_away_are_such_at_home() {
    if !Path::new("/bin/bash").exists() {
        return println!("skipped: no bash");
    }
    let Some(bed) = Bed::borrow("kin") else { return };
    let mut shell = Shell::start(&bed, "kin", "bash");
    let file = bed.file("daemon");
    let daemon = format!("setsid sh -c 'sleep 1000 & echo $! >{0}.new; mv {0}.new {0}' &", file.display());
    let start_daemon = |shell: &mut Shell| {
        let _ = fs::remove_file(&file);
        let leader = shell.ask_number(&format!("{daemon} echo $!"));
        assert_eq!(shell.ask("wait; echo done"), "done");
        (leader, fs::read_to_string(&file).unwrap().trim().parse::<i32>().unwrap())
    };
    // As it is without a move.
    let (leader, orphan) = start_daemon(&mut shell);
    let [orphans_parent, group, session] = family(&bed, orphan);
    assert_eq!([group, session], [leader, leader]);
    bed.signal(orphan, "TERM");
    let root = shell.ask_number("echo $$");
    bed.must_move(root, "node2");

    let (leader, orphan) = start_daemon(&mut shell);
    // What the shell says comes through home; the file did not, so it may take a moment.
    eventually("the daemon is there", || if is_at_home(&bed, orphan) { Ok(()) } else { Err("not yet".into()) });
    assert_eq!(family(&bed, orphan), [orphans_parent, leader, leader]);
    assert!(!is_at_home(&bed, leader));

    shell.order("set -m");
    let group = shell.ask_number("{ sleep 1000; exit 3; } & echo $!");
    // The shell's child starts the sleep.
    let sleeper = eventually("the sleep is there", || {
        let children = at_home(&bed, &format!("cat /proc/{group}/task/{group}/children")).1;
        children.parse::<i32>().map_err(|_| children)
    });
    eventually("both are in a group of their own", || {
        let families = [family(&bed, group), family(&bed, sleeper)];
        if families == [[root, group, root], [group, group, root]] { Ok(()) } else { Err(format!("{families:?}")) }
    });
    assert!(at_home(&bed, &format!("kill -TERM -{group}")).0);
    assert_eq!(shell.ask_number(&format!("wait {group} 2>/dev/null; echo $?")), 143);
    must_be_gone(&bed, sleeper);

    // A pipeline whose first process, the leader of its group, has ended.
    let last = shell.ask_number("true | sleep 1000 & echo $!");
    let [parent, leader, _] = eventually("it is in its group", || {
        let family = family(&bed, last);
        if family[1] != root { Ok(family) } else { Err(format!("{family:?}")) }
    });
    assert_eq!(parent, root);
    must_be_gone(&bed, leader);
    assert!(at_home(&bed, &format!("kill -TERM -{leader}")).0);
    assert_eq!(shell.ask_number(&format!("wait {last} 2>/dev/null; echo $?")), 143);

    // The shell is killed at home, and what it has left behind lives on, as an orphan.
    let left = shell.ask_number("sleep 1000 & echo $!");
    bed.signal(root, "KILL");
    // setsid(1) says a signal's number.
    assert_eq!(bed::status(&mut shell.child).code(), Some(9));
    eventually("it is an orphan", || match family(&bed, left)[0] {
        parent if parent == orphans_parent => Ok(()),
        other => Err(format!("its parent is {other}")),
    });
    for pid in [left, orphan] {
        assert!(bed.bodies("kin").iter().any(|body| processes::innermost(*body) == Some(pid)), "{pid} lives");
        bed.signal(pid, "TERM");
        must_be_gone(&bed, pid);
    }
    bed.assert_nothing_left();
}

#[test]
fn lab_a_thousand_short_children_leave_nothing_at_home() {
    let Some(bed) = Bed::borrow("short") else { return };
    bed.throttle();
    let before = numbers_at_home(&bed);
    let (mut said, stdout) = std::io::pipe().map(|(reader, writer)| (BufReader::new(reader), writer)).unwrap();
    let script = "i=0; bad=0; while [ $i -lt 1000 ]; do i=$((i+1)); (j=0; while [ $j -lt 300 ]; do j=$((j+1)); done; exit $((i % 100))); s=$?; [ $s -eq $((i % 100)) ] || bad=$((bad+1)); echo $i $s; done; exit $bad";
    let mut child = bed.start(bed.script("short", script, &[]).stdout(stdout));
    bed.must_move(child.pid(), "node2");
    let mut lines = Vec::new();
    let mut targets = ["home", "node3", "home", "node2"].iter().cycle();
    let mut moves = 0;
    std::thread::scope(|scope| {
        let reader = scope.spawn(|| {
            let mut line = String::new();
            while said.read_line(&mut line).unwrap() > 0 {
                lines.push(line.trim().to_owned());
                line.clear();
            }
        });
        while !reader.is_finished() {
            std::thread::sleep(std::time::Duration::from_millis(200));
            match bed.migrate(child.pid(), targets.next().unwrap()) {
                Ok(_) => moves += 1,
                Err(why) => println!("{why}"),
            }
        }
    });
    let wrong: Vec<_> = (1..=1000).map(|i| format!("{i} {}", i % 100)).zip(&lines).filter(|(wanted, line)| wanted != *line).collect();
    assert!(wrong.is_empty() && lines.len() == 1000, "{} lines, wanted and said: {wrong:?}", lines.len());
    assert_eq!(bed::status(&mut child).code(), Some(0), "so many statuses were wrong");
    println!("{moves} moves");
    bed.assert_nothing_left();
    eventually("no stub is left at home", || {
        let left: Vec<i32> = numbers_at_home(&bed).into_iter().filter(|pid| !before.contains(pid)).collect();
        // The shell that looks.
        if left.len() <= 1 { Ok(()) } else { Err(format!("{left:?}")) }
    });
}

#[test]
fn lab_signals_reach_what_was_started_away() {
    if !Path::new("/bin/bash").exists() {
        return println!("skipped: no bash");
    }
    let Some(bed) = Bed::borrow("bornsig") else { return };
    let file = bed.file("noted");
    let mut shell = Shell::start(&bed, "bornsig", "bash");
    let root = shell.ask_number("echo $$");
    bed.must_move(root, "node2");
    let note = format!("(trap 'echo usr1 >>{0}' USR1; echo there >>{0}; while :; do sleep 0.05; done) & echo $!", file.display());
    let pid = shell.ask_number(&note);
    let noted = |wanted: &str| {
        eventually("it is noted", || match fs::read_to_string(&file).unwrap_or_default() {
            text if text == wanted => Ok(()),
            text => Err(format!("{text:?}")),
        });
    };
    noted("there\n");
    bed.signal(pid, "USR1");
    noted("there\nusr1\n");
    // Stopped, it notes nothing.
    bed.signal(pid, "STOP");
    let body = eventually("it has stopped", || {
        let body = bed.bodies("bornsig").into_iter().find(|body| processes::innermost(*body) == Some(pid)).ok_or("no body")?;
        if processes::state(body) == Some('T') { Ok(body) } else { Err("not yet".to_owned()) }
    });
    bed.signal(pid, "USR1");
    assert_eq!(processes::state(body), Some('T'));
    bed.signal(pid, "CONT");
    noted("there\nusr1\nusr1\n");
    bed.signal(pid, "KILL");
    assert_eq!(shell.ask_number(&format!("wait {pid}; echo $?")), 137);
    shell.finish();
    bed.assert_nothing_left();
}
