//! Programs in windows of an unmodified tmux, which stays at home: they move again and again, and the window shows what it must.

use std::path::PathBuf;
use std::process::Command;

use mosix_lab::Exec;

use crate::bed::{Bed, eventually};

const ROUNDS: usize = 3;
/// Away, on from there, and back.
const PLACES: [&str; 3] = ["node2", "node3", "home"];
/// Lines of a window, in turn; not as many as places, so that each place sees each height.
const HEIGHTS: [usize; 2] = [24, 11];

/// The only window of a tmux of its own.
struct Window<'a> {
    bed: &'a Bed,
    socket: PathBuf,
}

impl<'a> Window<'a> {
    /// Opens it with this command; `None` if a program is missing, which has been said then.
    fn open(bed: &'a Bed, command: &[&str]) -> Option<Self> {
        let missing = ["tmux", command[0]].into_iter().find(|program| Command::new(program).arg("-V").output().is_err());
        if let Some(program) = missing {
            println!("skipped: no {program}");
            return None;
        }
        let window = Self { bed, socket: bed.file("tmux") };
        let height = HEIGHTS[0].to_string();
        window.tmux(&[&["-f", "/dev/null", "new-session", "-d", "-x", "80", "-y", &height, "env", "LESS="], command].concat());
        Some(window)
    }

    fn tmux(&self, words: &[&str]) -> String {
        let argv = ["tmux".into(), "-S".into(), self.socket.clone().into_os_string()].into_iter().chain(words.iter().map(Into::into));
        let (status, said) = self.bed.node(0).output(Exec::new(argv).throttled(false)).unwrap();
        assert!(status.success(), "tmux {words:?}: {said}");
        said
    }

    /// The program's pid at home.
    fn pid(&self) -> i32 {
        self.tmux(&["display-message", "-p", "#{pane_pid}"]).trim().parse().unwrap()
    }

    fn press(&self, key: &str) {
        self.tmux(&["send-keys", key]);
    }

    fn screen(&self) -> String {
        self.tmux(&["capture-pane", "-p"])
    }

    /// Presses a key that may be pressed again, until the window shows these lines.
    fn press_until(&self, key: &str, lines: &[String]) {
        eventually("the window shows what it must", || {
            self.press(key);
            let screen = self.screen();
            if screen.lines().eq(lines) { Ok(()) } else { Err(format!("it shows\n{screen}")) }
        });
    }
}

#[test]
fn lab_less_in_a_window_of_tmux_moves_again_and_again() {
    let Some(bed) = Bed::borrow("tmux") else { return };
    let file = bed.file("numbers");
    let numbers = |from: usize, to: usize| (from..=to).map(|number| number.to_string());
    std::fs::write(&file, numbers(1, 1000).collect::<Vec<_>>().join("\n") + "\n").unwrap();
    let Some(window) = Window::open(&bed, &["less", file.to_str().unwrap()]) else { return };
    let look = |height: usize| {
        window.press_until("G", &numbers(1002 - height, 1000).chain(["(END)".to_owned()]).collect::<Vec<_>>());
        window.press_until("g", &numbers(1, height - 1).chain([":".to_owned()]).collect::<Vec<_>>());
    };
    look(HEIGHTS[0]);
    let pid = window.pid();
    for (place, height) in PLACES.iter().cycle().take(ROUNDS * PLACES.len()).zip(HEIGHTS.iter().cycle()) {
        bed.must_move(pid, place);
        window.tmux(&["resize-window", "-x", "80", "-y", &height.to_string()]);
        look(*height);
    }
    window.press("q");
    bed.assert_nothing_left();
}

#[test]
fn lab_top_in_a_window_of_tmux_moves_again_and_again() {
    let Some(bed) = Bed::borrow("top") else { return };
    // It looks when told to: while it reads /proc it stays.
    let Some(window) = Window::open(&bed, &["top", "-d", "3600"]) else { return };
    let clock = || window.screen().lines().next().filter(|line| line.starts_with("top - ")).map(str::to_owned);
    let pid = window.pid();
    let mut before = eventually("top shows the time", || clock().ok_or_else(|| window.screen()));
    for place in ["node2", "node3"].iter().cycle().take(ROUNDS * PLACES.len()) {
        bed.must_move(pid, place);
        before = eventually("top shows a later time", || {
            window.press("Space");
            clock().filter(|now| *now != before).ok_or_else(|| window.screen())
        });
        let is_home = || bed.place_of(pid) == "node1" && !bed.is_moving(pid);
        eventually("its look at /proc has recalled top", || if is_home() { Ok(()) } else { Err(String::new()) });
    }
    window.press("q");
    bed.assert_nothing_left();
}
