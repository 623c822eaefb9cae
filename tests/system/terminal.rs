//! Job control from an unmodified interactive shell whose job is on another node: the transcript must be that of an unmoved job.
//!
//! `script` makes the terminal, on the node itself. Everything typed goes through its standard input, everything seen comes out of its standard output.

use std::io::{PipeReader, PipeWriter, Read, Write};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use mosix_api::control::{Reply, Request};
use mosix_lab::{Child, Exec, Lab, find_beside};

use crate::bed::Bed;

/// The shell's prompt.
const PROMPT: &str = "READY> ";
const PATIENCE: Duration = Duration::from_secs(30);

/// An interactive shell, without anybody's settings.
struct Shell {
    command: &'static str,
    /// Leaves out of the transcript what depends on time or width.
    setup: &'static str,
    /// What it calls a job that was stopped by a key, and one that a signal ended.
    stopped: &'static str,
    ended: &'static str,
}

const BASH: Shell = Shell {
    command: "bash --norc --noprofile -i",
    setup: "bind 'set enable-bracketed-paste off'",
    stopped: "Stopped",
    ended: "User defined signal 1",
};
const DASH: Shell = Shell { command: "dash -i", setup: ":", stopped: "Stopped", ended: "User defined signal 1" };
const ZSH: Shell = Shell {
    command: "zsh -f -i",
    setup: "unset zle_bracketed_paste; unsetopt notify prompt_sp",
    stopped: "suspended",
    ended: "user-defined signal 1",
};

/// What the terminal shows, collected by a thread.
#[derive(Clone, Default)]
struct Screen(Arc<Mutex<String>>);

struct Terminal {
    keys: PipeWriter,
    screen: Screen,
    /// Where the next expectation starts.
    seen: usize,
    _script: Child,
}

impl Terminal {
    fn start(lab: &Lab, shell: &Shell) -> Self {
        let (stdin, keys) = std::io::pipe().unwrap();
        let (output, stdout) = std::io::pipe().unwrap();
        // Else the shell that `script` starts for this may stay as its parent.
        let command = format!("exec {}", shell.command);
        let argv = ["script", "-qfec", &command, "/dev/null"];
        let exec = Exec::new(argv).env("TERM", "dumb").env("HISTFILE", "").throttled(false).stdin(stdin).stdout(stdout);
        let script = lab.nodes()[0].spawn(exec.signal_on_disconnect(nix::sys::signal::Signal::SIGKILL)).unwrap();
        let screen = Screen::default();
        collect(output, screen.clone());
        let mut terminal = Self { keys, screen, seen: 0, _script: script };
        terminal.expect("# ");
        // Typed in two parts, so that the echo of this line is no prompt.
        terminal.line(&format!("{}; PS1='READY''> '", shell.setup));
        terminal
    }

    fn press(&mut self, keys: &str) {
        self.keys.write_all(keys.as_bytes()).unwrap();
    }

    /// Types a command and waits for its echo and the next prompt.
    fn line(&mut self, command: &str) -> String {
        self.press(&format!("{command}\n"));
        self.expect("\n");
        self.expect(PROMPT)
    }

    /// Starts a job in the background; its pid.
    fn background(&mut self, command: &str) -> i32 {
        self.line(&format!("{command} &"));
        let answer = self.line("echo job $!");
        answer.split_whitespace().find_map(|word| word.parse().ok()).unwrap_or_else(|| panic!("no pid in {answer:?}"))
    }

    /// Types a command that keeps the terminal.
    fn foreground(&mut self, command: &str) {
        self.press(&format!("{command}\n"));
        self.expect("\n");
    }

