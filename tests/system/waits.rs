//! What a program waits for, and what waits for it, outlives moves: no system call is interrupted, and no datagram is lost that was there.

use std::io::{Read, Write};
use std::net::UdpSocket;
use std::os::fd::AsFd;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, thread};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags, EpollTimeout};

use crate::bed::{self, Bed, eventually};
use crate::counter::STATUS;
use crate::scenario::Scenario;

/// Variable with the name of the program's files; without it the test below does nothing.
const FILE: &str = "MOSIX_TEST_WAITS_FILE";
/// Longer than the test: nothing ends by itself.
const LONG: Duration = Duration::from_secs(300);
const DATAGRAMS: u32 = 20;

/// Not a test: the program.
#[test]
fn waits_program() {
    let Some(file) = std::env::var_os(FILE).map(PathBuf::from) else { return };
    let unread = ["127.0.0.1:0", "[::1]:0"].map(|address| {
        let (socket, peer) = (UdpSocket::bind(address).unwrap(), UdpSocket::bind(address).unwrap());
        for number in 0..DATAGRAMS {
            peer.send_to(&number.to_le_bytes(), socket.local_addr().unwrap()).unwrap();
        }
        socket
    });
    let result = wait(&file).and_then(|()| unread.iter().try_for_each(read_all));
    if let Err(why) = result {
        fs::write(file.with_extension("bad"), why).unwrap();
        std::process::exit(1);
    }
    std::process::exit(STATUS);
}

/// Some threads wait, each in its own way, until they are told to end.
fn wait(file: &Path) -> Result<(), String> {
    let ends = || std::io::pipe().unwrap();
    let [(poll_from, poll_to), (epoll_from, epoll_to), (read_from, read_to)] = [ends(), ends(), ends()];
    let (receiver, sender) = UnixDatagram::pair().unwrap();
    receiver.set_read_timeout(Some(LONG)).unwrap();
    thread::scope(|scope| {
        let waits = [
            scope.spawn(move || {
                let mut fds = [PollFd::new(poll_from.as_fd(), PollFlags::POLLIN)];
                poll(&mut fds, PollTimeout::try_from(LONG).unwrap()).map_err(|error| format!("poll: {error}"))
            }),
            scope.spawn(move || {
                let epoll = Epoll::new(EpollCreateFlags::empty()).unwrap();
                epoll.add(&epoll_from, EpollEvent::new(EpollFlags::EPOLLIN, 0)).unwrap();
                let timeout = EpollTimeout::try_from(LONG).unwrap();
                epoll.wait(&mut [EpollEvent::empty()], timeout).map(|count| count as i32).map_err(|error| format!("epoll_wait: {error}"))
            }),
            scope.spawn(move || (&read_from).read(&mut [0]).map(|count| count as i32).map_err(|error| format!("read: {error}"))),
            scope.spawn(move || {
                // A process does not leave while it waits with the timeout of a socket, but it comes home.
                while !file.with_extension("last").exists() {
                    thread::sleep(Duration::from_millis(10));
                }
                receiver.recv(&mut [0]).map(|count| count as i32).map_err(|error| format!("recv: {error}"))
            }),
        ];
        fs::write(file.with_extension("ready"), "").unwrap();
        while !file.with_extension("stop").exists() {
            thread::sleep(Duration::from_millis(10));
        }
        // Whose reader has ended already, that says why.
        for mut pipe in [poll_to, epoll_to, read_to] {
            let _ = pipe.write_all(b"x");
        }
        let _ = sender.send(b"x");
        waits.into_iter().try_for_each(|wait| match wait.join().unwrap()? {
            1 => Ok(()),
            other => Err(format!("one ended with {other}")),
        })
    })
}

fn read_all(socket: &UdpSocket) -> Result<(), String> {
    socket.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
    let mut content = [0; 4];
    for number in 0..DATAGRAMS {
        let (length, _) = socket.recv_from(&mut content).map_err(|error| format!("datagram {number} of {socket:?}: {error}"))?;
        if (length, content) != (4, number.to_le_bytes()) {
            return Err(format!("datagram {number} of {socket:?} is {content:?}"));
        }
    }
    Ok(())
}

#[test]
fn lab_moves_interrupt_no_wait_and_lose_no_datagram() {
    let Some(bed) = Bed::boot("waits", 3, false) else { return };
    let file = bed.file("waits");
    let argv = vec![std::env::current_exe().unwrap().into(), "--exact".into(), "waits::waits_program".into(), "--nocapture".into()];
    let mut child = bed.start(bed.program("waits", argv).env(FILE, &file));
    eventually("it waits", || if file.with_extension("ready").exists() { Ok(()) } else { Err("it does not".into()) });
    for target in ["node2", "node3"] {
        bed.must_move(child.pid(), target);
    }
    fs::write(file.with_extension("last"), "").unwrap();
    bed.must_move(child.pid(), "node1");
    fs::write(file.with_extension("stop"), "").unwrap();
    let status = bed::status(&mut child);
    assert_eq!(status.code(), Some(STATUS), "{}", fs::read_to_string(file.with_extension("bad")).unwrap_or_default());
    bed.assert_nothing_left();
}

