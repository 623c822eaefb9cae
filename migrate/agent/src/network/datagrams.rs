//! Sockets of the guest for datagrams by name. Home keeps the real ones: what comes in there is given to the guest's by a stand-in with the sender's name
//! ([`super::peer_sockets`]), and what the guest sends to a stand-in is sent on by home.

use std::collections::VecDeque;
use std::io::{self, ErrorKind};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::Instant;

use anyhow::{Context, Result, bail};
use mosix_criu::images::sockets::{Peer, Replaced, inherit_key};
use mosix_eligibility::facts::connections;
use mosix_protocol::agent::letter::{Letter, name_in};
use mosix_protocol::agent::socket::{Received, send_to};
use mosix_protocol::agent::{CHUNK_BYTES, DatagramSpec, FromAgent, Socket};
use nix::sys::socket::{AddressFamily, SockFlag, SockType, socket};

use super::peer_sockets::StandIns;
use super::unix_address::Address;
use crate::channels::credit::Credit;
use crate::channels::socket_pair;
use crate::channels::terminal_readers::Watch;

const KIND: Socket = Socket { socket_type: libc::SOCK_DGRAM, peer: (0, 0) };

/// All of them.
pub(crate) struct Datagrams {
    own: Vec<Own>,
    others: StandIns,
}

/// One of the guest's.
struct Own {
    id: u16,
    inode: u32,
    name: Vec<u8>,
    address: Option<Address>,
    /// The guest's socket, until it is restored.
    theirs: Option<OwnedFd>,
    /// Bytes that home can still take.
    credit: Credit,
    /// Home may send a letter without being asked again.
    has_asked: bool,
    /// What does not fit into its queue yet.
    backlog: VecDeque<Letter>,
    /// When to try again: the kernel tells nobody that there is room.
    retry: Watch,
}

impl Own {
    /// Makes the socket.
    fn new(id: u16, name: &[u8]) -> Result<Self> {
        let theirs = socket(AddressFamily::Unix, SockType::Datagram, SockFlag::SOCK_CLOEXEC, None)?;
        Ok(Self {
            id,
            inode: u32::try_from(nix::sys::stat::fstat(&theirs)?.st_ino)?,
            name: name.to_owned(),
            address: if name.is_empty() { None } else { Some(Address::bind(&theirs, name)?) },
            theirs: Some(theirs),
            credit: Credit::default(),
            has_asked: false,
            backlog: VecDeque::new(),
            retry: Watch::new(Instant::now()),
        })
    }

    fn key(&self) -> String {
        format!("socket:[{}]", self.inode)
    }
}

impl Datagrams {
    /// Makes the sockets; also returns the guest's descriptors, with the CRIU keys that they replace.
    pub(crate) fn open(spec: &DatagramSpec) -> Result<(Self, Vec<(String, OwnedFd)>)> {
        /// A new network has the kernel's 10. This is what systemd sets.
        const LONGEST_QUEUE: &str = "512";
        if !spec.sockets.is_empty() {
            std::fs::write("/proc/sys/net/unix/max_dgram_qlen", LONGEST_QUEUE).context("cannot set the length of queues")?;
        }
        let own: Vec<Own> = spec.sockets.iter().map(|(id, name)| Own::new(*id, name)).collect::<Result<_>>()?;
        let end = |own: &Own| Some((inherit_key(own.id), own.theirs.as_ref()?.try_clone()));
        let ends = own.iter().filter_map(end).map(|(key, end)| Ok((key, end?))).collect::<Result<_>>()?;
        let mut others = StandIns::new(spec.user);
        for name in spec.others.iter().rev().filter(|name| own.iter().all(|own| own.name != **name)) {
            // If one cannot be made, the guest comes all the same.
            let _ = others.of(name, true);
        }
        Ok((Self { own, others }, ends))
    }

    /// The images are complete: the sockets get the modes and connections of those that they replace.
    pub(crate) fn settle(&mut self, replaced: &[Replaced]) -> Result<()> {
        for socket in in_order(replaced.iter().collect()) {
            let Some(theirs) = self.own.iter().find(|own| own.id == socket.number).and_then(|own| own.theirs.as_ref()) else { continue };
            match &socket.peer {
                None => {}
                Some(Peer::Replaced(number)) => {
                    let peer = self.own.iter().find(|own| own.id == *number).and_then(|own| own.address.as_ref());
                    peer.map_or(Ok(()), |peer| peer.connect(theirs)).context("cannot connect two of its sockets")?;
                }
                Some(Peer::Outside(name)) => self.others.connect(theirs, name).context("cannot connect one of its sockets")?,
            }
            socket_pair::set_mode(theirs, socket)?;
        }
        self.own.iter_mut().for_each(|own| own.theirs = None);
        Ok(())
    }

