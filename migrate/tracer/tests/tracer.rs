//! Each guest of `guest.c` checks its own answers while it is held, parked, and dumped and restored, again and again.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::fs::{self, File};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use mosix_sys::guest_tracer::{NOTE_DEADLINE, Scope};
use mosix_sys::procfs;
use mosix_sys::sys::{self, End};
use mosix_sys::waits::TIMED_CALLS;
use mosix_tracer::{Answer, Event, Parked, Tracer};
use tempfile::TempDir;

const PATIENCE: Duration = Duration::from_secs(100);
/// Marks the copy of a test that is PID 1 of its own namespace.
const INSIDE: &str = "MOSIX_TRACER_TEST_INSIDE";
/// How long a call waits for "home", so that holds find some that are unanswered.
const ROUND_TRIP: Duration = Duration::from_micros(300);

#[derive(Clone, Copy, PartialEq)]
enum Way {
    Hold,
    Park,
    /// A dump and a restore.
    Criu,
}

struct Bed {
    dir: TempDir,
    root: i32,
    tracer: Tracer,
    end: Option<End>,
    counter: i64,
    /// The thread that waits for the counter, and since when.
    asker: Option<(i32, Instant)>,
    started: Instant,
    has_put_back: bool,
    /// Set if every other fork is to be undone: whether the next one is, and the children that wait for their creators' events.
    undoing: Option<(bool, Vec<i32>)>,
}

impl Bed {
    #[allow(clippy::zombie_processes, reason = "the tracer reaps it")]
    fn start(test: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let program = dir.path().join("guest");
        let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/guest.c");
        assert!(Command::new("gcc").args(["-O1", "-w", "-pthread", source, "-o"]).arg(&program).status().unwrap().success());
        let mut guest = Command::new(program);
        guest.arg(test).arg(NOTE_DEADLINE.to_string()).args(TIMED_CALLS.map(|call| call.to_string()));
        guest.current_dir(&dir).env("GLIBC_TUNABLES", "glibc.pthread.rseq=0");
        guest.stdin(Stdio::null()).stdout(Stdio::null()).stderr(File::create(dir.path().join("errors")).unwrap());
        let root = guest.spawn().unwrap().id().cast_signed();
        let mut bed = Self {
            dir,
            root,
            tracer: Tracer::default(),
            end: None,
            counter: 0,
            asker: None,
            started: Instant::now(),
            has_put_back: false,
            undoing: None,
        };
        bed.tracer.seize(&[root], &Parked::default()).unwrap();
        bed.undoing = (test == "undone").then(Default::default);
        bed.create("traced");
        bed.serve_until(|bed| bed.dir.path().join("filtered").exists());
        bed
    }

    fn create(&self, name: &str) {
        File::create(self.dir.path().join(name)).unwrap();
    }

    fn serve_until(&mut self, mut is_reached: impl FnMut(&mut Self) -> bool) {
        while self.end.is_none() && !is_reached(self) {
            assert!(self.started.elapsed() < PATIENCE, "the guest hangs: {:#?}", self.tracer);
            if let Some((tid, _)) = self.asker.take_if(|(_, since)| since.elapsed() > ROUND_TRIP) {
                self.tracer.answer(tid, Answer::Return(self.counter)).unwrap();
            }
            match self.tracer.poll().unwrap() {
                Some((tid, event)) => self.on_event(tid, event),
                None => std::thread::sleep(Duration::from_micros(100)),
            }
        }
    }

    fn on_event(&mut self, tid: i32, event: Event) {
        let answer = match event {
            Event::Call(call, _) if call.number == libc::SYS_sysfs => {
                (self.counter, self.asker) = (self.counter + 1, Some((tid, Instant::now())));
                return;
            }
            Event::Call(..) => Answer::Watch,
            Event::Returned(offset) => Answer::Return(offset + 1_000_000),
            // Every other time, so that the signal is delivered in the end.
            Event::Signal(info) if info.signo == libc::SIGUSR2 && !std::mem::replace(&mut self.has_put_back, true) => {
                self.tracer.answer(tid, Answer::Suspend).unwrap();
                return self.tracer.fail(tid, libc::EIO).unwrap();
            }
            Event::Signal(info) if info.signo == libc::SIGUSR2 => {
                self.has_put_back = false;
                Answer::Continue
            }
            Event::Born if let Some((_, born)) = &mut self.undoing => {
                // The second of the two events lets the child run.
                if born.extract_if(.., |child| *child == tid).count() == 0 {
                    return born.push(tid);
                }
                Answer::Continue
            }
            Event::Forked(child) if let Some((is_undone, born)) = &mut self.undoing => {
                let is_born = born.extract_if(.., |other| *other == child).count() > 0;
                *is_undone = !*is_undone;
                if *is_undone {
                    return self.tracer.undo_fork(tid, child, None).unwrap();
                }
                if is_born {
                    self.tracer.answer(child, Answer::Continue).unwrap()
                } else {
                    born.push(child)
                }
                Answer::Continue
            }
            Event::Born => {
                self.create(&format!("born.{tid}"));
                Answer::Continue
            }
            Event::Ended(end) => return self.end = (tid == self.root).then_some(end),
            _ => Answer::Continue,
        };
        self.tracer.answer(tid, answer).unwrap();
    }

