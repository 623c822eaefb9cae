//! The process that answers the calls which the guest's seccomp filter holds. It is a child of init.
//!
//! A packet socket connects it with the restore. The filter's program waits there. The guest's first process installs it before it has children
//! (patch 0024 of CRIU), and sends the listener back. All calls run until a second packet says that CRIU lets the guest go.

use std::collections::BTreeSet;
use std::fs::File;
use std::ops::Range;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::Path;
use std::sync::mpsc;

use anyhow::{Context, Result, ensure};
use mosix_attributes::file_identity::started;
use mosix_eligibility::calls::{self, Class, Decision, filter};
use mosix_eligibility::io_uring;
use mosix_protocol::agent::name_services::NameService;
use mosix_protocol::agent::{HeldCall, Numbers, Placed, Setup, Site, Stay};
use mosix_protocol::shared_memory::Kind;
use mosix_sys::descriptors;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sched::{CloneFlags, setns};
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, recv, send, socketpair};

use super::backlog::Waiting;
use super::handover::Handover;
use super::kills::Forwarder;
use super::listening::{self, Namespaces};
use super::notifier::{ERESTARTNOINTR, Held, Notifier};
use super::register::{self, Ending};
use super::{
    FileLayout, Surroundings, direct_stat, examine, kernel_files, messages, node_sockets, polled_ring, positions, served_pipes, starts,
    terms, training,
};
use crate::home_memory::{HomeMemory, buffers, server};
use crate::network::lookups;
use crate::processes::ancestors::{ignore_terminal_signals, reserve_numbers};
use crate::sys::{self, Fork};

/// CRIU's name of the socket.
const FOR_CRIU: &str = "mosix-filter";
/// The packet that says that CRIU lets the guest go.
const RESUMED: [u8; 1] = [1];
/// `BPF_MAXINSNS` instructions.
const MAX_PROGRAM_BYTES: usize = 4096 * 8;

/// The supervisor's end of the socket, while it lacks the filter's program. That names the guest's PIDs and code, which only the images have.
pub(super) struct PendingProgram {
    socket: OwnedFd,
    site: Site,
    files: FileLayout,
    /// The guest must not load code beyond its baseline.
    pub(super) checks_code: bool,
}

impl PendingProgram {
    /// Whether all programs of the guest get the patch for [`kernel_files`].
    pub(super) fn checks_paths(&self, images_dir: &Path) -> bool {
        !self.site.is_home && self.files.is_root_served && started::is_allowed(images_dir)
    }

    /// `pids` are the guest's processes; `code` is where they make `stat` calls that no patch corrects; `placed` are their served files.
    pub(super) fn send(self, setup: &Setup, pids: &[i32], code: &[Range<u64>], placed: &[Placed], memory: &HomeMemory) -> Result<()> {
        let has_network = setup.network.is_some();
        let program = match (self.site.is_home, has_network) {
            (false, _) if self.files.is_root_served => filter::away_with_stat_calls(code),
            (false, _) => filter::away(),
            (true, true) => filter::at_home(),
            (true, false) => filter::only_signals(),
        };
        let Numbers { first, count } = setup.numbers;
        // A process group whose leader was forked here has no members outside the guest; those that have left have placeholders.
        let end = first.saturating_add(count);
        let own: Vec<_> = [first..end, 1 - end..1 - first].into_iter().chain(pids.iter().map(|pid| *pid..pid + 1)).collect();
        let program = filter::with_exemptions(&program, &own, has_network);
        let pipes = shared_descriptors(&self.files.pipes, placed);
        let needs_thunk = !self.site.is_home && self.files.is_root_served || !placed.is_empty();
        let has_starts = needs_thunk && started::is_allowed(Path::new(&setup.images_dir));
        let program = filter::with_preparations(&program, has_starts, &shared_descriptors(&self.files.shared, placed));
        let program = if pipes.is_empty() { program } else { filter::with_served_pipes(&program, &pipes) };
        let program = filter::with_home_memory(&program, &memory.addresses(Kind::Semaphore), &memory.data_addresses());
        let program = if self.site.is_home { program } else { filter::with_path_questions(&program) };
        let program = if self.checks_code { filter::with_code_mappings(&program) } else { program };
        ensure!(program.len() <= MAX_PROGRAM_BYTES, "the process has too many semaphores for a seccomp filter");
        send(&self.socket, &program, SendFlags::NOSIGNAL).context("cannot pass the seccomp filter to CRIU")?;
        Ok(())
    }
}