    /// The guest is restored: now it has a folder, to which paths may be relative.
    pub(crate) fn arrived(&mut self, pid: i32) {
        self.others.folder = std::fs::read_link(format!("/proc/{pid}/cwd")).unwrap_or_default();
    }

    /// Channel and inode of each.
    pub(crate) fn sockets(&self) -> impl Iterator<Item = (u16, u32)> + '_ {
        self.own.iter().map(|own| (own.id, own.inode))
    }

    // --- to the guest ----------------------------------------------------------------------------------------------------

    /// A letter from home; false if it is for none of these sockets.
    pub(crate) fn deliver(&mut self, id: u16, bytes: &[u8]) -> bool {
        let Some(own) = self.own.iter_mut().find(|own| own.id == id) else { return false };
        own.has_asked = false;
        own.backlog.extend(Letter::decode(bytes));
        true
    }

    /// Puts into the queues of the guest, the processes `pids`, what fits there.
    pub(crate) fn flush(&mut self, pids: &dyn Fn() -> Vec<i32>) {
        for index in 0..self.own.len() {
            while self.own[index].retry.due() <= Instant::now()
                && let Some(letter) = self.own[index].backlog.pop_front()
            {
                let sent = self.hand_over(index, &letter, pids);
                let own = &mut self.own[index];
                match sent {
                    Err(error) if error.kind() == ErrorKind::WouldBlock => {
                        own.backlog.push_front(letter);
                        own.retry.postpone(Instant::now());
                    }
                    // If not sent: nobody reads it any more, or it takes only from another now.
                    _ => own.retry = Watch::new(Instant::now()),
                }
            }
        }
    }

    fn hand_over(&mut self, index: usize, letter: &Letter, pids: &dyn Fn() -> Vec<i32>) -> io::Result<()> {
        let own = &self.own[index];
        let to = own.address.as_ref().map(Address::resolve).transpose()?;
        let send = |from: BorrowedFd<'_>| send_to(from, &letter.bytes, to.as_ref(), None).map(drop);
        let sibling = self.own.iter().find(|other| !other.name.is_empty() && other.name == letter.name);
        let sent = match sibling.and_then(|sibling| socket_pair::end_of(&pids(), &sibling.key())) {
            Some(sibling) => send(sibling.as_fd()),
            None => send(self.others.of(&letter.name, letter.can_be_answered).map_err(io::Error::other)?.as_fd()),
        };
        match sent {
            // It takes only from another socket of the guest.
            Err(error) if [ErrorKind::PermissionDenied, ErrorKind::NotConnected].contains(&error.kind()) => {
                let own = &self.own[index];
                let partner = connections(&[own.inode])?.get(&own.inode).and_then(|found| found.partner);
                let partner = partner.and_then(|partner| socket_pair::end_of(&pids(), &format!("socket:[{partner}]")));
                partner.map_or(Err(error), |partner| send(partner.as_fd()))
            }
            sent => sent,
        }
    }

    /// Those for which home may send a letter, if it has not been told yet.
    pub(crate) fn ask(&mut self) -> Vec<u16> {
        let have_room = self.own.iter_mut().filter(|own| own.backlog.is_empty() && !own.has_asked);
        let ask = |own: &mut Own| {
            own.has_asked = true;
            own.id
        };
        have_room.map(ask).collect()
    }

    /// When to try again what did not fit.
    pub(crate) fn due(&self) -> Option<Instant> {
        self.own.iter().filter(|own| !own.backlog.is_empty()).map(|own| own.retry.due()).min()
    }

    // --- from the guest --------------------------------------------------------------------------------------------------

    /// Where something may come in that home can take.
    pub(crate) fn interest(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        let is_open = !self.waits_for_credit();
        self.others.iter().filter(move |_| is_open).map(|other| other.as_fd())
    }

    /// Home must take something first.
    pub(crate) fn waits_for_credit(&self) -> bool {
        self.own.iter().any(|own| own.credit.left() == 0)
    }

    /// The next letter for somebody at home.
    pub(crate) fn take_output(&mut self) -> Option<FromAgent> {
        if self.waits_for_credit() {
            return None;
        }
        let to = self.others.with_output()?;
        let (bytes, from) = match KIND.receive_from(to.as_fd(), CHUNK_BYTES) {
            (Received::Bytes(bytes), from) => (bytes, from),
            (Received::Uncarried(what), _) => return Some(FromAgent::Uncarried { id: self.own.first()?.id, what: what.to_owned() }),
            _ => return None,
        };
        let from = from.map(|address| name_in(&address)).filter(|name| !name.is_empty());
        let sender = self.own.iter().position(|own| from.as_ref() == Some(&own.name));
        let bytes = Letter { name: to.name.clone(), can_be_answered: sender.is_some(), bytes }.encode();
        let own = self.own.get_mut(sender.unwrap_or(0))?;
        own.credit.spend(bytes.len());
        Some(FromAgent::Data { id: own.id, bytes })
    }

    pub(crate) fn grant(&mut self, id: u16, bytes: usize) {
        let own = self.own.iter_mut().filter(|own| own.id == id);
        own.for_each(|own| own.credit.grant(bytes));
    }

    /// Those that the guest has closed since this was last asked.
    pub(crate) fn take_closed(&mut self) -> Vec<u16> {
        if self.own.is_empty() {
            return Vec::new();
        }
        let inodes: Vec<u32> = self.own.iter().map(|own| own.inode).collect();
        let Ok(found) = connections(&inodes) else { return Vec::new() };
        self.own.extract_if(.., |own| !found.contains_key(&own.inode)).map(|own| own.id).collect()
    }

    // --- the next hop ----------------------------------------------------------------------------------------------------

    /// Whether all its connections can be made again.
    pub(crate) fn check(&self) -> Result<()> {
        let inodes: Vec<u32> = self.own.iter().map(|own| own.inode).collect();
        let found = if inodes.is_empty() { return Ok(()) } else { connections(&inodes).context("cannot list the guest's sockets")? };
        if found.values().flat_map(|socket| &socket.callers).any(|caller| !inodes.contains(caller)) {
            bail!("the process has connected two of its datagram sockets here: it can move when it has closed them");
        }
        Ok(())
    }

    /// What the frozen guest, the processes `pids`, has not read. It is taken out, and given again.
    pub(crate) fn unread(&mut self, pids: &[i32]) -> Vec<(u16, Vec<u8>)> {
        let mut unread = Vec::new();
        for own in &mut self.own {
            let mut letters = VecDeque::new();
            if let Some(theirs) = socket_pair::end_of(pids, &own.key()) {
                loop {
                    let (bytes, from) = match KIND.receive_from(theirs.as_fd(), CHUNK_BYTES) {
                        (Received::Bytes(bytes), from) => (bytes, from),
                        // Open files of its own: lost, like those from home.
                        (Received::Uncarried(_), _) => continue,
                        _ => break,
                    };
                    let name = from.map(|address| name_in(&address)).unwrap_or_default();
                    // If home still has somebody there, the next node is told.
                    letters.push_back(Letter { name, can_be_answered: false, bytes });
                }
            }
            letters.append(&mut own.backlog);
            unread.extend(letters.iter().map(|letter| (own.id, letter.encode())));
            own.backlog = letters;
        }
        self.flush(&|| pids.to_vec());
        unread
    }
}

