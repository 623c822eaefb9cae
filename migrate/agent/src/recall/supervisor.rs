//! The process that traces the guest, and answers the calls which its seccomp filter holds. It is a child of init.
//!
//! The [tracer's thread](super::tracing) answers what needs no waiting. It passes each other call to a thread for its kind, whose queue holds at most
//! one call of each thread of the guest.

use std::fs::File;
use std::io::{PipeReader, PipeWriter};
use std::os::fd::{AsFd, AsRawFd};
use std::path::Path;
use std::sync::mpsc::{Sender, channel};

use anyhow::{Context, Result};
use mosix_eligibility::calls::{self, Class, Decision, arguments, filter};
use mosix_eligibility::io_uring;
use mosix_protocol::agent::name_services::NameService;
use mosix_protocol::agent::{HeldCall, Setup, Stay};
use mosix_protocol::shared_memory::Kind;
use mosix_sys::guest_tracer::{self, DIRECTORY};
use mosix_tracer::{Answer, Requests};
use nix::sched::{CloneFlags, setns};

use super::backlog::Waiting;
use super::births::Births;
use super::descriptors::{self, Verdict};
use super::endings::Endings;
use super::forks::Forks;
use super::kernel_files::Need;
use super::kills::{Forwarder, is_of_guest};
use super::listening::{self, Namespaces};
use super::notifier::{Held, Notifier};
use super::starts::Starts;
use super::tracing::{self, Judge};
use super::{
    Surroundings, cpuid, examine, kernel_files, messages, node_sockets, polled_ring, positions, register, served_pipes, status, terms,
    training,
};
use crate::home_memory::{buffers, server};
use crate::network::lookups;
use crate::processes::ancestors::{ignore_terminal_signals, reserve_numbers};
use crate::processes::family::Reporter;
use crate::processes::stat_files;
use crate::sys::{self, Fork};

/// The supervisor's ends of its connections with init and the file server.
pub(super) struct Helpers {
    pub(super) waiting: Waiting,
    pub(super) kills: Forwarder,
    pub(super) family: Reporter,
    pub(super) memory: Option<server::Ends>,
}

/// Forks the supervisor, and returns a pipe that it closes when it has its threads and its socket. `checks_paths`: see [`kernel_files`].
pub(super) fn start(setup: &Setup, surroundings: &Surroundings, helpers: Helpers, checks_paths: bool) -> Result<PipeReader> {
    let (is_ready, ready) = std::io::pipe()?;
    reserve_numbers(setup, setup.pid).context("cannot reserve the guest's PIDs")?;
    if let Fork::Child = sys::fork()? {
        exit(serve(setup, surroundings, helpers, checks_paths, ready));
    }
    Ok(is_ready)
}

/// The kernel kills the guest with its tracer.
fn exit(result: Result<()>) -> ! {
    std::process::exit(i32::from(result.inspect_err(|error| eprintln!("mosix-agent: {error:#}")).is_err()))
}

