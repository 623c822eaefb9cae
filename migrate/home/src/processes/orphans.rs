//! Gives a group a new root when its first process has exited.
//!
//! CRIU dumps a tree from its root, and the holder lists, balances and evicts a guest by its root. So an orphan takes the root's place, and the
//! other orphans move along with it.

use mosix_commit::MigrationId;
use mosix_eligibility::eligible::Member;
use mosix_protocol::agent::ToAgent;
use mosix_protocol::peer::ToHolder;
use mosix_sys::procfs::Stat;

use super::MemberEvent;
use crate::deputy::DeputyTask;
use crate::{Event, Home, deputy_of};

/// The sessions from which a new root may come.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Sessions {
    /// That of the former root.
    Same,
    Any,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Orphan {
    pid: i32,
    pgid: i32,
    sid: i32,
}

/// The orphan that succeeds a root of the session `sid`. The destination creates the root's session and process group before the restore, with
/// the PIDs of their leaders, so no other member may lead them.
fn successor(orphans: impl Iterator<Item = Orphan>, sid: i32, sessions: Sessions, is_member: impl Fn(i32) -> bool) -> Option<Orphan> {
    orphans
        .filter(|orphan| sessions == Sessions::Any || orphan.sid == sid)
        .filter(|orphan| [orphan.pgid, orphan.sid].into_iter().all(|leader| leader == orphan.pid || !is_member(leader)))
        .min_by_key(|orphan| orphan.sid != sid)
}

/// Serves a holder's request for a new root.
///
/// # Errors
/// No process of the group has a stub.
pub async fn replace_root(home: &Home, stamp: MigrationId) -> Result<(), String> {
    let deputy = deputy_of(home, stamp).map_err(|_| "home has no stub of any process of the group")?;
    // An error means that the group has ended.
    let _ = deputy.send(Event::Member(MemberEvent::NeedsRoot)).await;
    Ok(())
}

impl DeputyTask {
    /// Whether this is a member whose parent is none. The stubs have the same parents as their processes.
    pub(crate) fn is_orphan(&self, pid: i32) -> bool {
        self.orphan(pid).is_some()
    }

    fn orphan(&self, pid: i32) -> Option<Orphan> {
        let stat = Stat::of_thread(pid, pid).ok().filter(|_| self.body.is_none() && self.members.contains(pid))?;
        (!self.members.contains(stat.ppid()?)).then_some(Orphan { pid, pgid: stat.pgid()?, sid: stat.session()? })
    }

    /// Replaces a root that has exited. The holder is told each time: it may not have seen that exit before.
    pub(crate) fn ensure_root(&mut self, sessions: Sessions) {
        if self.is_unsettled() || self.splits.is_in_progress() {
            return;
        }
        if self.members.root_ended() {
            let orphans = self.members.surviving().filter_map(|pid| self.orphan(pid));
            let Some(Orphan { pid, pgid, sid }) = successor(orphans, self.plan.root.sid, sessions, |pid| self.members.contains(pid)) else {
                return;
            };
            let comm = self.home.deputies.borrow().get(&pid).map(|deputy| deputy.comm.clone()).unwrap_or_default();
            self.plan.others.retain(|member| member.pid != pid);
            self.plan.root = Member { pid, ppid: 1, pgid, sid, comm, ..self.plan.root.clone() };
            self.members.root_replaced();
            self.channels.stdio().into_iter().for_each(|stdio| stdio.follow_root(pid));
            self.info.borrow_mut().root = pid;
        }
        self.holder.send(ToHolder::Agent(ToAgent::Root { pid: self.plan.root.pid, pgid: self.plan.root.pgid }));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each orphan is a PID, a process group and a session. The former root was in session 5.
    fn chosen(orphans: &[[i32; 3]], sessions: Sessions) -> Option<i32> {
        let is_member = |pid| orphans.iter().any(|orphan| orphan[0] == pid);
        successor(orphans.iter().map(|&[pid, pgid, sid]| Orphan { pid, pgid, sid }), 5, sessions, is_member).map(|orphan| orphan.pid)
    }

    #[test]
    fn an_orphan_of_the_former_session_is_preferred() {
        assert_eq!(chosen(&[[20, 20, 20], [21, 10, 5]], Sessions::Any), Some(21));
        assert_eq!([Sessions::Any, Sessions::Same].map(|sessions| chosen(&[[20, 19, 19]], sessions)), [Some(20), None]);
    }

    #[test]
    fn a_leader_is_preferred_to_its_followers() {
        assert_eq!(chosen(&[[20, 21, 5], [21, 21, 5]], Sessions::Same), Some(21));
        assert_eq!(chosen(&[[20, 20, 21], [21, 21, 21]], Sessions::Any), Some(21));
    }
}