    /// Waits until the text appears; returns what came before it, and it.
    fn expect(&mut self, text: &str) -> String {
        let deadline = Instant::now() + PATIENCE;
        loop {
            {
                let screen = self.screen.0.lock().unwrap();
                if let Some(at) = screen[self.seen..].find(text) {
                    let end = self.seen + at + text.len();
                    let part = screen[self.seen..end].to_owned();
                    self.seen = end;
                    return part;
                }
            }
            assert!(Instant::now() < deadline, "no {text:?} after {:?}; all:\n{}", &self.whole()[self.seen..], self.whole());
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    fn whole(&self) -> String {
        self.screen.0.lock().unwrap().clone()
    }
}

fn collect(mut output: PipeReader, screen: Screen) {
    std::thread::spawn(move || {
        let mut buffer = [0; 4096];
        while let Ok(count @ 1..) = output.read(&mut buffer) {
            screen.0.lock().unwrap().push_str(&String::from_utf8_lossy(&buffer[..count]));
        }
    });
}

struct World {
    bed: Bed,
    burn: PathBuf,
}

impl World {
    fn boot(id: &str) -> Option<Self> {
        if std::process::Command::new("script").arg("--version").output().is_err() {
            println!("skipped: no script(1)");
            return None;
        }
        let bed = Bed::boot(id, 3, false)?;
        bed.throttle();
        Some(Self { bed, burn: find_beside("burn").unwrap() })
    }

    /// Pid on node 1 of the newest process with this name.
    fn pid_of(&self, command: &str) -> i32 {
        let deadline = Instant::now() + PATIENCE;
        loop {
            // The daemon's list is a period old.
            std::thread::sleep(Duration::from_millis(300));
            let Reply::Ps { processes } = self.bed.ask(0, &Request::Ps { all: true }).unwrap() else { panic!("not a list") };
            if let Some(row) = processes.iter().rfind(|row| row.command == command) {
                return row.pid;
            }
            assert!(Instant::now() < deadline, "no {command} among {processes:?}");
        }
    }
}

/// Plays the same scene with or without moves; returns what was on the screen, with the jobs' pids blotted out.
fn job_control(world: &World, shell: &Shell, moved: bool) -> String {
    let mut terminal = Terminal::start(&world.bed.lab, shell);
    let start = terminal.seen;
    let burn = format!("{} --cpu-s 1000 --no-barrier", world.burn.display());
    let migrate = |pid, target| {
        if moved {
            world.bed.must_move(pid, target);
        }
    };
    // By somebody else: what a shell says of a job that it kills itself depends on which of the two is faster.
    let killed_while_waited_for = |terminal: &mut Terminal, pid: i32, signal: &str| {
        terminal.foreground("wait %1; echo status $?");
        std::thread::sleep(Duration::from_millis(300));
        let kill = Exec::new(["kill".to_owned(), format!("-{signal}"), pid.to_string()]);
        assert!(world.bed.lab.nodes()[0].output(kill).unwrap().0.success());
        terminal.expect(PROMPT);
    };
    let first = terminal.background(&burn);
    // A key that is pressed before the shell has given the terminal away is the shell's.
    let bring_to_front = |terminal: &mut Terminal| {
        terminal.foreground("fg");
        let deadline = Instant::now() + PATIENCE;
        let foreground = || world.bed.lab.nodes()[0].output(Exec::new(["ps", "-o", "tpgid=", "-p", &first.to_string()])).unwrap().1;
        while foreground().trim() != first.to_string() {
            assert!(Instant::now() < deadline, "{first} is not in the foreground: {}", terminal.whole());
            std::thread::sleep(Duration::from_millis(5));
        }
    };
    migrate(first, "node2");
    terminal.line("jobs");
    bring_to_front(&mut terminal);
    terminal.press("\u{1a}");
    terminal.expect(shell.stopped);
    terminal.expect(PROMPT);
    terminal.line("jobs");
    terminal.line("bg");
    migrate(first, "node3");
    terminal.line("jobs");
    terminal.line("kill -STOP %1; sleep 0.5");
    terminal.line("jobs");
    bring_to_front(&mut terminal);
    terminal.press("\u{3}");
    terminal.expect(PROMPT);
    terminal.line("echo status $?");
    let second = terminal.background(&burn);
    migrate(second, "node2");
    killed_while_waited_for(&mut terminal, second, "USR1");
    let third = terminal.background("sh -c 'trap \"echo caught; exit 9\" USR2; while :; do :; done'");
    std::thread::sleep(Duration::from_millis(300));
    migrate(third, "node3");
    killed_while_waited_for(&mut terminal, third, "USR2");
    let text = terminal.whole()[start..].to_owned();
    terminal.press("exit\n");
    terminal.expect("exit");
    // Only where the shell prints a PID: the same digits can be an argument or an exit status.
    [(first, "PID1"), (second, "PID2"), (third, "PID3")].into_iter().fold(text, |text, (pid, name)| {
        ["job", "[1]"].iter().fold(text, |text, lead| text.replace(&format!("{lead} {pid}\r"), &format!("{lead} {name}\r")))
    })
}

fn looks_the_same(shell: &Shell) {
    let program = shell.command.split(' ').next().unwrap();
    if std::process::Command::new(program).args(["-c", ":"]).output().is_err() {
        println!("skipped: no {program}");
        return;
    }
    let Some(world) = World::boot(program) else { return };
    let unmoved = job_control(&world, shell, false);
    let moved = job_control(&world, shell, true);
    println!("{moved}");
    assert_eq!(moved, unmoved, "with moves (left) and without (right)");
    for word in [shell.stopped, "status 130", shell.ended, "status 138", "caught", "status 9"] {
        assert!(moved.contains(word), "no {word:?} in:\n{moved}");
    }
}

#[test]
fn lab_bash_job_control_looks_the_same_with_the_job_on_another_node() {
    looks_the_same(&BASH);
}

#[test]
fn lab_dash_job_control_looks_the_same_with_the_job_on_another_node() {
    looks_the_same(&DASH);
}

#[test]
fn lab_zsh_job_control_looks_the_same_with_the_job_on_another_node() {
    looks_the_same(&ZSH);
}

#[test]
fn lab_a_moved_job_reads_the_terminal_and_leaves_the_rest_to_the_shell() {
    let Some(world) = World::boot("read") else { return };
    let mut terminal = Terminal::start(&world.bed.lab, &BASH);
    // The prompt of the job tells that it reads; what is typed afterwards is for it, and the line after that for the shell.
    terminal.foreground("sh -c 'echo ready; read x; echo \"got $x\"; read y; echo \"and $y\"; exit 4'");
    terminal.expect("ready");
    let pid = world.pid_of("sh");
    world.bed.must_move(pid, "node2");
    terminal.press("first line\n");
    terminal.expect("got first line");
    world.bed.must_move(pid, "node3");
    terminal.press("second line\necho for $((40 + 2)) the shell\n");
    terminal.expect("and second line");
    terminal.expect("for 42 the shell");
    terminal.expect(PROMPT);
    terminal.foreground("sh -c 'echo ready; cat; echo end of file; exit 5'");
    terminal.expect("ready");
    terminal.press("\u{4}");
    terminal.expect("end of file");
    terminal.expect(PROMPT);
    terminal.foreground("sh -c 'echo ready; read z || echo nothing to read; exit 6'");
    terminal.expect("ready");
    let pid = world.pid_of("sh");
    world.bed.must_move(pid, "node2");
    terminal.press("\u{4}");
    terminal.expect("nothing to read");
    terminal.expect(PROMPT);
    terminal.line("echo status $?");
    assert!(terminal.whole().contains("status 6"), "{}", terminal.whole());
}

#[test]
fn lab_a_job_that_was_stopped_in_a_timed_poll_gets_its_input() {
    let Some(world) = World::boot("poll") else { return };
    let mut terminal = Terminal::start(&world.bed.lab, &BASH);
    // poll(2) of the terminal, for an hour. After a stop the kernel continues it as restart_syscall(2).
    terminal.foreground(
        r#"perl -e '$| = 1; print 6 * 7, "\n"; $in = pack("iss", 0, 1, 0); syscall(7, $in, 1, 3600000); print "got ", scalar <STDIN>'"#,
    );
    terminal.expect("42");
    world.bed.must_move(world.pid_of("perl"), "node2");
    terminal.press("\u{1a}");
    terminal.expect("Stopped");
    terminal.expect(PROMPT);
    terminal.press("fg\n");
    terminal.expect("<STDIN>");
    terminal.press("a line\n");
    terminal.expect("got a line");
}

#[test]
fn lab_full_screen_programs_are_usable_while_away() {
    let Some(world) = World::boot("screen") else { return };
    let mut terminal = Terminal::start(&world.bed.lab, &BASH);
    let before = terminal.line("stty -a");
    if std::process::Command::new("vim").arg("--version").output().is_ok() {
        let file = world.bed.lab.dir().join("text");
        terminal.foreground(&format!("TERM=xterm vim -u NONE -n {}", file.display()));
        terminal.expect("~");
        let pid = world.pid_of("vim");
        world.bed.must_move(pid, "node2");
        terminal.press("ihello");
        terminal.expect("hello");
        world.bed.must_move(pid, "node3");
        // Escape alone, then the rest: together they would be a key of their own.
        terminal.press(" world\u{1b}");
        terminal.expect("world");
        world.bed.must_move(pid, "home");
        terminal.press(":x\r");
        terminal.expect(PROMPT);
        assert_eq!(std::fs::read_to_string(&file).unwrap(), "hello world\n");
    } else {
        println!("skipped in part: no vim");
    }
    if std::process::Command::new("less").arg("--version").output().is_ok() {
        // It reads its keys from /dev/tty.
        terminal.foreground("seq 1000 | TERM=xterm LESS= less");
        terminal.expect("20");
        let pid = world.pid_of("less");
        for (place, key, text) in [("node2", "G", "1000"), ("node3", "g", "12"), ("home", "G", "1000")] {
            world.bed.must_move(pid, place);
            terminal.press(key);
            terminal.expect(text);
        }
        terminal.press("q");
        terminal.expect(PROMPT);
    } else {
        println!("skipped in part: no less");
    }
    assert_eq!(terminal.line("stty -a"), before, "home's terminal is as it was");
}

#[test]
fn lab_what_a_guest_does_to_its_terminal_is_done_at_home() {
    let Some(world) = World::boot("modes") else { return };
    let mut terminal = Terminal::start(&world.bed.lab, &BASH);
    terminal.foreground(
        "sh -c 'tty; echo ready; read a; stty -echo; echo now; read x; stty echo; echo \"got $x, $(tty), $(stty size)\"; read b'",
    );
    let name = terminal.expect("ready").lines().next().unwrap_or_default().to_owned();
    let pid = world.pid_of("sh");
    world.bed.must_move(pid, "node2");
    terminal.press("go\n");
    terminal.expect("now");
    world.bed.must_move(pid, "node3");
    let resize = format!("stty -F {name} rows 33 cols 101");
    assert!(world.bed.lab.nodes()[0].output(Exec::new(["sh", "-c", &resize])).unwrap().0.success());
    terminal.press("secret\n");
    let shown = terminal.expect("got secret");
    assert_eq!(shown.matches("secret").count(), 1, "it was echoed: {shown:?}");
    terminal.expect(&format!(", {name}, 33 101"));
    terminal.press("end\n");
    assert!(terminal.expect(PROMPT).contains("end"), "echo is on again");
    // In the background nobody may read: there, too.
    terminal.line("sh -c 'while [ ! -e /tmp/no-such-file ] && [ $((n += 1)) -lt 90000 ]; do :; done; read x; echo \"got $x\"' &");
    let pid = world.pid_of("sh");
    world.bed.must_move(pid, "node2");
    let deadline = Instant::now() + PATIENCE;
    while !terminal.line("jobs -l").contains("Stopped (tty input)") {
        assert!(Instant::now() < deadline, "{}", terminal.whole());
    }
    world.bed.must_move(pid, "node3");
    terminal.foreground("fg");
    terminal.press("line\n");
    terminal.expect("got line");
    terminal.expect(PROMPT);
}

/// In the background nobody may read: also if it tries to just while it moves.
#[test]
fn lab_a_job_that_wants_to_read_while_it_moves_is_stopped() {
    let Some(world) = World::boot("moves") else { return };
    let mut terminal = Terminal::start(&world.bed.lab, &BASH);
    let mut count = 0;
    for delay_ms in (0..160).step_by(5) {
        let job = format!("perl -e 'select undef, undef, undef, {delay_ms} / 1000; $x = <STDIN>; print \"got $x\"'");
        let pid = terminal.background(&job);
        // Who is just being stopped may stay where it is.
        let moves = ["node2", "node3"].map(|target| world.bed.ask(0, &Request::Migrate { pid, target: target.into() }).is_ok());
        count += moves.iter().filter(|moved| **moved).count();
        let deadline = Instant::now() + PATIENCE;
        while !terminal.line("jobs -l").contains("Stopped (tty input)") {
            assert!(Instant::now() < deadline, "after {delay_ms} ms, moved: {moves:?}\n{}", terminal.whole());
        }
        terminal.foreground("fg");
        terminal.press("line\n");
        terminal.expect("got line");
        terminal.expect(PROMPT);
    }
    assert!(count > 0, "nothing moved");
}

#[test]
fn lab_what_was_typed_and_not_read_yet_goes_along() {
    let Some(world) = World::boot("typed") else { return };
    let mut terminal = Terminal::start(&world.bed.lab, &BASH);
    // It is given what was typed when it waits for it, and reads it later.
    let program = r#"vec($r, 0, 1) = 1; print "ready\n"; select($r, undef, undef, undef); print "woken\n"; select(undef, undef, undef, 1.5);
        while ($text !~ /end/) { sysread(STDIN, $byte, 1); $text .= $byte } $text =~ s/\n/,/g; print "got $text\n""#;
    let script = world.bed.lab.dir().join("later.pl");
    std::fs::write(&script, format!("$| = 1; {program}")).unwrap();
    terminal.foreground(&format!("perl {}", script.display()));
    terminal.expect("ready");
    let pid = world.pid_of("perl");
    world.bed.must_move(pid, "node2");
    terminal.press("one\ntwo\nend\n");
    terminal.expect("woken");
    world.bed.must_move(pid, "node3");
    terminal.expect("got one,two,end");
    terminal.expect(PROMPT);
}