fn serve(setup: &Setup, surroundings: &Surroundings, helpers: Helpers, checks_paths: bool, ready: PipeWriter) -> Result<()> {
    let Helpers { mut waiting, kills, family, memory } = helpers;
    let own =
        [surroundings.network.as_raw_fd(), waiting.socket().as_raw_fd(), kills.descriptor(), family.as_fd().as_raw_fd(), ready.as_raw_fd()];
    sys::close_all_but(&own.into_iter().chain(memory.iter().flat_map(server::Ends::descriptors)).collect::<Vec<_>>())?;
    // What the guest sends to its own group or session is not for us.
    nix::unistd::setsid()?;
    ignore_terminal_signals()?;
    surroundings.site.into_iter().for_each(|site| cpuid::set_own(site.cpu));
    std::env::set_current_dir(DIRECTORY)?;
    let requests = Requests::listen(Path::new(DIRECTORY)).context("cannot create the socket of the guest's tracer")?;
    let namespaces = Namespaces { guest: File::open("/proc/self/ns/net")?, node: &surroundings.network };
    setns(namespaces.node, CloneFlags::CLONE_NEWNET).context("cannot enter this node's network namespace")?;
    let (is_home, has_network, (notifier, jobs)) = (surroundings.is_home(), setup.network.is_some(), Notifier::new()?);
    let ((others, queued), (signals, queued_signals), (files, queued_files)) = (channel(), channel(), channel());
    let (notifier, forks) = (&notifier, Forks::new(family, is_home).context("cannot choose the PIDs of the guest")?);
    std::thread::scope(|scope| {
        // A signal waits for init, which may itself be waiting for one of the other calls.
        scope.spawn(move || kills.serve(notifier, queued_signals));
        scope.spawn(move || queued_files.into_iter().for_each(|work: FileWork| work.answer(notifier)));
        let (semaphores, server) = memory.map(|ends| ends.into_server(notifier)).unzip();
        server.into_iter().for_each(|server| drop(scope.spawn(server)));
        let paths = checks_paths.then(kernel_files::Lookups::default);
        let sorter = Sorter { has_network, endings: (!is_home).then(Endings::default), paths, semaphores, signals, files, others };
        let tracer = std::thread::Builder::new().name(guest_tracer::NAME.into());
        tracer.spawn_scoped(scope, move || exit(tracing::run(requests, notifier, &jobs, forks, sorter)))?;
        drop(ready);

        let mut starts = Starts::default();
        let is = |call: &Held, number: i64| i64::from(call.number) == number;
        let is_recall = |call: &Held| calls::decide(call.number, &call.arguments, has_network) == Decision::Recall;
        for call in queued {
            match is_home {
                false if is_recall(&call) => answer(notifier, &call, has_network),
                _ if is(&call, libc::SYS_arch_prctl) => {
                    starts.answer(notifier, &call, is_home).into_iter().for_each(|held| recall(notifier, &call, held, libc::EIO))
                }
                _ if is(&call, libc::SYS_lseek) => positions::answer(notifier, &call),
                _ if served_pipes::answer(notifier, &call) => {}
                true if served_pipes::source_of(&call).is_some() => notifier.run(&call),
                false if let Some(held) = terms::as_recall(&call).or_else(|| cpuid::as_recall(&call)) => {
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
        Ok(())
    })
}

/// What needs a file server.
enum FileWork {
    /// See [`status`].
    Correct(Held),
    /// The call is about to open the status of this process.
    Status(Held, i32),
    /// The same for the stat file of a process with this start time.
    Stat(Held, i32, u64),
    /// The call has loaded a program, or mapped code at this address.
    Breakpoints(Held, Option<u64>),
}

impl FileWork {
    fn answer(self, notifier: &Notifier) {
        match self {
            Self::Correct(call) => status::answer(notifier, &call),
            Self::Breakpoints(call, address) => match cpuid::set_breakpoints(call.tid, address) {
                Some(held) => recall(notifier, &call, held, libc::EIO),
                None => notifier.run(&call),
            },
            Self::Stat(call, pid, start_ticks) => {
                stat_files::cover_start(pid, start_ticks);
                notifier.run(&call);
            }
            Self::Status(call, pid) => {
                stat_files::cover_status(pid);
                notifier.run(&call);
            }
        }
    }
}

/// The first look at each held call, on the tracer's thread.
struct Sorter {
    has_network: bool,
    /// `None` at home.
    endings: Option<Endings>,
    paths: Option<kernel_files::Lookups>,
    semaphores: Option<server::Queue>,
    signals: Sender<Held>,
    files: Sender<FileWork>,
    others: Sender<Held>,
}

impl Judge for Sorter {
    fn on_call(&mut self, call: &Held, births: &Births) -> Option<Answer> {
        let number = i64::from(call.number);
        let queue = match calls::decide(call.number, &call.arguments, self.has_network) {
            _ if self.semaphores.as_ref().is_some_and(|semaphores| semaphores.take(call)) => return None,
            _ if buffers::touches_values(call.tid, number, &call.arguments) => &self.others,
            Decision::Recall => &self.others,
            Decision::Exit => return Some(before_end(call.tid, self.endings.as_mut().and_then(|endings| endings.of_exit(call.tid)))),
            Decision::Descriptor if descriptors::may_run_at_once(call) => return Some(Answer::Continue),
            _ if number == libc::SYS_lseek && !positions::is_served(call) => return Some(Answer::Continue),
            Decision::Process(index) if is_or_was_own(call.arguments[index] as i32, births) => return Some(Answer::Continue),
            _ if let Some(need) = self.paths.as_mut().and_then(|paths| paths.examine(call, births)) => match need {
                Need::Home(held) => {
                    return Some(
                        register::add(call.tid, held, libc::EIO).map_or(Answer::Return(-i64::from(libc::EIO)), |()| Answer::Suspend),
                    );
                }
                Need::Status(pid) => return pass_on(&self.files, FileWork::Status(*call, pid)),
                Need::Stat(pid, start_ticks) => return pass_on(&self.files, FileWork::Stat(*call, pid, start_ticks)),
            },
            _ if filter::STAT_CALLS.contains(&number) || filter::STATFS_CALLS.contains(&number) => return Some(Answer::Watch),
            _ if filter::LOOKUP_CALLS.contains(&number) => return Some(Answer::Continue),
            Decision::Datagram if messages::is_one(call) && messages::contents(call) == messages::Contents::default() => {
                return Some(Answer::Continue);
            }
            Decision::Signal => &self.signals,
            _ => &self.others,
        };
        pass_on(queue, *call)
    }

    fn on_success(&mut self, call: &Held, result: u64) -> Option<Answer> {
        match result {
            _ if cpuid::maps_code(call) => pass_on(&self.files, FileWork::Breakpoints(*call, Some(result))),
            0 if !status::correct_at_once(call) => pass_on(&self.files, FileWork::Correct(*call)),
            _ => Some(Answer::Continue),
        }
    }

    fn on_start(&mut self, call: &Held) -> Option<Answer> {
        if cpuid::are_hidden() { pass_on(&self.files, FileWork::Breakpoints(*call, None)) } else { Some(Answer::Continue) }
    }

    fn on_signal(&mut self, tid: i32, signal: i32) -> Answer {
        before_end(tid, self.endings.as_mut().and_then(|endings| endings.of_signal(tid, signal)))
    }
}

/// After a failed recall the C library repeats _exit(2).
fn before_end(tid: i32, recall: Option<HeldCall>) -> Answer {
    if recall.is_some_and(|held| register::add(tid, held, libc::EIO).is_ok()) { Answer::Suspend } else { Answer::Continue }
}

/// Whether a PID is invalid, or that of a process or thread of the guest, which may have ended.
fn is_or_was_own(pid: i32, births: &Births) -> bool {
    pid < 0 || is_of_guest(pid) || births.start_of(pid).is_some() && mosix_sys::procfs::status(pid).is_err()
}

/// The call fails if the thread for it has ended.
fn pass_on<T>(queue: &Sender<T>, call: T) -> Option<Answer> {
    queue.send(call).err().map(|_| Answer::Return(-i64::from(libc::EIO)))
}

/// Lets a call of a guest that is away run, or recalls the guest for it.
pub(crate) fn answer(notifier: &Notifier, call: &Held, has_network: bool) {
    let [first, second, third, _, fifth, sixth] = call.arguments;
    let (tid, name) = (call.tid, calls::name(call.number));
    if buffers::touches_values(tid, call.number.into(), &call.arguments) {
        return recall(notifier, call, HeldCall::new(&name, "a shared value", false), libc::EIO);
    }
    let object = match calls::decide(call.number, &call.arguments, has_network) {
        Decision::Run if cpuid::maps_code(call) => return notifier.answer(call, Answer::Watch),
        Decision::Run | Decision::Listen | Decision::Signal | Decision::Exit => return notifier.run(call),
        Decision::Recall | Decision::Socket | Decision::Clone => Some(String::new()),
        Decision::Process(index) => Some(format!("process {}", call.arguments[index] as i32)),
        Decision::Descriptor => match descriptors::judge(call) {
            Verdict::Run => None,
            Verdict::Fail(errno) => return notifier.fail(call, errno),
            Verdict::Recall(file) => Some(file.display().to_string()),
        },
        Decision::MemoryLock if i64::from(call.number) == libc::SYS_mlockall => examine::memory_lock(tid, 0..u64::MAX),
        Decision::MemoryLock => examine::memory_lock(tid, first..first.saturating_add(second)),
        Decision::Timer => examine::timer(tid, third),
        Decision::SharedMapping => examine::mapping(tid, fifth as i32),
        Decision::Lock => examine::lock(tid, first as i32),
        Decision::Connect => match examine::connection(tid, second, third) {
            Some(path) if is_redirected(call, &path) || training::connect_within(call, Path::new(&path)) => return notifier.succeed(call),
            object => object,
        },
        Decision::Datagram if messages::is_one(call) => messages::object(call, has_network),
        Decision::Datagram => examine::datagram(tid, fifth, sixth, has_network),
        Decision::Ring => (!io_uring::may_enter(tid, call.arguments)).then(String::new),
        Decision::Bind => match examine::socket_name(tid, second, third) {
            Some(examine::Name::Path(path)) if training::may_bind(call, &path) => None,
            name => name.map(|name| name.to_string()),
        },
    };
    let Some(object) = object else { return notifier.run(call) };
    let class = calls::find(call.number).map(|row| row.class);
    // Programs have a way around a call that the kernel lacks; other errors they report.
    let errno = if matches!(class, None | Some(Class::Recall | Class::RecallForGood)) { libc::ENOSYS } else { libc::EIO };
    let unlisted = arguments::unlisted(call.number, &call.arguments);
    let name = unlisted.as_ref().map_or(name.clone(), |argument| format!("{name} with {argument}"));
    let mut held = HeldCall::new(&name, &object, calls::is_for_good(call.number, &call.arguments));
    held.excludes_tracer = calls::excludes_tracer(call.number, &call.arguments);
    // A worker maps its pool's semaphores when it starts, and can then leave with them.
    if Kind::of(&object, 0).is_some() {
        held.stay = Stay::IfRepeated;
    }
    // libuv creates its rings when it starts, and they can move. After its first socket, a program leaves with home's network.
    if [libc::SYS_io_uring_setup, libc::SYS_socket].contains(&call.number.into()) {
        held.stay = Stay::IfRepeated;
    }
    // Most such calls only ask a question. After any other, the check at the stop keeps the process at home.
    if unlisted.is_some() && held.stay != Stay::ForGood {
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
    // First, so that a refusal of home finds the thread suspended.
    notifier.answer(call, Answer::Suspend);
    if let Err(error) = register::add(call.tid, held, errno) {
        eprintln!("mosix-agent: a call that needs the guest's home fails, because it cannot be recorded: {error}");
        notifier.end_suspension(call.tid, errno);
    }
}
