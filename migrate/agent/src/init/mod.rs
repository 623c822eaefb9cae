//! Pid 1 of the guest's namespaces: sets the [`scene`], then one event loop for home's orders, the guest's output ([`flow`]), its processes ([`society`]),
//! its fate, and its leaving ([`leave`]).

use std::collections::VecDeque;
use std::fs::File;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail};
use mosix_criu::freezer::Freezer;
use mosix_criu::freezer::Moment;
use mosix_criu::images::limits::Limits;
use mosix_criu::images::numbers_in;
use mosix_criu::images::{sockets, written};
use mosix_protocol::agent::{
    Carried, DumpStep, End, FromAgent, Modes, Patience, ProtocolError, Reach, Setup, SkeletonSpec, Supply, ToAgent, Trees, Window,
};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::pty::PtyMaster;
use nix::sys::signal::{Signal, kill, killpg};
use nix::sys::signalfd::SignalFd;
use nix::unistd::{Pid, setsid};

use crate::channels::channel::{Channel, Output};
use crate::channels::credit::Credit;
use crate::channels::pty;
use crate::channels::pty::{Heard, Terminal};
use crate::channels::terminal_readers::{self, Watch};
use crate::control::Control;
use crate::files::node_files::{relocated, relocated_skeleton};
use crate::files::served::Files;
use crate::files::unnamed;
use crate::launch::Home;
use crate::migration::criu_dump;
use crate::migration::lazy_memory::Rest;
use crate::migration::userfaultfd_keeper::Keeper;
use crate::network::datagrams::Datagrams;
use crate::network::listener::Listener;
use crate::processes::ancestors;
use crate::processes::descendants::Tree;
use crate::processes::parent::{Link, ParentNews, ParentOrder};
use crate::processes::pid_range::Cursor;
use crate::processes::proxies::Proxies;
use crate::processes::scan::{Census, LEAST_PAUSE, Look, MOST_PAUSE};
use crate::recall::{Recalls, Surroundings};
use crate::sys;

/// What a process had written to an output, which others have, too, when it went on by itself.
struct LastWords {
    pid: i32,
    id: u16,
    /// So much of it is still in the pipe.
    bytes: usize,
}

/// Orders that are kept while a dump is under way; mosix-shim keeps them itself.
const MAX_POSTPONED: usize = 64;
/// Processes of which home is told at a time. Those beyond live as well, but home has no stub of them until others have ended.
const MAX_TOLD: usize = 512;

mod callers;
mod ends;
mod flow;
mod leave;
mod loans;
mod news;
mod processes;
mod scene;
mod society;

use news::News;
use processes::Parent;
use scene::{Ends, open_ends, set_scene, start_files, start_keeper, watch_children};

pub(crate) fn run(control: UnixStream, home: Home, mut setup: Setup, trees: Trees, surroundings: Surroundings) -> Result<()> {
    nix::sys::prctl::set_pdeathsig(Signal::SIGKILL)?;
    setsid()?;
    set_scene(&setup)?;
    let children = watch_children()?;
    // Before anything is looked for in these folders.
    let (files, ends_of_files) = start_files(&mut setup, trees, home)?;
    let (recalls, filter_socket) = Recalls::start(&setup, surroundings)?;
    let terminal = setup.tty.clone().map(Terminal::open).transpose()?;
    let Ends { channels, listeners, datagrams, of_guest: mut guest_ends } = open_ends(&mut setup)?;
    if let Some(terminal) = &terminal {
        guest_ends.extend(terminal.external()?);
    }
    let freezer = Freezer::create(&setup.freezer)?;
    let keeper = start_keeper(&setup)?;
    guest_ends.extend(ends_of_files);
    guest_ends.extend(filter_socket);
    let link = ancestors::start(&setup, terminal.as_ref(), guest_ends)?;
    let mut agent = Agent {
        setup,
        control: Control::new(control),
        link: Some(link),
        children,
        terminal,
        terminal_credit: Credit::default(),
        places: Vec::new(),
        unnamed: Vec::new(),
        channels,
        files,
        listeners,
        datagrams,
        freezer,
        watch: None,
        carried: Carried::default(),
        phase: Phase::Waiting,
        ended: None,
        tree: Tree::default(),
        census: Census::default(),
        cursor: None,
        look_due: Instant::now(),
        look_pause: LEAST_PAUSE,
        patience: Patience::default(),
        last_words: Vec::new(),
        postponed: VecDeque::new(),
        news: News::default(),
        may_lend: false,
        may_lend_sockets: false,
        typed: Vec::new(),
        keeper,
        rest: None,
        limits: None,
        proxies: Proxies::default(),
        parent: Parent::default(),
        recalls,
    };
    agent.reserve([]);
    // Else it is ready when CRIU waits.
    if agent.setup.supply == Supply::Images {
        agent.ready()?;
    }
    while agent.phase != Phase::Over {
        agent.step()?;
    }
    Ok(())
}

