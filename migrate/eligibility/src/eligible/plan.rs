//! What a move must bring along or leave connected.

use std::collections::BTreeSet;

use mosix_api::stored::layout::Descriptor;
pub use mosix_protocol::plan::{ChannelKind, Member};
use serde::{Deserialize, Serialize};

use crate::facts::{Facts, Group};

/// How a group is moved: a process with all its descendants, most often one process alone.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan {
    /// The process from which all others descend.
    pub root: Member,
    /// The others, parents before their children.
    pub others: Vec<Member>,
    /// Home's host name: the guest keeps seeing it.
    pub hostname: String,
    /// What is pumped, by id from 0.
    pub channels: Vec<Channel>,
    /// Its terminal, if it has one open.
    pub tty: Option<Tty>,
    /// It has sockets of TCP or UDP: its packets must follow. Or such for datagrams by name: abstract names belong to a network, too.
    pub has_network: bool,
}

/// One stream between home's stub and the guest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Channel {
    /// Its number within the move.
    pub id: u16,
    /// What it is.
    pub kind: ChannelKind,
    /// CRIU's name of it in `--inherit-fd fd[N]:KEY` on restore.
    pub key: String,
    /// What `--external` must say on dump, if anything.
    pub external: Option<String>,
    /// The descriptors that lead to it, all of which are the guest's end of it. Any of them serves home's stub.
    pub fds: Vec<Descriptor>,
}

/// The controlling terminal and the descriptors that lead to it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tty {
    /// All descriptors of the terminal.
    pub fds: Vec<Descriptor>,
    /// `st_rdev` of the terminal: which one it is.
    pub rdev: u64,
    /// `st_dev` of its node, the file system it is on, if it is open by its own name.
    pub dev: Option<u64>,
    /// CRIU's name of `/dev/tty`, if it is open by that.
    pub general: Option<String>,
}

/// CRIU's name of a terminal, for `--external` and `--inherit-fd`.
#[must_use]
pub fn tty_key(rdev: u64, dev: u64) -> String {
    format!("tty[{rdev:x}:{dev:x}]")
}

impl Tty {
    /// N of its name `/dev/pts/N`.
    #[must_use]
    pub fn number(&self) -> u32 {
        libc::minor(self.rdev)
    }
}

impl Plan {
    /// Descriptors, as `(pid, number)`, that stay connected with home: their files are not opened elsewhere.
    #[must_use]
    pub fn connected_descriptors(&self) -> BTreeSet<(i32, i32)> {
        self.channels.iter().flat_map(|channel| &channel.fds).map(|end| (end.pid, end.fd)).collect()
    }

    pub(super) fn new(group: &Group, channels: Vec<Channel>, tty: Option<Tty>) -> Self {
        let has_names = channels.iter().any(|channel| channel.kind == ChannelKind::Datagrams);
        Self {
            root: member_of(&group.root),
            others: group.others.iter().map(member_of).collect(),
            hostname: group.root.hostname.clone(),
            channels,
            tty,
            has_network: has_names || group.members().flat_map(|member| &member.fds).any(|fd| fd.inet.is_some()),
        }
    }

    /// All processes, the root first.
    pub fn members(&self) -> impl Iterator<Item = &Member> {
        std::iter::once(&self.root).chain(&self.others)
    }

    /// CRIU's names of the terminal as far as it must be external: `/dev/tty`, and its own name if the root leads the session.
    #[must_use]
    pub fn external_terminals(&self) -> Vec<String> {
        let own = |tty: &Tty| Some(tty_key(tty.rdev, tty.dev?)).filter(|_| self.root.sid == self.root.pid);
        self.tty.iter().flat_map(|tty| own(tty).into_iter().chain(tty.general.clone())).collect()
    }

    /// Resident memory of all together, in bytes. What they share counts for each.
    #[must_use]
    pub fn memory_bytes(&self) -> u64 {
        self.members().map(|member| member.memory_bytes).sum()
    }

    /// Whether what was made ready for this plan fits `now`, the same group looked at again: the same root, the same connections to home, and no network if none
    /// was meant. Which processes descend from the root, and by which descriptors they reach the connections, may have changed.
    #[must_use]
    pub fn fits(&self, now: &Self) -> bool {
        let kind = |kind: ChannelKind| match kind {
            // Locks come and go.
            ChannelKind::Served { stream, access, cached, write_behind, .. } => {
                ChannelKind::Served { stream, access, locks: false, cached, write_behind }
            }
            // Others may close it.
            ChannelKind::PipeOut { .. } => ChannelKind::PipeOut { alone: false },
            other => other,
        };
        let connection = |channel: &Channel| (channel.id, kind(channel.kind), channel.key.clone(), channel.external.clone());
        let who = |member: &Member| Member { comm: String::new(), memory_bytes: 0, ..member.clone() };
        let terminal = |plan: &Self| plan.tty.as_ref().map(|tty| (tty.rdev, tty.dev, tty.general.clone()));
        who(&self.root) == who(&now.root)
            && (self.has_network || !now.has_network)
            && self.channels.iter().map(connection).eq(now.channels.iter().map(connection))
            && terminal(self) == terminal(now)
    }
}

fn member_of(facts: &Facts) -> Member {
    Member {
        pid: facts.pid,
        ppid: facts.ppid,
        pgid: facts.pgid,
        sid: facts.sid,
        uid: facts.uids[0],
        gid: facts.gids[0],
        comm: facts.comm.clone(),
        start_time_ticks: facts.start_time_ticks,
        memory_bytes: facts.memory_bytes,
    }
}
