//! The process with the number of the guest's parent: it runs CRIU, is the restored guest's parent, and waits for it.
//!
//! It tells init each step over a packet socket and obeys its answers. If that socket ends, init has ended, and the kernel ends this process too.

use std::io::IoSliceMut;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use mosix_criu::{Criu, CriuError, Region, Reply, RestoreOptions, RestoreRequest, Stage, WaitingRestore};
use mosix_protocol::agent::{MemoryOrder, SentSignal, Setup, Supply, Usage};
use mosix_protocol::local::MoveError;
use mosix_transfer::exec::Exec;
use mosix_transfer::failure::classify;
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::SigSet;
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::sys::socket::{MsgFlags, recvmsg, send};
use nix::unistd::{Uid, getpid, pause, setresuid, setsid};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::ancestors::Ends;
use super::proxies::sent_signal;
use crate::channels::ownership;
use crate::channels::pty;
use crate::container::{Helper, USERS};
use crate::migration::detach;
use crate::migration::exec::Stopped;
use crate::sys::{self, Fork};

/// Largest packet: a reason in words.
const MAX_PACKET_BYTES: usize = 16 << 10;

/// From the parent to init.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum ParentNews {
    /// CRIU, which has this pid here, waits.
    Waiting { pid: i32 },
    /// Answer to an order about memory.
    Memory(Result<u64, String>),
    /// Everything is restored, nothing ran.
    Prepared,
    /// It runs.
    Running,
    /// Nothing is left of it.
    Failed {
        error: MoveError,
        /// That is certain.
        never_ran: bool,
    },
    /// wait(2) status of the guest.
    Status { status: i32, usage: Usage },
    /// The guest has sent its parent a signal.
    Signal(SentSignal),
}

/// From init to the parent.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum ParentOrder {
    Memory(MemoryOrder),
    Restore,
    /// The guest is a placed job, and has no images.
    Exec,
    Go,
    Veto(String),
    /// This process group has the terminal.
    Foreground {
        group: i32,
    },
    /// The guest's parent at home belongs to this user. Comes before the word.
    Stand {
        user: u32,
    },
    /// That has ended, and the guest becomes init's child. Comes while the guest runs.
    Leave,
}

/// One end of the packet socket between init and the parent.
pub(crate) struct Link(OwnedFd);

impl Link {
    pub(crate) fn new(socket: OwnedFd) -> Self {
        Self(socket)
    }

    pub(crate) fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }

    pub(crate) fn send<T: Serialize>(&self, message: &T) -> Result<()> {
        let bytes = postcard::to_stdvec(message)?;
        send(self.0.as_raw_fd(), &bytes, MsgFlags::MSG_NOSIGNAL)?;
        Ok(())
    }

    pub(crate) fn receive<T: DeserializeOwned>(&self) -> Result<T> {
        let mut buffer = vec![0; MAX_PACKET_BYTES];
        let mut parts = [IoSliceMut::new(&mut buffer)];
        let mut receive = || recvmsg::<()>(self.0.as_raw_fd(), &mut parts, None, MsgFlags::empty()).map(|packet| packet.bytes);
        // If the other end has closed with unread packets, the kernel reports that once, before its last messages.
        let length = receive().or_else(|errno| if errno == nix::errno::Errno::ECONNRESET { receive() } else { Err(errno) })?;
        if length == 0 {
            return Err(anyhow!("the peer has disconnected"));
        }
        postcard::from_bytes(buffer.get(..length).unwrap_or_default()).context("malformed packet")
    }
}

pub(crate) fn run(setup: &Setup, link: Link, ends: Ends, group: Option<i32>) -> Result<()> {
    let mut resumes = false;
    match bring_to_life(setup, &link, &ends, group, &mut resumes) {
        Ok(()) => link.send(&ParentNews::Running)?,
        Err(error) => {
            // CRIU kills what it has made, and then says that it failed. Of one that just ended something may have escaped.
            let is_killed = matches!(error.downcast_ref(), Some(CriuError::Refused { .. } | CriuError::Vetoed(_)))
                || Exec::is_in(Path::new(&setup.images_dir));
            let told = link.send(&ParentNews::Failed { error: classify(&error), never_ran: is_killed && !resumes });
            // Init closes its end when a move is aborted, and that is then the cause of this failure.
            return told
                .or_else(|error| if matches!(error.downcast_ref(), Some(Errno::EPIPE | Errno::ECONNRESET)) { Ok(()) } else { Err(error) });
        }
    }
    drop(ends.pipes);
    if setup.ppid > 1 {
        accompany(setup, &link, ends.terminal.as_ref())?;
    }
    // The exit of a session leader would send SIGHUP to the root's orphans. Home's terminal reports a real hangup itself.
    if ends.terminal.is_some() && setup.ppid > 1 && setup.sid == setup.ppid {
        drop((link, ends.terminal));
        loop {
            pause();
        }
    }
    Ok(())
}

