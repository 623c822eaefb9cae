//! Replaces the guest's ends of its channels by the descriptions that they stand for.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::MetadataExt;

use anyhow::{Context, Result, ensure};
use mosix_criu::images::messages;
use mosix_protocol::agent::Carried;
use mosix_sys::fd_table;
use mosix_sys::sys::is_same_description;

use super::{Key, Opened, flags_of, link_to, of_stubs, reopen, seek, sockets};
use crate::images::Tree;

/// The device number of `/dev/tty`.
const CONTROLLING_TERMINAL: u64 = libc::makedev(5, 0);

/// Home's ends of a group's channels.
#[derive(Debug, Default)]
pub struct Channels {
    /// Any description of each pipe in the guest's access mode, by CRIU's name of the guest's pipe.
    pub pipes: Vec<(String, OwnedFd)>,
    /// Unix sockets, by channel.
    pub sockets: BTreeMap<u16, OwnedFd>,
    /// Served files, by channel.
    pub served: BTreeMap<u16, Served>,
    /// Any description of the controlling terminal, and its device number.
    pub terminal: Option<(OwnedFd, u64)>,
}

/// A description that home serves.
#[derive(Debug)]
pub enum Served {
    /// Its offset is at home.
    Shared(OwnedFd),
    /// Its offset is the guest's.
    Cached(OwnedFd),
    /// Any description of a pipe.
    Stream(OwnedFd),
}

impl Channels {
    /// Adds the file of this descriptor if it is a channel, and returns whether it is one.
    pub(super) fn provide(
        &mut self,
        tree: &Tree,
        carried: &Carried,
        at: (i32, i32),
        file: &messages::File,
        opened: &mut Opened,
    ) -> Result<bool> {
        let id = file.id;
        if let Some(placed) = carried.served.iter().find(|placed| (placed.pid, placed.fd) == at) {
            let wanted = tree.regular(id)?;
            let flags = wanted.flags.cast_signed();
            match self.served.get(&placed.file).context("home has closed one of its files")? {
                Served::Stream(pipe) => opened.add(id, like(tree, pipe, flags, opened)?),
                Served::Shared(own) | Served::Cached(own) if placed.anew => {
                    let is_allowed = [flags & libc::O_ACCMODE, libc::O_RDWR].contains(&(flags_of(own) & libc::O_ACCMODE));
                    ensure!(is_allowed && !placed.locks, "it has opened a shared or locked file a second time");
                    opened.add(id, seek(reopen(own, flags)?, wanted.pos)?);
                }
                Served::Shared(own) => opened.add(id, own.try_clone()?),
                Served::Cached(own) => opened.add_behind(id, own.try_clone()?, wanted),
            }
        } else if let Some(pipe) = &file.pipe {
            let (key, flags) = (format!("pipe:[{}]", pipe.pipe_id), pipe.flags.cast_signed());
            let mut ends = self.pipes.iter().filter(|(other, _)| *other == key);
            let Some((_, own)) = ends.next() else { return Ok(false) };
            let is_one_way = ends.next().is_none() && (flags_of(own) ^ flags) & libc::O_ACCMODE == 0;
            ensure!(is_one_way, "it has both ends of a pipe to a process that has moved separately");
            opened.add(id, like(tree, own, flags, opened)?);
        } else if let Some(socket) = &file.usk {
            let Some((channel, _)) = carried.sockets.iter().find(|(_, inode)| *inode == socket.ino) else { return Ok(false) };
            opened.add(id, self.sockets.remove(channel).context("it has a Unix socket that is broken, or for named datagrams")?);
            let (flags, options) = (socket.flags.cast_signed(), socket.opts.clone());
            opened.at_commit(id, move |socket| sockets::update_unix(socket, flags, &options));
        } else if let Some(terminal) = &file.tty {
            let is_home = |own: u64| tree.terminals.iter().all(|info| [own, CONTROLLING_TERMINAL].contains(&info.rdev.into()));
            let (own, _) = self.terminal.as_ref().filter(|(_, device)| is_home(*device)).context("it has a pseudo-terminal of its own")?;
            opened.add(id, like(tree, own, terminal.flags.cast_signed(), opened)?);
        } else {
            return Ok(false);
        }
        Ok(true)
    }
}

/// A description of the same pipe or terminal with these flags. One of a stub is preferred, since other processes may share it.
fn like(tree: &Tree, own: &OwnedFd, flags: i32, opened: &Opened) -> Result<File> {
    ensure!(flags & libc::O_ASYNC == 0, "it has set O_ASYNC on a pipe or terminal");
    let (name, inode) = (std::fs::read_link(link_to(own))?, std::fs::metadata(link_to(own))?.ino());
    let shim = fd_table::own();
    let is_taken = |file: &File| {
        let mut others = opened.files.range(Key::File(0)..=Key::File(u32::MAX));
        others.any(|(_, other)| is_same_description((shim, file.as_raw_fd()), (shim, other.as_raw_fd())))
    };
    let fits = |file: &File| {
        let has_flags = (flags_of(file) ^ flags) & (libc::O_ACCMODE | libc::O_NONBLOCK | libc::O_PATH) == 0;
        has_flags && file.metadata().is_ok_and(|found| found.ino() == inode) && !is_taken(file)
    };
    let found = of_stubs(tree, name.as_os_str().as_encoded_bytes()).find(fits);
    found.map_or_else(|| reopen(own, flags), Ok).with_context(|| format!("cannot open {}", name.display()))
}
