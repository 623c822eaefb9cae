//! A process that rewrites its memory faster than the link carries resumes without it. `postcopy.c` checks every page.

use std::io::{BufRead, BufReader, PipeWriter, Write};
use std::os::unix::net::UnixListener;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, channel};
use std::thread;

use mosix_api::control::{Moved, Reply, Request, Stance};
use mosix_lab::Child;
use nix::sys::signal::Signal;

use crate::bed::{self, Bed, PATIENCE, eventually};
use crate::processes;
use crate::separate::wait_for_loss_of;
use crate::steps::{self, FailPoint, Route};

/// The memory of the program.
const BYTES: u64 = 32 << 20;
/// Settings with which it writes faster than its pages travel.
pub(crate) const SLOW_PAGES: [&str; 2] = ["moving.limit_mib_per_s=24", "moving.share=1.0"];
const HOME: Route = Route { source: 2, target: 0 };

/// Three nodes with slow page streams, and the program. The nodes share its alarm file.
fn boot(name: &str, settings: &[&str]) -> Option<(Bed, PathBuf)> {
    let settings = [&SLOW_PAGES[..], &["timing.lease_ms=40000"], settings].concat();
    let bed = Bed::boot_shared_with(name, 3, &settings).filter(|_| steps::are_enabled())?;
    bed.throttle();
    let program = compile(&bed);
    Some((bed, program))
}

pub(crate) fn compile(bed: &Bed) -> PathBuf {
    bed.compile("postcopy", include_str!("postcopy.c"), &["-O2", "-pthread"])
}

pub(crate) struct Writer {
    child: Child,
    mark: String,
    /// The program's PID at home.
    pub(crate) pid: i32,
    orders: PipeWriter,
    answers: Receiver<String>,
    alarm: PathBuf,
}