/// Makes the guest a child of init: this process exits, and the call returns in a new child of it.
fn orphan_guest() -> Result<()> {
    // An exit within the guest's session would orphan its process group, and the kernel would send stopped members SIGHUP.
    setsid()?;
    let parent = mosix_sys::sys::pidfd_open(getpid().as_raw())?;
    if let Fork::Parent(_) = sys::fork()? {
        std::process::exit(0);
    }
    while poll(&mut [PollFd::new(parent.as_fd(), PollFlags::POLLIN)], PollTimeout::NONE) == Err(Errno::EINTR) {}
    Ok(())
}

/// Sets `resumes` when CRIU begins to let it go.
fn bring_to_life(setup: &Setup, link: &Link, ends: &Ends, group: Option<i32>, resumes: &mut bool) -> Result<()> {
    mosix_attributes::oom::unprotect_self().context("cannot reset oom_score_adj")?;
    let helper = ends.pipes.iter().any(|(key, _)| key == USERS).then(Helper::start).transpose()?;
    let inherit: Vec<_> =
        ends.pipes.iter().map(|(key, fd)| (key.clone(), fd.as_fd())).chain(helper.as_ref().map(Helper::for_criu)).collect();
    let request = RestoreRequest {
        images_dir: Path::new(&setup.images_dir),
        inherit: &inherit,
        terminal: ends.terminal.as_ref().map(AsFd::as_fd),
        shell_job: setup.is_shell_job(),
    };
    let deadline = Duration::from_millis(setup.criu_deadline_ms);
    let criu = Criu::at(crate::files::node_files::criu());
    let mut on_stage = |stage| match stage {
        Stage::PostRestore => await_commit(setup, link, ends),
        Stage::PreResume => {
            if let Err(error) = detach::freeze(&setup.freezer) {
                return Reply::Veto(format!("{error:#}"));
            }
            *resumes = true;
            ownership::hand_over(setup.pid, &setup.images_dir, ends.terminal.as_ref().map(AsFd::as_fd));
            Reply::Continue
        }
        _ => Reply::Continue,
    };
    let common = RestoreOptions { no_breakpoints: true, tcp_established: setup.network.is_some(), group, ..RestoreOptions::default() };
    match &setup.supply {
        Supply::Images => match link.receive()? {
            ParentOrder::Exec => return execute(setup, link, ends, group),
            ParentOrder::Restore => {
                criu.restore(&request, &common, deadline, &mut on_stage)?;
            }
            other => return Err(anyhow!("expected the order to restore, not {other:?}")),
        },
        Supply::Waiting { kerndat } => {
            let options = RestoreOptions { kerndat: Some(Path::new(kerndat)), ..common };
            let waiting = criu.prepare_restore(&request, &options, deadline)?;
            link.send(&ParentNews::Waiting { pid: waiting.pid() })?;
            take_memory(link, &waiting)?;
            waiting.go(deadline, &mut on_stage)?;
        }
    }
    drop(helper);
    // After an error the guest becomes an orphan a moment later, when this process exits.
    if setup.ppid <= 1
        && let Err(error) = orphan_guest()
    {
        eprintln!("mosix-agent: cannot make the guest a child of init before it runs: {error:#}");
    }
    Ok(())
}

/// Starts a placed job. After an error its program has not run.
fn execute(setup: &Setup, link: &Link, ends: &Ends, group: Option<i32>) -> Result<()> {
    let exec = Exec::load(Path::new(&setup.images_dir)).context("cannot read the state of the process")?;
    if let Some((modes, terminal)) = exec.terminal().zip(ends.terminal.as_ref()) {
        modes.set(terminal, false).context("cannot set the modes of its terminal")?;
    }
    let stopped = Stopped::start(setup, &exec, &ends.pipes, group)?;
    if let Reply::Veto(why) = await_commit(setup, link, ends) {
        return Err(anyhow!(why));
    }
    detach::freeze(&setup.freezer)?;
    ownership::hand_over(setup.pid, &setup.images_dir, ends.terminal.as_ref().map(AsFd::as_fd));
    stopped.release()
}

