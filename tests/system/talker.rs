//! Programs that talk over the network and check every byte that comes back: a server, which is one process with threads, and clients.

use std::ffi::OsString;
use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fs, thread};

use mosix_lab::Child;

use crate::bed::{self, Bed, eventually};
use crate::counter::STATUS;

/// Variable with what the program is to do; without it the test below does nothing.
const ROLE: &str = "MOSIX_TEST_TALKER";
/// Variable with the name of its files.
const FILE: &str = "MOSIX_TEST_TALKER_FILE";
/// Longest message.
const MOST_BYTES: usize = 100_000;
/// Between two messages: moves are to be tested, not the machine.
const PAUSE: Duration = Duration::from_millis(2);
/// A datagram that got no answer in this time is lost.
const LOST: Duration = Duration::from_millis(500);

/// What a client does, over and over.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Habit {
    /// One connection for its whole life.
    Steady,
    /// A connection for each message.
    Fresh,
    /// Datagrams from a connected socket. Some may be lost; none may be refused or wrong.
    Datagrams,
}

impl Habit {
    fn name(self) -> &'static str {
        match self {
            Self::Steady => "steady",
            Self::Fresh => "fresh",
            Self::Datagrams => "datagrams",
        }
    }
}

/// Not a test: the program.
#[test]
fn talker_program() {
    let (Ok(role), Some(file)) = (std::env::var(ROLE), std::env::var_os(FILE).map(PathBuf::from)) else { return };
    let (role, address) = role.split_once(' ').unwrap();
    let address: SocketAddr = address.parse().unwrap();
    if role == "late" {
        while !file.with_extension("go").exists() {
            thread::sleep(Duration::from_millis(10));
        }
    }
    if matches!(role, "server" | "late") {
        serve(address, &file);
    }
    let result = match role {
        "steady" => steady(address, &file),
        "fresh" => fresh(address, &file),
        _ => datagrams(address, &file),
    };
    if let Err(why) = result {
        fs::write(file.with_extension("bad"), why).unwrap();
        std::process::exit(1);
    }
    std::process::exit(STATUS);
}

fn serve(address: SocketAddr, file: &Path) -> ! {
    let listener = TcpListener::bind(address).unwrap();
    let socket = UdpSocket::bind(address).unwrap();
    thread::spawn(move || {
        let mut buffer = vec![0; 1 << 16];
        loop {
            let (length, from) = socket.recv_from(&mut buffer).unwrap();
            socket.send_to(&buffer[..length], from).unwrap();
        }
    });
    thread::spawn(move || {
        for connection in listener.incoming() {
            let mut connection = connection.unwrap();
            thread::spawn(move || {
                let mut buffer = vec![0; 1 << 16];
                // A client may end as it likes.
                while let Ok(length @ 1..) = connection.read(&mut buffer) {
                    if connection.write_all(&buffer[..length]).is_err() {
                        break;
                    }
                }
            });
        }
    });
    fs::write(file.with_extension("ready"), "").unwrap();
    while !file.with_extension("stop").exists() {
        thread::sleep(Duration::from_millis(10));
    }
    std::process::exit(STATUS)
}

/// Talks until it is told to stop; notes how far it is.
fn repeat(file: &Path, mut round: impl FnMut(&[u8]) -> Result<(), String>) -> Result<(), String> {
    let mut message = Vec::new();
    let (mut longest, mut before) = (Duration::ZERO, Instant::now());
    for number in 1_u64.. {
        // Most are short, some longer than any queue.
        let length = if number % 16 == 0 { MOST_BYTES } else { 1 + (number as usize * 37) % 900 };
        message.clear();
        message.extend((0..length as u64).map(|at| (number.wrapping_mul(0x9e37_79b9) >> (at % 24)) as u8 ^ at as u8));
        round(&message).map_err(|why| format!("message {number} of {length} bytes: {why}"))?;
        longest = longest.max(before.elapsed());
        before = Instant::now();
        fs::write(file.with_extension("count"), format!("{number} {}", longest.as_millis())).unwrap();
        if file.with_extension("stop").exists() {
            break;
        }
        thread::sleep(PAUSE);
    }
    Ok(())
}

fn exchange(connection: &mut TcpStream, message: &[u8]) -> Result<(), String> {
    let mut answer = vec![0; message.len()];
    let mut reader = connection.try_clone().map_err(|error| error.to_string())?;
    thread::scope(|scope| {
        let writing = scope.spawn(|| connection.write_all(message));
        reader.read_exact(&mut answer).map_err(|error| format!("reading: {error}"))?;
        writing.join().unwrap().map_err(|error| format!("writing: {error}"))
    })?;
    if answer == message { Ok(()) } else { Err("the answer is another one".into()) }
}

fn connect(address: SocketAddr) -> Result<TcpStream, String> {
    let connection = TcpStream::connect(address).map_err(|error| format!("connecting: {error}"))?;
    connection.set_nodelay(true).unwrap();
    Ok(connection)
}