impl Writer {
    pub(crate) fn start(bed: &Bed, program: &Path, mark: &str) -> Self {
        Self::start_by(bed, program, mark, r#"exec "$1" "$2""#)
    }

    fn start_by(bed: &Bed, program: &Path, mark: &str, script: &str) -> Self {
        let ((stdin, orders), (output, stdout)) = (std::io::pipe().unwrap(), std::io::pipe().unwrap());
        let alarm = bed.file(&format!("{mark}.wrong"));
        let child = bed.start(bed.script(mark, script, &[program, &alarm]).stdin(stdin).stdout(stdout));
        let (lines, answers) = channel();
        thread::spawn(move || BufReader::new(output).lines().map_while(Result::ok).try_for_each(|line| lines.send(line)));
        let pid = answers.recv_timeout(PATIENCE).unwrap().parse().unwrap();
        Self { child, mark: mark.into(), pid, orders, answers, alarm }
    }

    fn tell(&self, order: &str) {
        (&self.orders).write_all(format!("{order}\n").as_bytes()).unwrap();
    }

    fn expect(&self, line: &str) {
        assert_eq!(self.answers.recv_timeout(PATIENCE).as_deref(), Ok(line), "{}", self.mark);
    }

    pub(crate) fn run(&self, order: &str) {
        self.tell(order);
        self.expect("done");
    }

    /// Moves it while it writes, and runs `meanwhile` when it has resumed, has stopped writing, and can get its pages only by faults.
    fn move_with(&self, bed: &Bed, route: Route, meanwhile: impl FnOnce()) -> Result<Moved, String> {
        let [copied, supplying] = [FailPoint::Copied, FailPoint::Supplying].map(|point| route.socket(bed, point));
        let listeners = [&copied, &supplying].map(|path| UnixListener::bind(path).unwrap());
        let (pid, target) = (self.pid, &bed.node(route.target).name);
        self.run("write");
        thread::scope(|scope| {
            let moving = scope.spawn(|| bed.migrate_unless(pid, target, |_| !copied.exists()));
            let reach = |listener: &UnixListener, path: &Path| {
                listener.set_nonblocking(true).unwrap();
                let held = eventually("the move reaches a fail point", || match listener.accept() {
                    Err(_) if moving.is_finished() => Ok(None),
                    accepted => accepted.map(Some).map_err(|error| error.to_string()),
                })?;
                std::fs::remove_file(path).unwrap();
                Some(held)
            };
            let Some(held) = reach(&listeners[0], &copied) else { panic!("it was not copied: {:?}", moving.join()) };
            let body = bed.bodies(&self.mark).into_iter().find(|body| processes::innermost(*body) == Some(pid)).unwrap();
            processes::kill(body, Signal::SIGUSR2);
            eventually("it waits for an order", || if waits_for_input(body) { Ok(()) } else { Err("it writes".into()) });
            drop(held);
            let Some(held) = reach(&listeners[1], &supplying) else { panic!("there was no post-copy: {:?}", moving.join()) };
            eventually("it has resumed", || if bed.place_of(pid) == *target { Ok(()) } else { Err("not yet".into()) });
            meanwhile();
            drop(held);
            moving.join().unwrap()
        })
    }

    pub(crate) fn finish(mut self) {
        self.run("check");
        self.tell("exit");
        assert_eq!(bed::status(&mut self.child).code(), Some(7));
    }
}

fn waits_for_input(pid: i32) -> bool {
    std::fs::read_to_string(format!("/proc/{pid}/syscall")).is_ok_and(|call| call.starts_with("0 0x0 "))
}

/// The most memory that a process of the program with this PID has on a node. A shim there can have the same PID.
fn resident_bytes(bed: &Bed, node: &str, pid: i32) -> u64 {
    let status = |pid| mosix_sys::procfs::text(pid, "status").ok().filter(|status| status.starts_with("Name:\tpostcopy\n"));
    let resident = |pid| mosix_sys::procfs::number(&status(pid)?, "VmRSS");
    processes::all_in_node(bed.lab_id(), node, pid).filter_map(resident).max().unwrap_or(0) << 10
}

#[test]
fn lab_a_fast_writer_resumes_before_its_memory_and_notices_nothing() {
    let Some((bed, program)) = boot("post", &[]) else { return };
    let writer = Writer::start(&bed, &program, "writer");
    for route in [Route::AWAY, Route::HOP, HOME] {
        let moved = writer.move_with(&bed, route, || {
            bed.signal(writer.pid, "USR1");
            writer.expect("signal");
            ["owner-exits", "remap", "drop", "fork"].into_iter().for_each(|order| writer.run(order));
            assert!(bed.is_moving(writer.pid));
        });
        let moved = moved.unwrap();
        assert!(moved.postcopy.is_some_and(|postcopy| postcopy.bytes > BYTES / 2), "{moved:?}");
        assert_eq!(moved.not_rebuilt.is_some_and(|why| why.contains("max_freeze_ms")), route == HOME);
        writer.expect("child");
        writer.run("check");
        assert!(route == HOME || resident_bytes(&bed, "node1", writer.pid) < BYTES / 8, "the stub has kept the memory");
    }
    // It is rebuilt by itself, since it has stopped writing.
    eventually("it has no stub", || {
        if bed.status(0).unwrap().nodes.iter().all(|row| row.away == 0) && bed.freezers(0).is_empty() {
            Ok(())
        } else {
            Err("it has".into())
        }
    });
    writer.finish();
    bed.assert_nothing_left();
}

#[test]
fn lab_a_process_that_keeps_writing_is_moved_and_evicted_by_post_copy() {
    let Some((bed, program)) = boot("post-busy", &[]) else { return };
    let writer = Writer::start(&bed, &program, "writer");
    assert_eq!(bed.must_move(writer.pid, "node2").postcopy, None, "it does not write yet");
    writer.run("write");
    let moved = bed.must_move(writer.pid, "node3");
    assert!(moved.postcopy.is_some_and(|postcopy| postcopy.faults > 0), "{moved:?}");
    let held = UnixListener::bind(HOME.socket(&bed, FailPoint::Supplying)).unwrap();
    bed.order(1, Stance::Drain);
    bed.order(2, Stance::Evict);
    eventually("it has resumed at home", || if bed.place_of(writer.pid) == "node1" { Ok(()) } else { Err("not yet".into()) });
    assert_eq!((bed.is_moving(writer.pid), bed.guest_shims(2).len()), (true, 1));
    eventually("node3 lists it", || match pvm_bench::cluster::ask(bed.socket(2).unwrap(), &Request::Guests)? {
        Reply::Guests { guests } if guests.iter().any(|guest| guest.home_pid == writer.pid && guest.rss_bytes >= BYTES) => Ok(()),
        other => Err(format!("{other:?}")),
    });
    drop(held);
    writer.finish();
    bed.assert_nothing_left();
}

#[test]
fn lab_a_child_gets_its_pages_after_its_parent_has_exited() {
    let Some((bed, program)) = boot("post-orphan", &[]) else { return };
    let mut writer = Writer::start(&bed, &program, "writer");
    let moved = writer.move_with(&bed, Route::AWAY, || {
        writer.run("fork");
        writer.tell("exit");
        eventually("its stub has exited", || if resident_bytes(&bed, "node1", writer.pid) == 0 { Ok(()) } else { Err("not yet".into()) });
    });
    assert!(moved.is_ok(), "{moved:?}");
    assert_eq!(bed::status(&mut writer.child).code(), Some(7));
    writer.expect("child");
    bed.assert_nothing_left();
}

#[test]
fn lab_a_placeholder_keeps_the_pages_of_a_process_that_is_split_off() {
    let Some((bed, program)) = boot("post-split", &[]) else { return };
    let writer = Writer::start_by(&bed, &program, "writer", r#"exec 3<&0 </dev/null; "$1" "$2" <&3 3<&- & exec 3<&-; wait $!"#);
    bed.must_move(writer.child.pid(), "node2");
    let moved = writer
        .move_with(&bed, Route::HOP, || {
            writer.run("owner-exits");
            assert!(resident_bytes(&bed, "node2", writer.pid) > BYTES / 2, "the placeholder has the pages");
        })
        .unwrap();
    assert!(moved.postcopy.is_some(), "{moved:?}");
    eventually("the placeholder is small", || match resident_bytes(&bed, "node2", writer.pid) {
        bytes if bytes < BYTES / 8 => Ok(()),
        bytes => Err(format!("it has {bytes} bytes")),
    });
    writer.finish();
    bed.assert_nothing_left();
}

#[test]
fn lab_a_post_copy_outlives_daemons_and_a_broken_link() {
    let Some((bed, program)) = boot("post-outage", &[]) else { return };
    let writer = Writer::start(&bed, &program, "writer");
    bed.must_move(writer.pid, "node2");
    let moved = thread::scope(|scope| {
        writer.move_with(&bed, Route::HOP, || {
            for node in [1, 2] {
                processes::end(bed.daemon(node));
            }
            bed.set_link(1, false);
            writer.tell("check");
            scope.spawn(|| {
                // Longer than the time after which a stream replaces its connection.
                thread::sleep(std::time::Duration::from_secs(3));
                bed.set_link(1, true);
            });
        })
    });
    assert!(moved.as_ref().is_ok_and(|moved| moved.postcopy.is_some()), "{moved:?}");
    writer.expect("done");
    [1, 2].into_iter().for_each(|node| bed.start_daemon(node));
    writer.finish();
    bed.assert_nothing_left();
}

#[test]
fn lab_a_process_that_cannot_get_its_pages_is_lost_and_reads_no_zeros() {
    let Some((bed, program)) = boot("post-lost", &[]) else { return };
    let shim_of_guest = |node: usize| bed.guest_shims(node)[0];
    let victims: [(&str, Route, &dyn Fn() -> i32); 4] = [
        ("source", Route::HOP, &|| shim_of_guest(1)),
        ("pager", Route::AWAY, &|| shim_of_guest(1)),
        ("agent", Route::AWAY, &|| steps::helper(&bed, 1, "mosix-agent").unwrap()),
        ("home", Route::AWAY, &|| bed.session_shims(0).pop().unwrap()),
    ];
    for (name, route, victim) in victims {
        let mut writer = Writer::start(&bed, &program, name);
        if route == Route::HOP {
            bed.must_move(writer.pid, "node2");
        }
        let moved = writer.move_with(&bed, route, || {
            writer.tell("check");
            let is_checking = || {
                bed.bodies(name)
                    .into_iter()
                    .any(|body| processes::lab_node(body, bed.lab_id()) == bed.node(route.target).name && !waits_for_input(body))
            };
            eventually("it reads its memory", || if is_checking() { Ok(()) } else { Err("not yet".into()) });
            // Without its agent, the guest outlives the pager for as long as it can.
            let init = (name == "pager").then(|| processes::init_of(bed.bodies(name).into_iter().max().unwrap()).unwrap());
            init.into_iter().for_each(|init| processes::kill(init, Signal::SIGSTOP));
            processes::kill(victim(), Signal::SIGKILL);
            eventually("it has ended", || if bed.bodies(name).is_empty() { Ok(()) } else { Err("it lives".into()) });
            init.into_iter().for_each(|init| processes::kill(init, Signal::SIGCONT));
        });
        let why = moved.as_ref().err().map_or("", String::as_str);
        assert!(name != "source" || why.contains("lost: node3 cannot get the rest of its memory from node2"), "{moved:?}");
        if name == "agent" && moved.is_ok() {
            // The pager has noticed first that the process needs no more pages, which has completed the move.
            wait_for_loss_of(&bed, 0, Some(writer.pid), "node2, where it ran, is gone");
        } else {
            assert!(name == "home" || why.contains("lost"), "{name}: {moved:?}");
        }
        assert_eq!(bed::status(&mut writer.child).signal(), Some(Signal::SIGKILL as i32), "{name}");
        assert!(!writer.alarm.exists(), "{name}: it has read a wrong page");
        bed.assert_nothing_left();
    }
}

#[test]
fn lab_without_post_copy_a_fast_writer_is_sent_in_the_freeze() {
    let Some((bed, program)) = boot("post-off", &["moving.max_freeze_ms=0"]) else { return };
    let writer = Writer::start(&bed, &program, "writer");
    writer.run("write");
    assert_eq!(bed.must_move(writer.pid, "node2").postcopy, None);
    writer.finish();
}
