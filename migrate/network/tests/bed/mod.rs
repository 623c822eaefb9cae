//! A home with a neighbour, and a guest's namespace: network namespaces of our own, joined by a cable. All is gone when the test ends.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::AsRawFd as _;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, mpsc};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use mosix_network::{Diversion, Gate, Identity, Options, Peer, Role, Steering, Trust, Valve};
use nix::sched::{CloneFlags, setns, unshare};
use tokio::sync::oneshot;

/// Long enough for any machine: reached only when a test fails.
pub(crate) const PATIENCE: Duration = Duration::from_secs(20);

pub(crate) const HOME4: &str = "10.77.0.1";
pub(crate) const HOME6: &str = "fd77::1";
pub(crate) const AWAY4: &str = "10.77.0.2";
pub(crate) const AWAY6: &str = "fd77::2";
/// Both are also in another network.
pub(crate) const SECOND_HOME4: &str = "10.78.0.1";
pub(crate) const SECOND_HOME6: &str = "fd78::1";
pub(crate) const SECOND_AWAY4: &str = "10.78.0.2";
pub(crate) const SECOND_AWAY6: &str = "fd78::2";

type Work = Box<dyn FnOnce() + Send>;

/// A thread in a network namespace: what it opens is there for good, whoever uses it.
pub(crate) struct Place {
    work: Option<mpsc::Sender<Work>>,
    thread: Option<JoinHandle<()>>,
    pub(crate) tid: i32,
}

impl Place {
    /// In a new namespace; none without the right to make one.
    pub(crate) fn new() -> Option<Self> {
        Self::begin(|| unshare(CloneFlags::CLONE_NEWNET).is_ok())
    }

    pub(crate) fn of(identity: &Identity) -> Self {
        let namespace = identity.namespace().try_clone_to_owned().unwrap();
        Self::begin(move || setns(namespace, CloneFlags::CLONE_NEWNET).is_ok()).unwrap()
    }

    fn begin(enter: impl FnOnce() -> bool + Send + 'static) -> Option<Self> {
        let (work, orders) = mpsc::channel::<Work>();
        let (tell, told) = mpsc::channel();
        let thread = thread::spawn(move || {
            let tid = enter().then(|| nix::unistd::gettid().as_raw());
            tell.send(tid).unwrap();
            orders.into_iter().for_each(|order| order());
        });
        let tid = told.recv().unwrap()?;
        Some(Self { work: Some(work), thread: Some(thread), tid })
    }

    pub(crate) fn run<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        let (tell, told) = mpsc::channel();
        self.work.as_ref().unwrap().send(Box::new(move || drop(tell.send(work())))).unwrap();
        told.recv().expect("the work has panicked")
    }

    /// Whether the kernel has VXLAN.
    pub(crate) fn can_tunnel(&self) -> bool {
        self.run(|| {
            let ip = |arguments: &str| Command::new("ip").args(arguments.split(' ')).status().unwrap().success();
            ip("link add try type vxlan id 1 dstport 9") && ip("link del try")
        })
    }

    pub(crate) fn ip(&self, batch: &str) {
        let batch = batch.to_owned();
        self.run(move || {
            let mut ip = Command::new("ip").args(["-batch", "-"]).stdin(Stdio::piped()).spawn().unwrap();
            ip.stdin.take().unwrap().write_all(batch.as_bytes()).unwrap();
            assert!(ip.wait().unwrap().success(), "{batch}");
        });
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        drop(self.work.take());
        let _panicked = self.thread.take().unwrap().join();
    }
}

/// Home, its neighbour, and a guest of home's at a third node.
pub(crate) struct Bed {
    pub(crate) home: Place,
    pub(crate) neighbour: Place,
    pub(crate) guest: Place,
    pub(crate) diversion: Option<Arc<Diversion>>,
    pub(crate) identity: Arc<Identity>,
    /// Home's end.
    pub(crate) valve: Valve,
    /// The holder's end.
    pub(crate) far_valve: Valve,
    pub(crate) cgroup: PathBuf,
    relays: Vec<(oneshot::Sender<()>, JoinHandle<()>)>,
}

impl Bed {
    /// None if this machine does not let us; says why.
    pub(crate) fn new() -> Option<Self> {
        Self::with(None)
    }