/// Where the guest is in its life here.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// Namespaces stand, no images yet.
    Waiting,
    /// CRIU works or waits for the word.
    Restoring,
    /// The guest runs.
    Running,
    /// Dumped and frozen.
    Held,
    /// Nothing left to do.
    Over,
}

struct Agent {
    setup: Setup,
    control: Control,
    /// `None` once the parent has ended.
    link: Option<Link>,
    children: SignalFd,
    terminal: Option<Terminal>,
    terminal_credit: Credit,
    /// Keep the numbers free that the guest's own pseudo-terminals are to have, until they are made.
    places: Vec<PtyMaster>,
    /// The guest's files without a name, until it has them.
    unnamed: Vec<File>,
    channels: Vec<Channel>,
    files: Option<Files>,
    listeners: Vec<Listener>,
    datagrams: Datagrams,
    freezer: Freezer,
    /// Home's terminal has input, and the guest has not asked for it yet.
    watch: Option<Watch>,
    /// What came with the images, until the guest has it.
    carried: Carried,
    phase: Phase,
    /// How the root ended, until that has been told.
    ended: Option<(End, u64)>,
    /// The other processes that home knows.
    tree: Tree,
    census: Census,
    /// From when the guest is about to run.
    cursor: Option<Cursor>,
    /// When it is time for a look at what the guest has started, and how long it was to be until then.
    look_due: Instant,
    look_pause: Duration,
    /// Of those who have ended with what they may have written and home does not take.
    patience: Patience,
    /// Of processes that have gone on by themselves.
    last_words: Vec<LastWords>,
    /// What the guest had been given and not read when it was dumped. Until it is known who goes on.
    typed: Vec<u8>,
    /// Orders that came while a step of a dump was being answered.
    postponed: VecDeque<ToAgent>,
    /// Orders that wait until the guest sees what others have changed.
    news: News,
    /// The shim can read outputs.
    may_lend: bool,
    /// It can read stream sockets, too.
    may_lend_sockets: bool,
    /// For [`Rest`], until it is known whether there is any.
    keeper: Option<Keeper>,
    /// Memory that is still to come.
    rest: Option<Rest>,
    /// Of what it waits for, since it runs here.
    limits: Option<Limits>,
    /// Processes at home.
    proxies: Proxies,
    /// The one of them that is the guest's parent.
    parent: Parent,
    recalls: Recalls,
}

/// What poll(2) found ready.
#[derive(Default)]
struct Ready {
    control: bool,
    link: bool,
    children: bool,
    terminal: bool,
    rest: bool,
    files: bool,
    proxies: bool,
    recalls: bool,
    /// By their places in the agent's list.
    channels: Vec<usize>,
}

impl Agent {
    fn step(&mut self) -> Result<()> {
        let ready = self.wait()?;
        if ready.files {
            self.files_are_fresh()?;
        }
        if self.phase == Phase::Running && !ready.control && self.control.silence() > Duration::from_millis(self.setup.silence_ms) {
            bail!("mosix-shim is silent, so the guest has no home any more");
        }
        if ready.link {
            self.parent_news()?;
        }
        if ready.children {
            self.reap()?;
        }
        if ready.rest {
            self.filled()?;
        }
        if ready.proxies {
            self.tell_signals()?;
        }
        if ready.recalls || self.phase == Phase::Running && self.recalls.is_asked() && self.look_due <= Instant::now() {
            self.ask_for_recall()?;
        }
        self.look_around()?;
        self.move_data(ready.terminal, &ready.channels)?;
        self.look_for_readers()?;
        self.tell_ends()?;
        if ready.control {
            self.order()?;
        }
        Ok(())
    }

