//! The process that answers the calls which the guest's seccomp filter holds. It is a child of init.
//!
//! A packet socket connects it with the restore. The filter's program waits there. The guest's first process installs it before it has children
//! (patch 0024 of CRIU), and sends the listener back. All calls run until a second packet says that CRIU lets the guest go.

use std::fs::{self, File};
use std::io::{IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::ops::Range;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::sync::mpsc;

use anyhow::{Context, Result};
use mosix_eligibility::calls::{self, Class, Decision, filter};
use mosix_protocol::agent::{HeldCall, Numbers, Setup, Site, Stay};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sched::{CloneFlags, setns};
use rustix::net::{
    AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage, SendFlags, SocketFlags,
    SocketType, recv, recvmsg, send, sendmsg, socketpair,
};

use super::backlog::Waiting;
use super::kills::Forwarder;
use super::listening::{self, Namespaces};
use super::notifier::{ERESTARTNOINTR, Held, Notifier};
use super::register::{self, Ending};
use super::{abstract_names, direct_stat, examine};
use crate::processes::ancestors::{ignore_terminal_signals, reserve_numbers};
use crate::sys::{self, Fork};

/// Name of the socket for a CRIU that installs the filter, and for one that must inherit it.
const FOR_CRIU: &str = "mosix-filter";
const FOR_PARENT: &str = "mosix-inherited-filter";
/// `BPF_MAXINSNS` instructions.
const MAX_PROGRAM_BYTES: usize = 4096 * 8;

/// The supervisor's end of the socket, while it lacks the filter's program. That names the guest's PIDs and code, which only the images have.
pub(super) struct PendingProgram {
    socket: OwnedFd,
    site: Site,
    /// Files have other device numbers than at home.
    is_root_served: bool,
}

impl PendingProgram {
    /// `pids` are the guest's processes; `code` is where they make `stat` calls that no patch corrects.
    pub(super) fn send(self, setup: &Setup, pids: &[i32], code: &[Range<u64>]) -> Result<()> {
        let has_network = setup.network.is_some();
        let program = match (self.site.is_home, has_network) {
            (false, _) if self.is_root_served => filter::away_with_stat_calls(code),
            (false, _) => filter::away(),
            (true, true) => filter::at_home(),
            (true, false) => filter::only_signals(),
        };
        let Numbers { first, count } = setup.numbers;
        // A process group whose leader was forked here has no members outside the guest; those that have left have placeholders.
        let end = first.saturating_add(count);
        let own: Vec<_> = [first..end, 1 - end..1 - first].into_iter().chain(pids.iter().map(|pid| *pid..pid + 1)).collect();
        let program = filter::with_exemptions(&program, &own, has_network);
        send(&self.socket, &program, SendFlags::NOSIGNAL).context("cannot pass the seccomp filter to CRIU")?;
        Ok(())
    }
}

/// Forks the supervisor, and returns the other end of its socket with CRIU's key for it.
pub(super) fn start(
    setup: &Setup,
    site: Site,
    network: File,
    waiting: Waiting,
    kills: Forwarder,
    is_root_served: bool,
) -> Result<((String, OwnedFd), Option<PendingProgram>)> {
    let (ours, theirs) = socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
    reserve_numbers(setup, setup.pid).context("cannot keep the guest's numbers free")?;
    if let Fork::Child = sys::fork()? {
        let served = serve(setup, site, &ours, &network, waiting, &kills);
        std::process::exit(i32::from(served.inspect_err(|error| eprintln!("mosix-agent: {error:#}")).is_err()));
    }
    let program = PendingProgram { socket: ours, site, is_root_served };
    if site.criu_installs_filter {
        return Ok(((FOR_CRIU.to_owned(), theirs), Some(program)));
    }
    // CRIU starts before the images arrive.
    program.send(setup, &[setup.pid], &[])?;
    Ok(((FOR_PARENT.to_owned(), theirs), None))
}

/// For the process that is about to start CRIU: installs the filter if CRIU cannot.
pub(crate) fn before_restore(ends: &[(String, OwnedFd)]) -> Result<()> {
    let Some((_, socket)) = ends.iter().find(|(key, _)| key == FOR_PARENT) else { return Ok(()) };
    let mut program = vec![0; MAX_PROGRAM_BYTES];
    let (length, _) = recv(socket, &mut program[..], RecvFlags::DONTWAIT)?;
    program.truncate(length);
    let Notifier(listener) = Notifier::install(&program).context("cannot install the guest's seccomp filter")?;
    let (listeners, mut space) = ([listener.as_fd()], [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))]);
    let mut control = SendAncillaryBuffer::new(&mut space);
    control.push(SendAncillaryMessage::ScmRights(&listeners));
    sendmsg(socket, &[IoSlice::new(&[0])], &mut control, SendFlags::NOSIGNAL)?;
    Ok(())
}