#[test]
fn lab_sleeps_alarms_and_timers_end_as_at_home_in_first_moves_and_rebuilds() {
    const SCRIPT: &str = r#"waits() {
        filed job.out "$1" </dev/null
        pid=$!
        await test -s job.out
        for node in node2 home node2 home node2 home node2 home node2 home; do move $pid $node || { cat job.out; false; }; done
        touch end
        wait $pid || { cat job.out; false; }
    }
"#;
    let Some(bed) = Bed::boot("exact-waits", 2, false) else { return };
    let program = bed.compile("waits", include_str!("waits.c"), &["-pthread"]);
    Scenario::start(&bed, "alarms", SCRIPT, &["waits", program.to_str().unwrap()]).finish();
}

#[test]
fn lab_a_process_with_a_limit_on_cpu_time_and_a_periodic_timer_is_saved() {
    const SCRIPT: &str = r#"limit() {
        python_job "
import resource
resource.setrlimit(resource.RLIMIT_CPU, (100, 100))
import ctypes
libc, timer = ctypes.CDLL(None), ctypes.c_long()
assert libc.timer_create(1, None, ctypes.byref(timer)) == libc.timer_settime(timer, 0, (ctypes.c_long * 4)(999, 0, 999, 0), None) == 0
while time.process_time() < 2.2: pass" "print(resource.getrlimit(resource.RLIMIT_CPU)[0])"
        mosixctl checkpoint $pid "$here/saved"
        kill $pid
        exits 143 wait $pid
        touch go
        mosixctl restore "$here/saved"
        test "$(cat guest.out)" -le 98
    }
"#;
    let Some(bed) = Bed::borrow("ulimit") else { return };
    Scenario::start(&bed, "limit", SCRIPT, &["limit"]).finish();
}

#[test]
fn lab_timeouts_expire_however_often_a_process_moves_or_is_saved() {
    // Each wait is longer than a round.
    const SCRIPT: &str = r#"waits() {
        for route in "node2 home" "node2 node3 home" checkpoint; do
            filed job.out "$1" 6000 </dev/null
            pid=$! rounds=0
            await test -s job.out
            while kill -0 $pid 2>/dev/null; do
                test $((rounds += 1)) -lt 100
                for node in $route; do
                    if [ $node = checkpoint ]; then step=(checkpoint $pid "$here/saved$rounds"); else step=(migrate $pid $node); fi
                    # It may end just then.
                    mosixctl "${step[@]}" || { sleep 1; exits 1 kill -0 $pid; }
                    sleep 0.2
                done
            done
            wait $pid || { cat job.out; false; }
        done
    }
"#;
    let Some(bed) = Bed::boot("timeouts", 3, false) else { return };
    let program = bed.compile("timeouts", include_str!("../../common/sys/tests/sys/timeouts.c"), &["-pthread", "-fexceptions"]);
    Scenario::start(&bed, "expiry", SCRIPT, &["waits", program.to_str().unwrap()]).finish();
}

#[test]
fn lab_a_signal_interrupts_the_read_of_a_served_pipe_only_if_its_handler_wants_that() {
    const SCRIPT: &str = r#"exec 7<> <(:)
guest "
for interrupts, expected in (False, 5), (True, -errno.EINTR):
    signal.siginterrupt(signal.SIGUSR1, interrupts)
    results = []
    def read():
        count = libc.read(7, ctypes.create_string_buffer(10), 10)
        results.append(count if count >= 0 else -ctypes.get_errno())
    reader = threading.Thread(target=read)
    reader.start()
    for _ in itertools.count() if interrupts else range(30):
        if results: break
        libc.tgkill(os.getpid(), reader.native_id, signal.SIGUSR1), time.sleep(0.02)
    if not interrupts: os.write(7, b'token')
    reader.join()
    assert results == [expected], results
os.mkdir('read'), step('end')" "
import ctypes, errno, itertools, threading
libc = ctypes.CDLL(None, use_errno=True)
signal.signal(signal.SIGUSR1, lambda *_: None)"
creates read
runs_on $pid node2
touch end
wait $pid
"#;
    let Some(bed) = Bed::boot("served-read", 2, false) else { return };
    Scenario::start(&bed, "served-read", SCRIPT, &[]).finish();
}