/// The file descriptors of the `shared` files, and those that programs commonly make duplicates of them.
fn shared_descriptors(shared: &[(u16, i32)], placed: &[Placed]) -> Vec<i32> {
    let mut fds = BTreeSet::new();
    for (file, access) in shared {
        fds.extend(placed.iter().filter(|placed| placed.file == *file).map(|placed| placed.fd));
        fds.extend((*access != libc::O_WRONLY).then_some(libc::STDIN_FILENO));
        fds.extend([libc::STDOUT_FILENO, libc::STDERR_FILENO].into_iter().filter(|_| *access != libc::O_RDONLY));
    }
    fds.into_iter().collect()
}

/// The supervisor's ends of its connections with init and the file server.
pub(super) struct Helpers {
    pub(super) waiting: Waiting,
    pub(super) kills: Forwarder,
    pub(super) memory: Option<server::Ends>,
}

/// Forks the supervisor, and returns the other end of its socket with CRIU's key for it.
pub(super) fn start(
    setup: &Setup,
    site: Site,
    surroundings: &mut Surroundings,
    helpers: Helpers,
    files: FileLayout,
) -> Result<((String, OwnedFd), PendingProgram)> {
    let (ours, theirs) = socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
    reserve_numbers(setup, setup.pid).context("cannot reserve the guest's PIDs")?;
    let handover = Handover::new(&ours, setup.pid)?;
    if let Fork::Child = sys::fork()? {
        let served = serve(setup, site, &ours, handover, surroundings, helpers);
        std::process::exit(i32::from(served.inspect_err(|error| eprintln!("mosix-agent: {error:#}")).is_err()));
    }
    let program = PendingProgram { socket: ours, site, files, checks_code: false };
    Ok(((FOR_CRIU.to_owned(), theirs), program))
}

/// For a placed job that is about to execute its program: installs the filter as CRIU would.
pub(crate) fn before_exec(ends: &[(String, OwnedFd)]) -> Result<()> {
    let (_, socket) = ends.iter().find(|(key, _)| key == FOR_CRIU).context("the guest has no supervisor of system calls")?;
    let mut program = vec![0; MAX_PROGRAM_BYTES];
    let (length, _) = recv(socket, &mut program[..], RecvFlags::DONTWAIT)?;
    program.truncate(length);
    let Notifier(listener) = Notifier::install(&program).context("cannot install the guest's seccomp filter")?;
    Ok(descriptors::send(socket.as_fd(), listener.as_fd())?)
}

/// For the parent, before CRIU lets the guest go: all later calls are the guest's own.
pub(crate) fn before_resume(ends: &[(String, OwnedFd)]) -> Result<()> {
    for (_, socket) in ends.iter().filter(|(key, _)| key == FOR_CRIU) {
        register::open().context("cannot open the register of held calls")?;
        send(socket, &RESUMED, SendFlags::NOSIGNAL).context("the supervisor of system calls has ended")?;
    }
    Ok(())
}