/// For the same process, before CRIU lets the guest go: all later calls are the guest's own.
pub(crate) fn before_resume(ends: &[(String, OwnedFd)]) -> Result<()> {
    for (_, socket) in ends.iter().filter(|(key, _)| key == FOR_CRIU || key == FOR_PARENT) {
        register::open().context("cannot open the register of held calls")?;
        send(socket, &[1], SendFlags::NOSIGNAL).context("the supervisor of system calls has ended")?;
    }
    Ok(())
}

fn serve(setup: &Setup, site: Site, socket: &OwnedFd, network: &File, mut waiting: Waiting, kills: &Forwarder) -> Result<()> {
    sys::close_all_but(&[&[socket.as_raw_fd(), network.as_raw_fd(), waiting.socket().as_raw_fd()], &kills.descriptors()[..]].concat())?;
    // What the guest sends to its own group or session is not for us.
    nix::unistd::setsid()?;
    ignore_terminal_signals()?;
    let namespaces = Namespaces { guest: File::open("/proc/self/ns/net")?, node: network };
    setns(network, CloneFlags::CLONE_NEWNET).context("cannot enter this node's network namespace")?;
    let restorer = fs::metadata(&setup.criu).ok().filter(|_| !site.criu_installs_filter).map(|found| (found.dev(), found.ino()));
    let is_restorer = |tid| restorer.is_some() && fs::metadata(format!("/proc/{tid}/exe")).ok().map(|it| (it.dev(), it.ino())) == restorer;
    let has_network = setup.network.is_some();
    // Holds at most one call of each thread.
    let (queue, queued) = mpsc::channel::<Held>();
    let (signals, queued_signals) = mpsc::channel::<Held>();
    let notifier = &std::sync::OnceLock::new();
    std::thread::scope(|scope| {
        // A decision may wait for home. Meanwhile further calls must be read, because signals can interrupt them until then. This thread starts
        // now, while new threads get numbers that the guest does not need.
        scope.spawn(|| {
            for (call, notifier) in queued.into_iter().filter_map(|call| Some((call, notifier.get()?))) {
                match site.is_home {
                    _ if is_restorer(call.tid) => Notifier::run(notifier, &call),
                    _ if has_network && call.arch == filter::NATIVE_ARCH && i64::from(call.number) == libc::SYS_listen => {
                        listening::wait_for_home(&call, &namespaces);
                        notifier.run(&call);
                    }
                    true if [libc::SYS_accept, libc::SYS_accept4].contains(&call.number.into()) => waiting.answer(notifier, &call),
                    true => abstract_names::answer(notifier, &call),
                    false => answer(notifier, &call, has_network),
                }
            }
        });
        // A signal waits for init, which may itself be waiting for one of the other calls.
        scope.spawn(move || {
            if let (Ok(first), Some(notifier)) = (queued_signals.recv(), notifier.get()) {
                kills.serve(notifier, first, &queued_signals);
            }
        });
        // Dropped at the end of this closure, which ends these threads.
        let (queue, signals) = (queue, signals);
        let Some(listener) = take_listener(socket)? else { return Ok(()) };
        let notifier = notifier.get_or_init(|| Notifier(listener));
        notifier.read_promptly();
        let mut is_resumed = false;
        loop {
            let Some(call) = notifier.next()? else {
                if is_unused(notifier.0.as_fd()) {
                    return Ok(());
                }
                continue;
            };
            is_resumed = is_resumed || recv(socket, &mut [0][..], RecvFlags::DONTWAIT).is_ok();
            match (call.arch == filter::NATIVE_ARCH).then(|| calls::decide(call.number, &call.arguments, has_network)) {
                _ if !is_resumed => notifier.run(&call),
                // New threads must not wait behind other calls.
                Some(Decision::Clone) if examine::clone(call.tid, call.arguments[0]).is_none() => notifier.run(&call),
                Some(Decision::Signal) if !is_restorer(call.tid) => signals.send(call)?,
                _ => queue.send(call)?,
            }
        }
    })
}