    fn wait(&self) -> Result<Ready> {
        let mut fds = vec![PollFd::new(self.control.as_fd(), PollFlags::POLLIN), PollFd::new(self.children.as_fd(), PollFlags::POLLIN)];
        let link = self.link.as_ref().map(|link| push(&mut fds, PollFd::new(link.as_fd(), PollFlags::POLLIN)));
        let terminal = self
            .terminal
            .as_ref()
            .filter(|_| self.phase == Phase::Running && self.terminal_credit.left() > 0)
            .map(|terminal| push(&mut fds, PollFd::new(terminal.master.as_fd(), PollFlags::POLLIN)));
        let files = self.files.as_ref().map(|files| push(&mut fds, PollFd::new(files.as_fd(), PollFlags::POLLIN)));
        let proxies = self.proxies.reports().map(|reports| push(&mut fds, PollFd::new(reports, PollFlags::POLLIN)));
        let is_running = self.phase == Phase::Running;
        let rest = self.rest.as_ref().filter(|_| is_running).map(|rest| push(&mut fds, PollFd::new(rest.as_fd(), PollFlags::POLLIN)));
        let recalls = self.recalls.bell().filter(|_| is_running).map(|bell| push(&mut fds, PollFd::new(bell, PollFlags::POLLIN)));
        let mut channels = Vec::new();
        if is_running {
            let interests = self.channels.iter().enumerate().filter_map(|(place, channel)| Some((place, channel.interest()?)));
            channels.extend(interests.map(|(place, (fd, flags))| (place, push(&mut fds, PollFd::new(fd, flags)))));
            fds.extend(self.datagrams.interest().map(|fd| PollFd::new(fd, PollFlags::POLLIN)));
            // Those who have ended and wait are looked after whenever something else happens.
            let waits = self.patience.is_tried();
            fds.extend(self.tree.handles().filter(|_| !waits).map(|handle| PollFd::new(handle, PollFlags::POLLIN)));
        }
        match poll(&mut fds, self.timeout()) {
            Ok(_) | Err(nix::errno::Errno::EINTR) => {}
            Err(errno) => bail!("poll: {errno}"),
        }
        let is_ready = |index: usize| fds.get(index).and_then(PollFd::any).unwrap_or(false);
        Ok(Ready {
            control: self.control.has_orders() || is_ready(0),
            children: is_ready(1),
            link: link.is_some_and(is_ready),
            terminal: terminal.is_some_and(is_ready) || self.has_terminal_news(),
            rest: rest.is_some_and(is_ready),
            files: files.is_some_and(is_ready),
            proxies: proxies.is_some_and(is_ready),
            recalls: recalls.is_some_and(is_ready),
            channels: channels.into_iter().filter_map(|(place, index)| is_ready(index).then_some(place)).collect(),
        })
    }

    fn timeout(&self) -> PollTimeout {
        let now = Instant::now();
        if self.has_terminal_news() || self.control.has_orders() {
            return PollTimeout::ZERO;
        }
        let look = (self.phase == Phase::Running).then_some(self.look_due);
        let pauses = self.channels.iter().filter_map(Channel::pause_end).filter(|_| self.phase == Phase::Running);
        let next = self.watch.iter().map(Watch::due).chain(look).chain(pauses).chain(self.datagrams.due()).min();
        match next {
            // Rounded up: a timeout of 0 just before the time would spin.
            Some(due) => {
                PollTimeout::try_from(due.saturating_duration_since(now) + Duration::from_micros(999)).unwrap_or(PollTimeout::NONE)
            }
            None => PollTimeout::NONE,
        }
    }

    /// Who hears of the guest may look at what it has written.
    fn tell(&mut self, message: &FromAgent) -> Result<()> {
        let patience = Duration::from_millis(self.setup.silence_ms);
        self.files.as_mut().map_or(Ok(()), |files| files.store(patience))?;
        self.control.tell(message)
    }