fn serve(setup: &Setup, site: Site, socket: &OwnedFd, handover: Handover, surroundings: &mut Surroundings, helpers: Helpers) -> Result<()> {
    let (network, patcher) = (&surroundings.network, std::mem::take(&mut surroundings.patcher));
    let Helpers { mut waiting, kills, memory } = helpers;
    let own = [socket.as_raw_fd(), network.as_raw_fd(), waiting.socket().as_raw_fd(), handover.program_read.0.as_raw_fd()];
    sys::close_all_but(
        &own.into_iter().chain(kills.descriptors()).chain(memory.iter().flat_map(server::Ends::descriptors)).collect::<Vec<_>>(),
    )?;
    // What the guest sends to its own group or session is not for us.
    nix::unistd::setsid()?;
    ignore_terminal_signals()?;
    let namespaces = Namespaces { guest: File::open("/proc/self/ns/net")?, node: network };
    setns(network, CloneFlags::CLONE_NEWNET).context("cannot enter this node's network namespace")?;
    let has_network = setup.network.is_some();
    // Holds at most one call of each thread.
    let (queue, queued) = mpsc::channel::<Held>();
    let (signals, queued_signals) = mpsc::channel::<Held>();
    let notifier = &std::sync::OnceLock::<Notifier>::new();
    std::thread::scope(|scope| {
        // A decision may wait for home. Meanwhile further calls must be read, because signals can interrupt them until then. This thread starts
        // now, while new threads get numbers that the guest does not need.
        scope.spawn(|| {
            let mut starts = starts::Starts::new(patcher);
            let is = |call: &Held, number: i64| call.arch == filter::NATIVE_ARCH && i64::from(call.number) == number;
            let is_recall = |call: &Held| calls::decide(call.number, &call.arguments, has_network) == Decision::Recall;
            for (call, notifier) in queued.into_iter().filter_map(|call| Some((call, notifier.get()?))) {
                match site.is_home {
                    _ if is(&call, libc::SYS_arch_prctl) && !is_recall(&call) => {
                        starts.answer(notifier, &call, site.is_home).into_iter().for_each(|held| recall(notifier, &call, held, libc::EIO))
                    }
                    _ if is(&call, libc::SYS_lseek) => positions::answer(notifier, &call),
                    _ if served_pipes::answer(notifier, &call) => {}
                    true if served_pipes::source_of(&call).is_some() => notifier.run(&call),
                    false
                        if call.arch == filter::NATIVE_ARCH
                            && let Some(held) = terms::as_recall(&call) =>
                    {
                        recall(notifier, &call, held, libc::EIO)
                    }
                    true if is(&call, libc::SYS_io_uring_enter) => polled_ring::answer(notifier, &call),
                    true if terms::is_filtered(&call) => node_sockets::answer_filtered(notifier, &call),
                    _ if has_network && is(&call, libc::SYS_listen) => {
                        listening::wait_for_home(&call, &namespaces);
                        notifier.run(&call);
                    }
                    true if [libc::SYS_accept, libc::SYS_accept4].contains(&call.number.into()) => waiting.answer(notifier, &call),
                    true => node_sockets::answer(notifier, &call),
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
        let (semaphores, server) = memory.map(|ends| ends.into_server(notifier)).unzip();
        server.into_iter().for_each(|server| drop(scope.spawn(server)));
        // Dropped at the end of this closure, which ends these threads.
        let (queue, signals) = (queue, signals);
        let Some(listener) = handover.listener(socket)? else { return Ok(()) };
        let notifier = notifier.get_or_init(|| Notifier(listener));
        notifier.read_promptly();
        let (mut is_resumed, mut paths) = (false, kernel_files::Questions::new(setup.numbers));
        loop {
            let Some(call) = notifier.next()? else {
                if is_unused(notifier.0.as_fd()) {
                    return Ok(());
                }
                continue;
            };
            is_resumed = is_resumed || has_resumed(socket);
            match (call.arch == filter::NATIVE_ARCH).then(|| calls::decide(call.number, &call.arguments, has_network)) {
                _ if !is_resumed => notifier.run(&call),
                Some(_) if paths.answer(notifier, &call) => {}
                Some(_) if semaphores.as_ref().is_some_and(|semaphores| semaphores.take(&call)) => {}
                Some(_) if buffers::touches_values(call.tid, call.number.into(), &call.arguments) => queue.send(call)?,
                // New threads must not wait behind other calls.
                Some(Decision::Clone) if examine::clone(call.tid, call.arguments[0]).is_none() => notifier.run(&call),
                Some(Decision::Datagram) if messages::is_one(&call) && messages::contents(&call) == messages::Contents::default() => {
                    notifier.run(&call);
                }
                Some(Decision::Signal) => signals.send(call)?,
                _ => queue.send(call)?,
            }
        }
    })
}

/// Whether the packet of [`before_resume`] has arrived. The listener's may precede it.
fn has_resumed(socket: &OwnedFd) -> bool {
    let mut packet = [0];
    while recv(socket, &mut packet[..], RecvFlags::DONTWAIT).is_ok_and(|(length, _)| length > 0) {}
    packet == RESUMED
}

/// Whether all processes with the filter have ended.
fn is_unused(listener: BorrowedFd<'_>) -> bool {
    let mut fds = [PollFd::new(listener, PollFlags::POLLIN)];
    poll(&mut fds, PollTimeout::ZERO).is_ok() && fds[0].revents().is_some_and(|events| events.contains(PollFlags::POLLHUP))
}

/// Lets a call of a guest that is away run, or recalls the guest for it.
pub(crate) fn answer(notifier: &Notifier, call: &Held, has_network: bool) {
    if call.arch != filter::NATIVE_ARCH {
        eprintln!("mosix-agent: system call {} of a 32-bit program fails: it needs the guest's home, and cannot move", call.number);
        return notifier.fail(call, libc::ENOSYS);
    }
    if let Some(held) = kernel_files::as_recall(call) {
        return recall(notifier, call, held, libc::EIO);
    }
    if direct_stat::is_one(call) {
        return direct_stat::answer(notifier, call).into_iter().for_each(|held| recall(notifier, call, held, libc::EIO));
    }
    let [first, second, third, _, fifth, sixth] = call.arguments;
    let (tid, name) = (call.tid, calls::name(call.number));
    if buffers::touches_values(tid, call.number.into(), &call.arguments) {
        return recall(notifier, call, HeldCall::new(&name, "a shared value", false), libc::EIO);
    }
    let object = match calls::decide(call.number, &call.arguments, has_network) {
        Decision::Run | Decision::Listen | Decision::Signal => return notifier.run(call),
        Decision::Recall | Decision::Socket => Some(String::new()),
        Decision::SharedMapping => examine::mapping(tid, fifth as i32),
        Decision::Lock => examine::lock(tid, first as i32),
        Decision::Connect => match examine::connection(tid, second, third) {
            Some(path) if is_redirected(call, &path) || training::connect_within(call, Path::new(&path)) => return notifier.succeed(call),
            object => object,
        },
        Decision::Datagram if messages::is_one(call) => messages::object(call, has_network),
        Decision::Datagram => examine::datagram(tid, fifth, sixth, has_network),
        Decision::Clone => examine::clone(tid, first),
        Decision::Trace => examine::trace(tid),
        Decision::Ring => (!io_uring::may_enter(tid, call.arguments)).then(String::new),
        Decision::Bind => match examine::socket_name(tid, second, third) {
            Some(examine::Name::Path(path)) if training::may_bind(call, &path) => None,
            name => name.map(|name| name.to_string()),
        },
    };
    let Some(object) = object else { return notifier.run(call) };
    let class = calls::find(call.number).map(|row| row.class);
    // Programs have a way around a call that the kernel lacks; other errors they report.
    let errno = if matches!(class, Some(Class::RecallIf(_))) { libc::EIO } else { libc::ENOSYS };
    let mut held = HeldCall::new(&name, &object, calls::is_for_good(call.number, &call.arguments));
    // A worker maps its pool's semaphores when it starts, and can then leave with them.
    if Kind::of(&object, 0).is_some() {
        held.stay = Stay::IfRepeated;
    }
    // libuv creates its rings when it starts, and they can move. After its first socket, a program leaves with home's network.
    if [libc::SYS_io_uring_setup, libc::SYS_socket].contains(&call.number.into()) {
        held.stay = Stay::IfRepeated;
    }
    recall(notifier, call, held, errno);
}

/// Connects the socket of a held connect(2), if the path is that of a name service.
fn is_redirected(call: &Held, path: &str) -> bool {
    let redirect = |service| lookups::redirect(&examine::duplicate(call.tid, call.arguments[0] as i32)?, service);
    // In a container, the path may lead to another server than home's.
    !terms::published().is_in_container && NameService::at(Path::new(path)).is_some_and(|service| redirect(service).is_ok())
}

fn recall(notifier: &Notifier, call: &Held, held: HeldCall, errno: i32) {
    register::hold(call.tid, held, errno, |ending| match ending {
        Ending::Interrupted => notifier.fail(call, ERESTARTNOINTR),
        Ending::Failed(errno) => notifier.fail(call, errno),
    });
}
