//! Processes at home that are no part of the guest: most are shown by proxies ([`crate::processes::proxies`]), its parent by the process that restored it.

use mosix_protocol::agent::ProcessNews;

use super::*;

/// What home has told of the guest's parent, and has not been passed on.
#[derive(Default)]
pub(super) struct Parent {
    user: Option<u32>,
    has_ended: bool,
}

impl Agent {
    pub(super) fn processes(&mut self, news: ProcessNews) -> Result<()> {
        for pid in news.ended {
            self.parent.has_ended |= pid == self.setup.ppid;
            self.proxies.end(pid);
        }
        self.proxies.try_again()?;
        let mut begun = news.begun;
        // Those who lead a group come first: others can join it then.
        begun.sort_by_key(|process| process.pgid != process.pid);
        for process in begun {
            if process.pid == self.setup.ppid && self.link.is_some() {
                self.parent.user = Some(process.uids[0]);
            } else {
                self.proxies.show(process)?;
            }
        }
        self.tell_parent_of_end();
        Ok(())
    }

    /// The guest is about to run.
    pub(super) fn name_parent(&mut self) -> Result<()> {
        self.parent.user.take().map_or(Ok(()), |user| self.order_parent(&ParentOrder::Stand { user }))
    }

    /// Has the guest's parent end as it did at home.
    pub(super) fn tell_parent_of_end(&mut self) {
        // The end of a session's leader would take the terminal away: at home that is seen by the terminal itself.
        let can_end = self.terminal.is_none() || self.setup.sid != self.setup.ppid;
        if self.phase == Phase::Running && std::mem::take(&mut self.parent.has_ended) && can_end {
            // It may have ended already, with the guest.
            let _ = self.order_parent(&ParentOrder::Leave);
        }
    }

    /// Tells home which signals the guest has sent there.
    pub(super) fn tell_signals(&mut self) -> Result<()> {
        while let Some(signal) = self.proxies.next_signal() {
            self.tell(&FromAgent::Sent(signal))?;
        }
        Ok(())
    }

    /// The guest gets these numbers, and those of its family.
    pub(super) fn reserve(&mut self, numbers: impl IntoIterator<Item = i32>) {
        let Setup { pid, ppid, pgid, sid, .. } = self.setup;
        self.proxies.make_room(numbers.into_iter().chain([pid, ppid, pgid, sid]).collect());
    }
}