    // --- home's orders -------------------------------------------------------------------------------------------------

    fn ready(&mut self) -> Result<()> {
        let pipes = self.channels.iter().map(|channel| (channel.id(), channel.key().to_owned()));
        let mut keys: Vec<(u16, String)> = pipes.chain(self.files.iter().flat_map(Files::keys)).collect();
        if let Some(terminal) = &self.terminal {
            let names = terminal.keys(self.setup.sid == self.setup.pid)?;
            keys.extend(names.into_iter().map(|name| (terminal.spec.id, name)));
        }
        self.tell(&FromAgent::Ready { keys })
    }

    fn order(&mut self) -> Result<()> {
        // An error here is the end of the connection: init ends, and with it everything in this namespace.
        let order = match self.control.hear() {
            Ok(order) => order,
            Err(ProtocolError::Io(error)) if error.kind() == std::io::ErrorKind::UnexpectedEof => return self.end(),
            Err(error) => return Err(error).context("mosix-shim has gone"),
        };
        self.obey_in_time(order)?;
        while self.phase != Phase::Over
            && let Some(order) = self.postponed.pop_front()
        {
            self.obey_in_time(order)?;
        }
        Ok(())
    }

    fn obey(&mut self, order: ToAgent) -> Result<()> {
        match order {
            ToAgent::Memory(order) if self.phase == Phase::Waiting => self.order_parent(&ParentOrder::Memory(order)),
            ToAgent::Restore { carried } if self.phase == Phase::Waiting => self.restore(carried),
            ToAgent::Commit if self.phase == Phase::Restoring => self.name_parent().and_then(|()| self.order_parent(&ParentOrder::Go)),
            ToAgent::Abort if self.phase == Phase::Restoring => self.order_parent(&ParentOrder::Veto("home gave the move up".into())),
            ToAgent::Abort | ToAgent::Kill => self.end(),
            ToAgent::Signal { pid, signo, value, reach } => self.signal(pid, signo, value, reach),
            ToAgent::Connect { listener, id, socket } => self.connect(listener, id, socket),
            ToAgent::Data { id, bytes } => self.input(id, bytes).and_then(|()| self.ask_for_more(id)),
            ToAgent::Pending => {
                self.watch = Some(Watch::new(Instant::now()));
                self.look_for_readers()
            }
            ToAgent::EndOfInput { id } => self.end_of_input(id),
            ToAgent::Credit { id, bytes } => {
                self.credit(id, bytes as usize);
                Ok(())
            }
            ToAgent::Closed { id } => {
                self.recall_outputs()?;
                self.channels.iter_mut().filter(|channel| channel.id() == id).for_each(Channel::refuse_output);
                self.tell_closed(id)?;
                self.has_gone_out(id, usize::MAX)
            }
            ToAgent::Take { pid, members, ends, outputs } => {
                self.recall_outputs()?;
                self.recalls.have_left(&members);
                self.take_ends(pid, &members, ends)?;
                self.await_last_words(pid, &outputs)
            }
            ToAgent::Unseen { pid } => {
                self.census.not_seen(pid);
                Ok(())
            }
            ToAgent::Terminal { window, modes } => self.terminal_changed(window, modes),
            ToAgent::Processes(news) => self.processes(news),
            ToAgent::Dump { images_dir, skeleton } => self.dump(&relocated(&images_dir), skeleton.map(relocated_skeleton).as_ref()),
            // Of a dump that has ended by itself.
            ToAgent::GoOn { .. } | ToAgent::Beat => Ok(()),
            order @ (ToAgent::Borrow | ToAgent::BorrowWithSockets) => {
                self.may_lend = true;
                self.may_lend_sockets = order == ToAgent::BorrowWithSockets;
                Ok(())
            }
            ToAgent::Returned { id, credit, bytes } => self.take_back(id, credit, bytes),
            ToAgent::Thaw if self.phase == Phase::Held => self.thaw(),
            // The dump had failed: it runs anyway.
            ToAgent::Thaw if self.phase == Phase::Running => Ok(()),
            ToAgent::Release => self.end(),
            ToAgent::Root { pid, pgid } => {
                self.replace_root(pid, pgid);
                Ok(())
            }
            ToAgent::Stays => self.fail_held_calls(),
            other @ (ToAgent::Setup(_)
            | ToAgent::SetupWithTrees(..)
            | ToAgent::Site(_)
            | ToAgent::Memory(_)
            | ToAgent::Restore { .. }
            | ToAgent::Commit
            | ToAgent::Thaw) => {
                bail!("order {other:?} does not fit the phase {:?}", self.phase)
            }
        }
    }

