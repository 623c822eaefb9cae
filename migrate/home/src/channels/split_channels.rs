//! Replaces a pipe or socket pair between a split-off process and the rest of its group by a new one at home. Each group has one end of it
//! as a channel. When both groups have settled they exchange data directly, like any two guests ([`super::peer_channel`]).

use std::os::fd::{AsRawFd, OwnedFd};

use anyhow::{Context, Result, bail};
use mosix_api::stored::layout::Descriptor;
use mosix_eligibility::eligible::{Channel, ChannelKind};
use mosix_eligibility::facts::descriptor_key;
use mosix_protocol::local::MoveError;
use mosix_protocol::peer::Crossing;
use mosix_sys::{fd_table, procfs};
use nix::sys::socket::{AddressFamily, SockFlag, SockType, socketpair};

/// The remaining group's end of a replacement pipe or socket pair.
pub(crate) struct SplitChannel {
    /// CRIU's name of the original pipe or socket, at the holder.
    pub(super) key: String,
    kind: ChannelKind,
    end: OwnedFd,
    /// User and group of the other end.
    pub(super) peer: (u32, u32),
}

impl SplitChannel {
    /// This end as the channel `id`. Its descriptor is valid as long as `self`.
    pub(super) fn channel(&self, id: u16) -> Result<Channel> {
        channel(id, self.kind, &self.end)
    }
}

/// Creates a replacement. Also returns the channel of the split-off group, and the descriptor that must stay open until that channel is
/// open. `peer` is the user and group of the split-off process.
pub(crate) fn make(crossing: &Crossing, peer: (u32, u32)) -> Result<(Channel, OwnedFd, SplitChannel)> {
    let pipe = || std::io::pipe().map(|(read, write)| (OwnedFd::from(read), OwnedFd::from(write)));
    let (own, end, kind) = match crossing.kind {
        ChannelKind::PipeIn => pipe().map(|(read, write)| (read, write, ChannelKind::PipeOut { alone: true }))?,
        ChannelKind::PipeOut { .. } => pipe().map(|(read, write)| (write, read, ChannelKind::PipeIn))?,
        ChannelKind::Socket(socket_type) => {
            let socket_type = SockType::try_from(socket_type).context("a socket of an unknown type")?;
            let (own, end) = socketpair(AddressFamily::Unix, socket_type, None, SockFlag::SOCK_CLOEXEC)?;
            (own, end, crossing.kind)
        }
        _ => bail!("the holder reported a channel that cannot be created"),
    };
    Ok((channel(crossing.id, crossing.kind, &own)?, own, SplitChannel { key: crossing.key.clone(), kind, end, peer }))
}

/// Finds a pipe or open file of a guest at home, which stays in place and is served to the split-off `members`. Also returns the descriptor of that
/// channel.
pub(crate) fn share(crossing: &Crossing, members: &[i32]) -> Result<(Channel, OwnedFd)> {
    // The stubs have these PIDs, and the guest's processes have them in their own namespace.
    let is_member = |outer: &i32| procfs::innermost_pid(*outer).is_some_and(|inner| inner != *outer && members.contains(&inner));
    let descriptors = |pid: i32| procfs::fds(pid).unwrap_or_default().into_iter().map(move |fd| (pid, fd));
    let mut all = procfs::pids()?.into_iter().rev().filter(is_member).flat_map(descriptors);
    let found = all.find(|(pid, fd)| descriptor_key(*pid, *fd).is_some_and(|key| key == crossing.key));
    let file = found.and_then(|(pid, fd)| mosix_sys::sys::fd_of(pid, fd).ok());
    let file = file.ok_or_else(|| MoveError::transient("the process has just closed a file; try again"))?;
    Ok((Channel { key: crossing.key.clone(), ..channel(crossing.id, crossing.kind, &file)? }, file))
}

/// A channel that is reached through a descriptor of this shim.
fn channel(id: u16, kind: ChannelKind, end: &OwnedFd) -> Result<Channel> {
    let fd = end.as_raw_fd();
    let key = std::fs::read_link(fd_table::link(fd))?.to_string_lossy().into_owned();
    Ok(Channel { id, kind, key, external: None, fds: vec![own(fd)] })
}

pub(crate) fn own(fd: i32) -> Descriptor {
    Descriptor { pid: fd_table::own(), fd }
}