/// A socket that is connected lets only its peer connect to it. So each comes after those that are connected to it.
fn in_order(mut left: Vec<&Replaced>) -> Vec<&Replaced> {
    let mut ordered = Vec::new();
    while !left.is_empty() {
        let leads_to = |from: &Replaced, to: &Replaced| from.number != to.number && from.peer == Some(Peer::Replaced(to.number));
        let is_awaited = |socket: &Replaced| left.iter().any(|other| leads_to(other, socket) && !leads_to(socket, other));
        let next = left.iter().position(|socket| !is_awaited(socket)).unwrap_or(0);
        ordered.push(left.remove(next));
    }
    ordered
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whoever_is_connected_to_comes_last() {
        let socket = |number, peer| Replaced { number, flags: 0, wrote_all: false, listens: false, peer };
        let to = |number| Some(Peer::Replaced(number));
        let sockets = [socket(1, None), socket(2, to(3)), socket(3, to(2)), socket(4, to(4)), socket(5, to(2)), socket(6, to(5))];
        let order: Vec<u16> = in_order(sockets.iter().collect()).into_iter().map(|socket| socket.number).collect();
        // 2 and 3 are connected to each other, so it matters only that 5 comes before 2.
        assert_eq!(order, [1, 3, 4, 6, 5, 2]);
    }
}
