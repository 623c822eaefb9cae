//! Creates all that must exist before the guest: mounts, helper processes, and the ends of its channels.

use std::mem::take;
use std::os::unix::net::UnixStream;

use anyhow::{Context, Result};
use mosix_criu::freezer::Freezer;
use mosix_protocol::agent::{Setup, Trees};
use nix::mount::{MsFlags, mount};
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::unistd::setsid;

use super::Agent;
use crate::channels::Channels;
use crate::channels::terminal::TerminalChannel;
use crate::control::Control;
use crate::files::refresh_queue::RefreshQueue;
use crate::files::{Files, Home};
use crate::migration::Migration;
use crate::network::datagrams::Datagrams;
use crate::network::listener::Listeners;
use crate::network::resolver;
use crate::processes::leaders::Leaders;
use crate::processes::parent_link::ParentLink;
use crate::processes::proxies::Proxies;
use crate::processes::{Processes, ancestors, stat_files};
use crate::recall::{FileLayout, Recalls, Surroundings};

/// Init's main function. Several steps fork, so no thread may be started before the event loop.
pub(crate) fn run(control: UnixStream, home: Home, mut setup: Setup, trees: Trees, surroundings: Surroundings) -> Result<()> {
    nix::sys::prctl::set_pdeathsig(Signal::SIGKILL)?;
    setsid()?;
    prepare_namespaces(&setup)?;
    let sigchld = watch_children()?;
    stat_files::start(&setup).context("cannot start the server of /proc/PID/stat")?;
    let layout = FileLayout::of(&setup, &trees);
    // Before any path in home's directories is looked up.
    let (mut files, file_ends) = Files::start(&mut setup, trees, home, surroundings.is_home())?;
    let (recalls, filter_socket) = Recalls::start(&setup, surroundings, layout, files.take_memory_link())?;
    let terminal = TerminalChannel::open(setup.tty.clone())?;
    let (datagrams, mut guest_ends) = Datagrams::open(&take(&mut setup.datagrams))?;
    let channels = Channels::open(take(&mut setup.channels), &mut guest_ends)?;
    let listeners = Listeners::open(&take(&mut setup.listeners), &mut guest_ends)?;
    if let Some(pty) = terminal.pty() {
        guest_ends.extend(pty.external()?);
    }
    let freezer = Freezer::known(&setup.freezer);
    let migration = Migration::start(&setup)?;
    guest_ends.extend(file_ends);
    guest_ends.extend(filter_socket);
    let parent = ParentLink::new(ancestors::start(&setup, terminal.pty(), guest_ends)?, Leaders::new(&setup));
    let mut agent = Agent {
        setup,
        control: Control::new(control),
        parent,
        sigchld,
        terminal,
        channels,
        files,
        refresh_queue: RefreshQueue::default(),
        listeners,
        lookups: Default::default(),
        datagrams,
        processes: Processes::new(freezer.clone()),
        freezer,
        migration,
        proxies: Proxies::default(),
        recalls,
    };
    agent.serve()
}

fn prepare_namespaces(setup: &Setup) -> Result<()> {
    const NONE: Option<&str> = None;
    // Not private: what the node mounts later must be seen here, or an automounted folder ends in ELOOP.
    mount(NONE, "/", NONE, MsFlags::MS_REC | MsFlags::MS_SLAVE, NONE).context("cannot isolate the guest's mounts from the node")?;
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
    mount(Some("proc"), "/proc", Some("proc"), flags, NONE).context("cannot mount /proc")?;
    crate::channels::devpts::mount()?;
    crate::workshop::make()?;
    resolver::show(setup).context("cannot show home's resolver to the guest")?;
    nix::unistd::sethostname(&setup.hostname).context("cannot set the host name")
}

fn watch_children() -> Result<SignalFd> {
    let mut mask = SigSet::empty();
    mask.add(Signal::SIGCHLD);
    mask.thread_block()?;
    Ok(SignalFd::with_flags(&mask, SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC)?)
}