fn await_commit(setup: &Setup, link: &Link, ends: &Ends) -> Reply {
    // CRIU has given it to the guest, which may be a job in the background.
    if let (Some(terminal), Some(spec)) = (&ends.terminal, &setup.tty) {
        pty::give_to(terminal, spec.window.foreground, setup.sid);
    }
    ask(link, |group| ends.terminal.iter().for_each(|terminal| pty::give_to(terminal, group, setup.sid)))
}

/// Until the order to restore.
fn take_memory(link: &Link, waiting: &WaitingRestore) -> Result<()> {
    loop {
        match link.receive()? {
            ParentOrder::Restore => return Ok(()),
            ParentOrder::Memory(order) => {
                let answer = match obey(waiting, order) {
                    Ok(answer) => Ok(answer),
                    Err(error @ CriuError::Refused { .. }) => Err(error.to_string()),
                    Err(error) => return Err(error.into()),
                };
                link.send(&ParentNews::Memory(answer))?;
            }
            other => return Err(anyhow!("unexpected order {other:?}")),
        }
    }
}

fn obey(waiting: &WaitingRestore, order: MemoryOrder) -> Result<u64, CriuError> {
    match order {
        MemoryOrder::Window { pid, start, length_bytes, no_reserve } => {
            waiting.add_region(&Region { pid, start, length_bytes, no_reserve, copy_only: false })
        }
        MemoryOrder::Shared { inode, sealing, name } => waiting.add_shared(inode, sealing, &name),
        MemoryOrder::Gone { pid } => waiting.drop_regions(pid),
        MemoryOrder::Empty { pid, start, length_bytes } => waiting.empty(pid, start, length_bytes),
    }
}

/// The guest is complete and has not run: init (that is: home) decides. Until then another group may be given the terminal, and home names the parent.
fn ask(link: &Link, give_terminal: impl Fn(i32)) -> Reply {
    let mut order = link.send(&ParentNews::Prepared).and_then(|()| link.receive());
    loop {
        match order {
            Ok(ParentOrder::Foreground { group }) => give_terminal(group),
            Ok(ParentOrder::Stand { user }) => stand_for(user),
            _ => break,
        }
        order = link.receive();
    }
    match order {
        Ok(ParentOrder::Go) => Reply::Continue,
        Ok(ParentOrder::Veto(why)) => Reply::Veto(why),
        Ok(other) => Reply::Veto(format!("unexpected order {other:?}")),
        Err(error) => Reply::Veto(format!("lost the agent's init: {error}")),
    }
}

/// While the guest lives: tells of its stops, its end and its signals, and gives the terminal to whom home says.
fn accompany(setup: &Setup, link: &Link, terminal: Option<&OwnedFd>) -> Result<()> {
    // Signals of the guest are for its parent at home.
    let all = SigSet::all();
    all.thread_block()?;
    let signals = SignalFd::with_flags(&all, SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC)?;
    loop {
        while let Some(news) = sys::wait_child(setup.pid, false) {
            let told = link.send(&ParentNews::Status { status: news.status, usage: news.usage });
            // Init does not listen any more when it ends the guest on purpose.
            if told.is_err() || libc::WIFEXITED(news.status) || libc::WIFSIGNALED(news.status) {
                return Ok(());
            }
        }
        if setup.pgid > 1 && setup.pgid != setup.pid {
            // Reaps the placeholder of the group's leader.
            sys::wait_child(setup.pgid, false);
        }
        let mut fds = [PollFd::new(link.as_fd(), PollFlags::POLLIN), PollFd::new(signals.as_fd(), PollFlags::POLLIN)];
        match poll(&mut fds, PollTimeout::NONE) {
            Ok(_) | Err(Errno::EINTR) => {}
            Err(errno) => return Err(errno.into()),
        }
        let has_order = fds[0].any().unwrap_or(false);
        while let Ok(Some(info)) = signals.read_signal() {
            // Init has closed its end: what it gives to read says so.
            sent_signal(setup.ppid, &info).into_iter().for_each(|signal| drop(link.send(&ParentNews::Signal(signal))));
        }
        if has_order {
            match link.receive() {
                Ok(ParentOrder::Foreground { group }) => terminal.into_iter().for_each(|terminal| pty::give_to(terminal, group, setup.sid)),
                // Or init has closed its end, or is about to.
                _ => return Ok(()),
            }
        }
    }
}

/// The guest may do with this process what it may do with its parent at home: for that the real user counts. The name stays, by which mosix-shim knows that no program runs here.
fn stand_for(user: u32) {
    const ROOT: Uid = Uid::from_raw(0);
    // Else it may do less.
    let _ = setresuid(Uid::from_raw(user), ROOT, ROOT);
}