    /// The same; the way between home and the guest's node, which is the neighbour, is trusted, and these are their addresses as members. None also if the kernel has no VXLAN.
    pub(crate) fn trusting(members: [&'static str; 2]) -> Option<Self> {
        let bed = Self::with(Some(members))?;
        let can_tunnel = bed.home.can_tunnel();
        if !can_tunnel {
            println!("skipped: this kernel has no VXLAN");
        }
        can_tunnel.then_some(bed)
    }

    fn with(trusted: Option<[&'static str; 2]>) -> Option<Self> {
        let Some(cgroup) = cgroup() else {
            println!("skipped: no writable cgroup v2 hierarchy");
            return None;
        };
        let (Some(home), Some(neighbour)) = (Place::new(), Place::new()) else {
            println!("skipped: no right to make network namespaces");
            return None;
        };
        neighbour.ip("link set lo up\n");
        home.ip(&format!(
            "link set lo up\nlink add eth0 type veth peer name eth0 netns {}\naddr add {HOME4}/24 dev eth0\naddr add {HOME6}/64 dev eth0 nodad\naddr add {SECOND_HOME4}/24 dev eth0\naddr add {SECOND_HOME6}/64 dev eth0 nodad\nlink set eth0 up\n",
            neighbour.tid
        ));
        neighbour.ip(&format!(
            "addr add {AWAY4}/24 dev eth0\naddr add {AWAY6}/64 dev eth0 nodad\naddr add {SECOND_AWAY4}/24 dev eth0\naddr add {SECOND_AWAY6}/64 dev eth0 nodad\nlink set eth0 up\n"
        ));
        let diversion = home.run(|| Arc::new(Steering::start(&Options::default()).unwrap().divert().unwrap()));
        let (spec, folder) = (diversion.identity(), cgroup.clone());
        let identity = neighbour.run(move || Arc::new(Identity::make(&spec, &folder, trusted.is_some()).unwrap()));
        let trust = |end: usize| trusted.map_or_else(Arc::default, |members| Arc::new(Trust::in_way_to(members[end].parse().unwrap())));
        let (there, back) = (trust(1), trust(0));
        let guest = Place::of(&identity);
        let (valve, far_valve) = (Valve::new(true), Valve::new(true));
        let (one, other) = UnixStream::pair().unwrap();
        let (near, far) = ((diversion.clone(), valve.clone()), (identity.clone(), far_valve.clone()));
        // Threads are born where their parent is: each end must be at its node.
        let relays = vec![
            home.run(|| relay(one, async move |stream| near.0.relay(stream, &near.1, there).await)),
            neighbour.run(|| relay(other, async move |stream| far.0.relay(stream, &far.1, back).await)),
        ];
        Some(Self { home, neighbour, guest, diversion: Some(diversion), identity, valve, far_valve, cgroup, relays })
    }

    pub(crate) fn diversion(&self) -> &Diversion {
        self.diversion.as_ref().unwrap()
    }

    pub(crate) fn open(&self) {
        self.diversion().switch(Gate::On).unwrap();
    }

    /// A direct way between the guest and home's neighbour, from this address of home to that of the neighbour.
    pub(crate) fn go_direct(&self, addresses: [&str; 2]) -> Direct {
        let [home, neighbour]: [IpAddr; 2] = addresses.map(|ip| ip.parse().unwrap());
        let shortcut = self.neighbour.run(move || Steering::start(&Options::default()).unwrap().shorten(home, neighbour).unwrap().unwrap());
        self.identity.allow_bypasses([home], [neighbour]);
        let (identity, (leave, left)) = (self.identity.clone(), oneshot::channel());
        let thread = thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            runtime.block_on(async {
                let (one, other) = tokio::net::UnixStream::pair().unwrap();
                let order = async {
                    let _dropped = left.await;
                    identity.leave_bypasses().await;
                };
                // The stream is closed when the guest's end has ended.
                let (bypass, relay, ()) = tokio::join!(
                    identity.bypass(Peer::Member { home, member: neighbour }, one, Role::Caller, Arc::default()),
                    shortcut.relay(other, Arc::default()),
                    order
                );
                bypass.unwrap();
                relay.unwrap();
            });
        });
        Direct { leave: Some(leave), thread: Some(thread) }
    }

    /// Packets that home has carried between the guest and others.
    pub(crate) fn carried(&self) -> u64 {
        let table = self.home.run(|| std::fs::read_to_string("/proc/thread-self/net/dev").unwrap());
        let row = table.lines().find_map(|line| line.trim().strip_prefix("mosix0:")).unwrap();
        let numbers: Vec<u64> = row.split_ascii_whitespace().map(|number| number.parse().unwrap()).collect();
        numbers[1] + numbers[9]
    }