    fn restore(&mut self, carried: Carried) -> Result<()> {
        ancestors::reserve_numbers(&self.setup, carried.max_tid).context("cannot keep the guest's numbers free")?;
        self.carried = carried;
        self.phase = Phase::Restoring;
        self.fill_pipes()?;
        let numbers = numbers_in(Path::new(&self.setup.images_dir)).map(|numbers| self.reserve(numbers)).map_err(anyhow::Error::from);
        let prepared = numbers.and_then(|()| self.files.as_ref().map_or(Ok(()), |files| files.prepare(Path::new(&self.setup.images_dir))));
        let prepared = prepared.and_then(|()| Ok(written::accept_growth(Path::new(&self.setup.images_dir))?));
        let (sockets, callers) = (std::mem::take(&mut self.carried.sockets), std::mem::take(&mut self.carried.callers));
        let replaced = prepared.and_then(|()| self.replace_sockets(&sockets)).and_then(|()| self.connect_callers(&callers));
        let files = replaced.and_then(|()| unnamed::make(Path::new(&self.setup.images_dir))).map(|files| self.unnamed = files);
        match files.and_then(|()| self.prepare_terminals()).and_then(|()| self.serve_rest()) {
            Ok(lazy) => self.order_parent(&ParentOrder::Restore { lazy }),
            Err(error) => self.failed(format!("{error:#}"), false),
        }
    }

    /// The guest's sockets to home are those that were made here.
    fn replace_sockets(&mut self, sockets: &[(u16, u32)]) -> Result<()> {
        let replaced = sockets::replace(Path::new(&self.setup.images_dir), sockets)?;
        let of = |id: u16| replaced.iter().find(|socket| socket.number == id);
        self.datagrams.settle(&replaced)?;
        self.listeners.iter_mut().try_for_each(|listener| listener.settle(of(listener.id)))?;
        self.channels.iter_mut().try_for_each(|channel| channel.settle(of(channel.id())))
    }

    /// Returns whether some memory comes later.
    fn serve_rest(&mut self) -> Result<bool> {
        if let (Supply::Store { dir }, Some(keeper)) = (&self.setup.supply, self.keeper.take()) {
            let limit = Duration::from_millis(self.setup.criu_deadline_ms);
            self.rest = Rest::serve(Path::new(&self.setup.images_dir), Path::new(dir), limit, keeper)?;
        }
        Ok(self.rest.is_some())
    }

    /// An error ends init, and the guest with it.
    fn filled(&mut self) -> Result<()> {
        if let Some(rest) = self.rest.take() {
            rest.finish()?;
        }
        self.tell(&FromAgent::Filled)
    }

    fn order_parent(&self, order: &ParentOrder) -> Result<()> {
        self.link.as_ref().ok_or_else(|| anyhow!("the guest's parent has gone"))?.send(order)
    }

    /// The end of init is the end of everything in its namespace.
    fn end(&mut self) -> Result<()> {
        self.phase = Phase::Over;
        Ok(())
    }

    // --- the guest's life ----------------------------------------------------------------------------------------------

