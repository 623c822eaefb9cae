//! Init's side of the [`super::parent`] process, which runs CRIU and then represents the guest's parent at home.

use std::os::fd::BorrowedFd;

use anyhow::{Context, Result};
use mosix_protocol::agent::ProcessNews;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::leaders::Leaders;
use super::parent::{Link, ParentNews, ParentOrder};

pub(crate) struct ParentLink {
    /// `None` once the parent or the root has exited.
    link: Option<Link>,
    /// Real UID of the parent at home, until it is passed on.
    user: Option<u32>,
    /// The parent at home has exited, and this is not passed on yet.
    has_exited_at_home: bool,
    leaders: Leaders,
}

impl ParentLink {
    pub(crate) fn new(link: Link, leaders: Leaders) -> Self {
        Self { link: Some(link), user: None, has_exited_at_home: false, leaders }
    }

    pub(crate) fn interest(&self) -> Option<BorrowedFd<'_>> {
        self.link.as_ref().map(Link::as_fd)
    }

    pub(crate) fn is_connected(&self) -> bool {
        self.link.is_some()
    }

    pub(crate) fn disconnect(&mut self) {
        self.link = None;
    }

    pub(crate) fn send(&self, order: &ParentOrder) -> Result<()> {
        self.link.as_ref().context("the guest's parent has exited")?.send(order)
    }

    /// Returns `None` if the parent has exited.
    pub(crate) fn receive(&mut self) -> Option<ParentNews> {
        let news = self.link.as_ref()?.receive().ok();
        if news.is_none() {
            self.disconnect();
        }
        news
    }

    /// Records changes of the parent `ppid` at home. Removes its start from `news`, because it needs no proxy.
    pub(crate) fn follow_home(&mut self, ppid: i32, news: &mut ProcessNews) {
        self.has_exited_at_home |= news.ended.contains(&ppid);
        self.leaders.follow_home(&news.ended);
        if self.is_connected() {
            news.begun.extract_if(.., |process| process.pid == ppid).for_each(|process| self.user = Some(process.uids[0]));
        }
    }

    /// Gives the parent the user that it has at home, and lets the restored guest run.
    pub(crate) fn commit(&mut self) -> Result<()> {
        self.user.take().map_or(Ok(()), |user| self.send(&ParentOrder::Stand { user }))?;
        self.send(&ParentOrder::Go)
    }

    /// Kills the placeholders of leaders that have exited at home. The guest must be running: it then keeps their session and group in existence.
    pub(crate) fn forward_leader_exits(&mut self) {
        for pid in self.leaders.take_exited(self.link.is_some()) {
            let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
        }
    }

    /// Makes the parent exit if it has exited at home.
    pub(crate) fn forward_exit(&mut self) {
        if std::mem::take(&mut self.has_exited_at_home) {
            // It may have exited already, with the guest.
            let _ = self.send(&ParentOrder::Leave);
        }
    }
}

#[cfg(test)]
mod tests {
    use mosix_protocol::agent::HomeProcess;
    use nix::sys::socket::{AddressFamily, SockFlag, SockType, socketpair};

    use super::*;

    #[test]
    fn the_status_arrives_from_a_parent_that_exits_with_an_unread_order() {
        let (ours, theirs) = socketpair(AddressFamily::Unix, SockType::SeqPacket, None, SockFlag::SOCK_CLOEXEC).unwrap();
        let mut link = ParentLink::new(Link::new(ours), Leaders::default());
        link.send(&ParentOrder::Leave).unwrap();
        Link::new(theirs).send(&ParentNews::Status { status: 7, usage: Default::default() }).unwrap();
        assert!(matches!(link.receive(), Some(ParentNews::Status { status: 7, .. })) && link.receive().is_none());
    }

    #[test]
    fn the_parent_gets_its_user_before_the_commit_and_exits_once() {
        let (ours, theirs) = socketpair(AddressFamily::Unix, SockType::SeqPacket, None, SockFlag::SOCK_CLOEXEC).unwrap();
        let (mut link, parent) = (ParentLink::new(Link::new(ours), Leaders::default()), Link::new(theirs));
        let process = |pid| HomeProcess { pid, uids: [1000, 0, 0], ..HomeProcess::default() };
        let mut news = ProcessNews { ended: vec![6], begun: vec![process(5), process(7)] };
        link.follow_home(5, &mut news);
        assert_eq!(news.begun, [process(7)]);
        link.forward_exit();
        link.commit().unwrap();
        link.follow_home(5, &mut ProcessNews { ended: vec![5], begun: Vec::new() });
        (0..2).for_each(|_| link.forward_exit());
        link.disconnect();
        let orders: Vec<ParentOrder> = std::iter::from_fn(|| parent.receive().ok()).collect();
        assert!(matches!(orders[..], [ParentOrder::Stand { user: 1000 }, ParentOrder::Go, ParentOrder::Leave]), "{orders:?}");
    }
}