    /// Starts a program as a guest.
    pub(crate) fn program(&self, path: &str, arguments: &[&str]) -> Program {
        let namespace = format!("--net=/proc/{}/fd/{}", std::process::id(), self.identity.namespace().as_raw_fd());
        let mut command = Command::new("nsenter");
        command.arg(namespace).args(["sh", "-c", "echo 0 > $0/cgroup.procs && exec \"$@\""]).arg(&self.cgroup);
        let mut child = command.arg(path).args(arguments).stdout(Stdio::piped()).spawn().unwrap();
        let told = BufReader::new(child.stdout.take().unwrap());
        Program { child, told }
    }

    /// Ends the way to the group, as when it has come home or a move is given up.
    pub(crate) fn end(&mut self) {
        let (diversion, relays) = (self.diversion.take(), std::mem::take(&mut self.relays));
        self.home.run(move || {
            stop(relays);
            drop(diversion);
        });
    }
}

impl Drop for Bed {
    fn drop(&mut self) {
        self.end();
        let _gone = std::fs::remove_dir(&self.cgroup);
    }
}

/// A direct way. Dropped, it is left in order.
pub(crate) struct Direct {
    leave: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl Drop for Direct {
    fn drop(&mut self) {
        drop(self.leave.take());
        let ended = self.thread.take().unwrap().join();
        assert!(ended.is_ok() || thread::panicking(), "the direct way did not end as it should");
    }
}

/// Runs one end of the tunnel in a thread, until it is told to stop.
fn relay<T: std::fmt::Debug>(
    stream: UnixStream,
    end: impl AsyncFnOnce(tokio::net::UnixStream) -> T + Send + 'static,
) -> (oneshot::Sender<()>, JoinHandle<()>) {
    let (stop, stopped) = oneshot::channel();
    let thread = thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            stream.set_nonblocking(true).unwrap();
            tokio::select! {
                ended = end(tokio::net::UnixStream::from_std(stream).unwrap()) => println!("one end: {ended:?}"),
                _ = stopped => {}
            };
        });
    });
    (stop, thread)
}

fn stop(relays: Vec<(oneshot::Sender<()>, JoinHandle<()>)>) {
    for (stop, thread) in relays {
        let _has_ended = stop.send(());
        thread.join().unwrap();
    }
}

pub(crate) fn cgroup() -> Option<PathBuf> {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    let mounts = std::fs::read_to_string("/proc/self/mountinfo").ok()?;
    let line = mounts.lines().find(|line| line.contains(" - cgroup2 "))?;
    let name = format!("network-test-{}-{}", std::process::id(), NEXT.fetch_add(1, Ordering::SeqCst));
    let folder = Path::new(line.split(' ').nth(4)?).join(name);
    std::fs::create_dir(&folder).ok().map(|()| folder)
}

/// The test program.
pub(crate) struct Program {
    child: Child,
    told: BufReader<ChildStdout>,
}

impl Program {
    pub(crate) fn line(&mut self) -> String {
        let mut line = String::new();
        self.told.read_line(&mut line).unwrap();
        line.trim_end().to_owned()
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        let _gone = self.child.kill();
        let _status = self.child.wait();
    }
}

/// Takes connections and sends back what comes, each to its end.
pub(crate) fn echo(listener: TcpListener) {
    thread::spawn(move || {
        for stream in listener.incoming() {
            let Ok(mut stream) = stream else { return };
            thread::spawn(move || {
                let mut reader = stream.try_clone().unwrap();
                let _ended = std::io::copy(&mut reader, &mut stream);
            });
        }
    });
}

pub(crate) fn connect(to: SocketAddr) -> std::io::Result<TcpStream> {
    let stream = TcpStream::connect_timeout(&to, PATIENCE)?;
    stream.set_read_timeout(Some(PATIENCE))?;
    stream.set_write_timeout(Some(PATIENCE))?;
    Ok(stream)
}

/// Sends many bytes and expects them back, while they are being sent.
pub(crate) fn talk(stream: &mut TcpStream, bytes: usize) {
    let message: Vec<u8> = (0..bytes).map(|at| (at * 31 % 251) as u8).collect();
    let (mut writer, copy) = (stream.try_clone().unwrap(), message.clone());
    let writing = thread::spawn(move || writer.write_all(&copy).unwrap());
    let mut answer = vec![0; bytes];
    stream.read_exact(&mut answer).unwrap_or_else(|error| panic!("{bytes} bytes from {:?}: {error}", stream.peer_addr()));
    writing.join().unwrap();
    assert!(answer == message, "what came back is not what was sent");
}

pub(crate) fn datagrams(at: IpAddr) -> UdpSocket {
    let socket = UdpSocket::bind((at, 0)).unwrap();
    socket.set_read_timeout(Some(PATIENCE)).unwrap();
    socket
}