    fn parent_news(&mut self) -> Result<()> {
        let Some(link) = &self.link else { return Ok(()) };
        let news: ParentNews = match link.receive() {
            Ok(news) => news,
            Err(_) => {
                self.link = None;
                return if matches!(self.phase, Phase::Waiting | Phase::Restoring) {
                    self.failed("the restoring process ended unexpectedly".to_owned(), false)
                } else {
                    Ok(())
                };
            }
        };
        match news {
            // What its memory costs is the guest's; and from outside it is found by this group.
            ParentNews::Waiting { pid } => {
                self.freezer.enter(pid)?;
                self.ready()
            }
            ParentNews::Memory(answer) => self.tell(&FromAgent::Memory(answer)),
            ParentNews::Prepared => match self.settle() {
                Ok(()) => self.tell(&FromAgent::Prepared),
                Err(error) => self.order_parent(&ParentOrder::Veto(format!("{error:#}"))),
            },
            ParentNews::Running => {
                self.phase = Phase::Running;
                self.limits = Some(Limits::begin());
                self.deliver_unread()?;
                // Past this process nothing may come before cached files are refreshed.
                let is_direct = !self.files.as_ref().is_some_and(Files::are_cached);
                let inputs = self.channels.iter().filter(|_| is_direct).filter_map(Channel::input).collect();
                self.tell(&FromAgent::Running { inputs })?;
                self.proxies.guest_is_here()?;
                self.tell_parent_of_end();
                if self.rest.is_none() { self.filled() } else { Ok(()) }
            }
            ParentNews::Failed { why, never_ran } => self.failed(why, never_ran),
            ParentNews::Status { status, cpu_ms } => self.status(status, cpu_ms),
            ParentNews::Signal(signal) => self.tell(&FromAgent::Sent(signal)),
        }
    }

    /// The guest is complete and still: last things before it may run.
    fn settle(&mut self) -> Result<()> {
        self.recalls.arrive(&self.setup)?;
        self.places.clear();
        self.unnamed.clear();
        self.tree = Tree::restored(self.setup.pid, &self.setup.images_dir)?;
        let pids: Vec<i32> = self.tree.pids().chain([self.setup.pid]).collect();
        // Else CRIU was there from the start, and the guest is its child.
        if self.setup.supply == Supply::Images {
            pids.iter().try_for_each(|pid| self.freezer.enter(*pid))?;
        }
        self.rest.as_ref().map_or(Ok(()), Rest::begin)?;
        criu_dump::join_cgroups(&self.setup, &pids)?;
        criu_dump::pin(&self.setup, &pids)?;
        self.files.as_ref().map_or(Ok(()), |files| files.claim_mappings(&pids))?;
        self.proxies.await_names()?;
        self.datagrams.arrived(self.setup.pid);
        self.census = Census::of(pids);
        self.cursor = Some(Cursor::start(self.setup.numbers, ancestors::largest_number()?));
        let placed = std::mem::take(&mut self.carried.served);
        self.files.as_mut().map_or(Ok(()), |files| files.settle(&placed))?;
        self.terminal.as_mut().map_or(Ok(()), Terminal::begin)
    }

    fn failed(&mut self, why: String, never_ran: bool) -> Result<()> {
        self.tell(&FromAgent::Failed { why, never_ran })?;
        self.end()
    }

    fn reap(&mut self) -> Result<()> {
        while let Ok(Some(_)) = self.children.read_signal() {}
        while let Some(news) = sys::wait_child(-1, false) {
            if news.pid == self.setup.pid {
                self.status(news.status, news.cpu_ms)?;
            } else {
                self.proxies.bring_back(news.pid, news.status)?;
            }
        }
        Ok(())
    }

    fn status(&mut self, status: i32, cpu_ms: u64) -> Result<()> {
        if libc::WIFSTOPPED(status) {
            return self.tell(&FromAgent::Stopped { signal: libc::WSTOPSIG(status) });
        }
        if libc::WIFCONTINUED(status) {
            return self.tell(&FromAgent::Continued);
        }
        let end = if libc::WIFEXITED(status) {
            End::Exited(libc::WEXITSTATUS(status))
        } else {
            End::Signaled { signal: libc::WTERMSIG(status), core: libc::WCOREDUMP(status) }
        };
        self.ended = Some((end, cpu_ms));
        Ok(())
    }
}

fn push<'a>(fds: &mut Vec<PollFd<'a>>, fd: PollFd<'a>) -> usize {
    fds.push(fd);
    fds.len() - 1
}
