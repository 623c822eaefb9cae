//! What must be there before the guest is: mounts, names, and the ends of all that leads home.

use nix::mount::{MsFlags, mount};
use nix::sys::signal::SigSet;
use nix::sys::signalfd::SfdFlags;

use super::*;
use crate::files::node_files;
use crate::files::served::Replacements;
use crate::launch::Home;
use crate::network::resolver;
use crate::network::unix_address;

/// The ends of all that leads home, but for the terminal and files.
pub(super) struct Ends {
    pub(super) channels: Vec<Channel>,
    pub(super) listeners: Vec<Listener>,
    pub(super) datagrams: Datagrams,
    /// Those that the guest is to have, by their keys.
    pub(super) of_guest: Vec<(String, OwnedFd)>,
}

pub(super) fn open_ends(setup: &mut Setup) -> Result<Ends> {
    let mut channels = Vec::new();
    let (datagrams, mut of_guest) = Datagrams::open(&std::mem::take(&mut setup.datagrams))?;
    for spec in std::mem::take(&mut setup.channels) {
        if spec.place.is_some() {
            channels.extend(Channel::at_place(spec)?);
            continue;
        }
        if let Some((_, pipe)) = of_guest.iter().find(|(key, _)| *key == spec.key) {
            channels.push(Channel::of_pipe(spec, pipe.as_fd())?);
            continue;
        }
        let (channel, guest_end) = Channel::open(spec)?;
        channels.push(channel);
        of_guest.push(guest_end);
    }
    let mut listeners = Vec::new();
    for spec in std::mem::take(&mut setup.listeners) {
        let (listener, guest_end) = Listener::open(&spec)?;
        listeners.push(listener);
        of_guest.push(guest_end);
    }
    Ok(Ends { channels, listeners, datagrams, of_guest })
}

pub(super) fn set_scene(setup: &Setup) -> Result<()> {
    const NONE: Option<&str> = None;
    // Not private: what the node mounts later must be seen here, or an automounted folder ends in ELOOP.
    mount(NONE, "/", NONE, MsFlags::MS_REC | MsFlags::MS_SLAVE, NONE).context("cannot keep the guest's mounts from the node")?;
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
    mount(Some("proc"), "/proc", Some("proc"), flags, NONE).context("cannot mount /proc")?;
    // Of its own, so that its terminals can have the numbers that they have at home.
    let options = Some("newinstance,ptmxmode=0666,mode=0620,gid=5");
    mount(Some("devpts"), "/dev/pts", Some("devpts"), MsFlags::MS_NOSUID | MsFlags::MS_NOEXEC, options).context("cannot mount /dev/pts")?;
    unix_address::make_workshop()?;
    resolver::show(setup).context("cannot show home's resolver to the guest")?;
    nix::unistd::sethostname(&setup.hostname).context("cannot set the host name")
}

pub(super) fn watch_children() -> Result<SignalFd> {
    let mut mask = SigSet::empty();
    mask.add(Signal::SIGCHLD);
    mask.thread_block()?;
    Ok(SignalFd::with_flags(&mask, SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC)?)
}

/// Before there is a second thread, which a fork would leave behind.
pub(super) fn start_keeper(setup: &Setup) -> Result<Option<Keeper>> {
    if !matches!(setup.supply, Supply::Store { .. }) {
        return Ok(None);
    }
    ancestors::reserve_numbers(setup, setup.pid).context("cannot keep the guest's numbers free")?;
    Keeper::start().map(Some)
}

/// The same holds for this.
pub(super) fn start_files(setup: &mut Setup, trees: Trees, home: Home) -> Result<(Option<Files>, Replacements)> {
    if setup.served.is_empty() && trees.folders.is_empty() {
        return Ok((None, Vec::new()));
    }
    ancestors::reserve_numbers(setup, setup.pid).context("cannot keep the guest's numbers free")?;
    let stream = home.stream.context("the guest has files that stay at home, and there is no way there")?;
    if !trees.folders.is_empty() {
        node_files::keep(setup)?;
    }
    let (files, ends) = Files::start(std::mem::take(&mut setup.served), trees, stream, home.files, home.shim)?;
    Ok((Some(files), ends))
}