/// `None`: the restore was given up before.
fn take_listener(socket: &OwnedFd) -> Result<Option<OwnedFd>> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    match recvmsg(socket, &mut [IoSliceMut::new(&mut [0])], &mut control, RecvFlags::CMSG_CLOEXEC) {
        Err(rustix::io::Errno::CONNRESET) => return Ok(None),
        result => result?,
    };
    Ok(control.drain().find_map(|message| if let RecvAncillaryMessage::ScmRights(mut all) = message { all.next() } else { None }))
}

/// Whether all processes with the filter have ended.
fn is_unused(listener: BorrowedFd<'_>) -> bool {
    let mut fds = [PollFd::new(listener, PollFlags::POLLIN)];
    poll(&mut fds, PollTimeout::ZERO).is_ok() && fds[0].revents().is_some_and(|events| events.contains(PollFlags::POLLHUP))
}

fn answer(notifier: &Notifier, call: &Held, has_network: bool) {
    if call.arch != filter::NATIVE_ARCH {
        eprintln!("mosix-agent: system call {} of a 32-bit program fails: it needs the guest's home, and cannot move", call.number);
        return notifier.fail(call, libc::ENOSYS);
    }
    if direct_stat::is_one(call) {
        return direct_stat::answer(notifier, call).into_iter().for_each(|held| recall(notifier, call, held, libc::EIO));
    }
    let [first, second, third, _, fifth, sixth] = call.arguments;
    let (tid, name) = (call.tid, calls::name(call.number));
    let object = match calls::decide(call.number, &call.arguments, has_network) {
        Decision::Run | Decision::Listen | Decision::Signal => return notifier.run(call),
        Decision::Recall | Decision::Socket => Some(String::new()),
        Decision::SharedMapping => examine::mapping(tid, fifth as i32),
        Decision::Lock => examine::lock(tid, first as i32),
        Decision::Connect => examine::connection(tid, second, third),
        Decision::Datagram => examine::datagram(tid, fifth, sixth, has_network),
        Decision::Clone => examine::clone(tid, first),
        Decision::Bind => examine::socket_name(tid, second, third).map(|name| name.to_string()),
    };
    let Some(object) = object else { return notifier.run(call) };
    let class = calls::find(call.number).map(|row| row.class);
    // Programs have a way around a call that the kernel lacks; other errors they report.
    let errno = if matches!(class, Some(Class::RecallIf(_))) { libc::EIO } else { libc::ENOSYS };
    let mut held = HeldCall::new(&name, &object, calls::is_for_good(call.number, &call.arguments));
    // A pool that is made by fork(2) removes the names of its semaphores at once, and can then move as a whole.
    if object.starts_with("/dev/shm/sem.") {
        held.stay = Stay::IfRepeated;
    }
    recall(notifier, call, held, errno);
}

fn recall(notifier: &Notifier, call: &Held, held: HeldCall, errno: i32) {
    register::hold(call.tid, held, errno, |ending| match ending {
        Ending::Interrupted => notifier.fail(call, ERESTARTNOINTR),
        Ending::Failed(errno) => notifier.fail(call, errno),
    });
}