    fn processes(&self) -> Vec<i32> {
        let (mut all, mut next) = (vec![self.root], 0);
        while let Some(&pid) = all.get(next) {
            all.extend(procfs::threads(pid).unwrap().into_iter().flat_map(|tid| procfs::children(pid, tid).unwrap()));
            next += 1;
        }
        all
    }

    fn criu(&self, arguments: &[&str]) {
        let mut criu = Command::new("criu");
        criu.args(arguments).args(["--no-default-config", "--manage-cgroups=ignore", "-D", "images", "-o", "log"]);
        let status = criu.env("CRIU_NO_BREAKPOINTS", "1").current_dir(&self.dir).status().unwrap();
        assert!(status.success(), "{}", fs::read_to_string(self.dir.path().join("images/log")).unwrap());
    }

    fn dump_and_restore(&self) {
        let images = self.dir.path().join("images");
        fs::create_dir(&images).unwrap();
        self.criu(&["dump", "--tree", &self.root.to_string()]);
        while sys::wait(-1, true).is_ok() {}
        // Orphans become children of the main thread.
        while nix::sys::wait::wait().is_ok() {}
        // With it, the guest's monotonic clock would stand still during the move.
        fs::remove_file(images.join("timens-0.img")).unwrap();
        self.criu(&["restore", "--restore-detached"]);
        fs::remove_dir_all(images).unwrap();
    }

    fn interrupt(&mut self, way: Way, signals: bool) {
        let hold = self.tracer.hold(&Scope::Trees(vec![self.root])).unwrap();
        self.serve_until(|bed| bed.tracer.grant() == Some(hold));
        if way == Way::Hold || self.end.is_some() {
            return self.tracer.release(hold).unwrap();
        }
        let (processes, record) = (self.processes(), self.dir.path().join("parked"));
        self.tracer.park(hold).unwrap();
        self.tracer.parked(hold).store(&record).unwrap();
        let parked = Parked::load(&record).unwrap();
        if way == Way::Criu {
            self.tracer.abandon(hold).unwrap();
            self.dump_and_restore();
        }
        if signals && parked.threads().any(|(tid, thread)| tid == self.root && thread.repeats) {
            sys::kill(self.root, libc::SIGUSR1).unwrap();
        }
        if way == Way::Criu { self.tracer.seize(&processes, &parked) } else { self.tracer.release(hold) }.unwrap();
    }
}

/// Interrupts the guest until it has exited. No wait of it would end if an interruption made its timeout begin again.
fn run(test: &str, ways: &[Way], rounds: usize) {
    let mut bed = Bed::start(test);
    for (round, way) in ways.iter().cycle().enumerate() {
        if round == rounds {
            bed.create("done");
        }
        // After a pause of 0, the next hold begins while the threads are still at their parking places.
        let pause = Instant::now() + Duration::from_millis(round as u64 * 3 % 7);
        bed.serve_until(|_| Instant::now() >= pause);
        if let Some(end) = bed.end {
            assert_eq!(end, End::Exited(0), "in round {round}: {}", fs::read_to_string(bed.dir.path().join("errors")).unwrap());
            return assert!(round >= rounds);
        }
        bed.interrupt(*way, ["wakeups", "masks"].contains(&test));
    }
}

/// The restore needs the guest's PIDs, which other processes of the machine might take.
fn run_with_criu(test: &str) {
    if std::env::var_os(INSIDE).is_some() {
        return run(test, &[Way::Criu, Way::Park, Way::Park], 30);
    }
    if !Command::new("criu").arg("check").output().is_ok_and(|output| output.status.success()) {
        return println!("skipped: needs root and criu in PATH");
    }
    let mut inside = Command::new("unshare");
    inside.args(["--pid", "--kill-child", "--mount-proc"]).arg(std::env::current_exe().unwrap());
    let output = inside.args(["--exact", &format!("{test}::dumped_and_restored")]).env(INSIDE, "").output().unwrap();
    let said = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && said.contains("1 passed"), "{said}");
}

macro_rules! guests {
    ($($guest:ident),+) => {$(
        mod $guest {
            use super::{Way, run, run_with_criu};

            #[test]
            fn held_and_parked() {
                run(stringify!($guest), &[Way::Hold, Way::Park, Way::Park], 300);
            }

            #[test]
            fn dumped_and_restored() {
                run_with_criu(stringify!($guest));
            }
        }
    )+};
}

guests!(calls, waits, sockets, put_back, wakeups, masks, ignored, ignored_by_waiter, taken_by_sibling, births, undone, stops, sequences);