fn steady(address: SocketAddr, file: &Path) -> Result<(), String> {
    let mut connection = connect(address)?;
    let ends = |connection: &TcpStream| (connection.local_addr().unwrap(), connection.peer_addr().unwrap());
    let before = ends(&connection);
    repeat(file, |message| {
        exchange(&mut connection, message)?;
        if ends(&connection) == before { Ok(()) } else { Err(format!("its ends are {:?}, not {before:?}", ends(&connection))) }
    })
}

fn fresh(address: SocketAddr, file: &Path) -> Result<(), String> {
    repeat(file, |message| exchange(&mut connect(address)?, message))
}

fn datagrams(address: SocketAddr, file: &Path) -> Result<(), String> {
    let any = if address.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
    let socket = UdpSocket::bind(any).unwrap();
    socket.connect(address).map_err(|error| format!("connecting: {error}"))?;
    socket.set_read_timeout(Some(LOST)).unwrap();
    let mut answer = vec![0; 1 << 16];
    let mut lost = 0;
    repeat(file, |message| {
        let message = &message[..message.len().min(60_000)];
        socket.send(message).map_err(|error| format!("sending: {error}"))?;
        loop {
            match socket.recv(&mut answer) {
                Ok(length) if answer[..length] == *message => return Ok(()),
                // The answer to one that was given up.
                Ok(_) if lost > 0 => {}
                Ok(_) => return Err("the answer is another one".into()),
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    lost += 1;
                    fs::write(file.with_extension("lost"), lost.to_string()).unwrap();
                    return Ok(());
                }
                Err(error) => return Err(format!("receiving: {error}")),
            }
        }
    })
}

/// One that runs on a node.
pub(crate) struct Talker {
    pub(crate) child: Child,
    file: PathBuf,
}

impl Talker {
    /// A server for TCP and UDP, once it listens.
    pub(crate) fn server(bed: &Bed, node: usize, mark: &str, address: &str) -> Self {
        let server = Self::start(bed, node, mark, &format!("server {address}"));
        server.wait_until_ready();
        server
    }

    /// One on `node1` that has no socket until it is told to [`Self::begin`].
    pub(crate) fn late_server(bed: &Bed, mark: &str, address: &str) -> Self {
        Self::start(bed, 0, mark, &format!("late {address}"))
    }

    pub(crate) fn begin(&self) {
        fs::write(self.file.with_extension("go"), "").unwrap();
        self.wait_until_ready();
    }

    fn wait_until_ready(&self) {
        let ready = self.file.with_extension("ready");
        eventually("the server listens", || if ready.exists() { Ok(()) } else { Err("it does not".into()) });
    }

    /// A client on the node with this index, once it has had an answer.
    pub(crate) fn client(bed: &Bed, node: usize, habit: Habit, address: &str) -> Self {
        let mark = format!("{}-{node}-{}", habit.name(), address.replace(['[', ']', ':', '.'], "_"));
        let client = Self::start(bed, node, &mark, &format!("{} {address}", habit.name()));
        client.assert_goes_on();
        client
    }

    fn start(bed: &Bed, node: usize, mark: &str, role: &str) -> Self {
        let file = bed.common_file(mark);
        let argv: Vec<OsString> =
            vec![std::env::current_exe().unwrap().into(), "--exact".into(), "talker::talker_program".into(), "--nocapture".into()];
        let exec = bed.program(mark, argv).env(ROLE, role).env(FILE, &file);
        Self { child: bed.start_on(node, exec), file }
    }

    /// Pid at home.
    pub(crate) fn pid(&self) -> i32 {
        self.child.pid()
    }

    /// Messages that were answered, and the longest time from one answer to the next, ms.
    pub(crate) fn progress(&self) -> (u64, u64) {
        let text = fs::read_to_string(self.file.with_extension("count")).unwrap_or_default();
        let mut numbers = text.split(' ').filter_map(|number| number.parse().ok());
        (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0))
    }

    fn assert_right(&self) {
        let bad = fs::read_to_string(self.file.with_extension("bad"));
        assert!(bad.is_err(), "{}: {}", self.file.display(), bad.unwrap());
    }

    /// It gets answers, and has had no wrong one.
    pub(crate) fn assert_goes_on(&self) {
        let (before, _) = self.progress();
        eventually("a client gets answers", || {
            self.assert_right();
            let (now, _) = self.progress();
            // The first may have been under way before.
            if now > before + 1 { Ok(()) } else { Err(format!("{} has {now} of them", self.file.display())) }
        });
    }

    /// Has it end.
    pub(crate) fn finish(mut self) {
        fs::write(self.file.with_extension("stop"), "").unwrap();
        let status = bed::status(&mut self.child);
        self.assert_right();
        assert_eq!(status.code(), Some(STATUS), "{}", self.file.display());
        let lost = fs::read_to_string(self.file.with_extension("lost")).unwrap_or_default();
        println!("{}: answers and longest gap {:?} {lost}", self.file.display(), self.progress());
    }
}
