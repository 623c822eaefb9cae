//! Outputs that the shim reads in place of the agent, so that the agent need not be woken for each message.
//!
//! Home must know a process before it gets output that may name it. While a guest starts no processes there is nothing to report, and the
//! agent lends its busiest outputs. The shim returns an output as soon as the guest has other processes than before, with what it has read.
//! The agent recalls all outputs before it does anything else with them.

use mosix_protocol::agent::Loan;

use super::*;

/// Outputs that are lent at a time. Each costs the shim some descriptors.
const MAX_LOANS: usize = 4;
/// Larger groups keep their outputs: for each message the shim reads the list of processes.
const MAX_MEMBERS: usize = 8;

impl Agent {
    /// Lends the outputs that were used since the last look.
    pub(super) fn lend_outputs(&mut self) -> Result<()> {
        let is_idle = self.ended.is_none() && self.setup.pid != 0 && self.last_words.is_empty() && self.files.is_none();
        let is_calm = !self.census.has_young() && !self.census.has_noticed();
        let busy: Vec<usize> =
            self.channels.iter_mut().enumerate().filter_map(|(place, channel)| channel.was_busy().then_some(place)).collect();
        if busy.is_empty() || !(self.may_lend && is_idle && is_calm) {
            return Ok(());
        }
        let members = self.freezer.members();
        if members.len() > MAX_MEMBERS || !members.iter().all(|pid| self.census.knows(*pid)) {
            return Ok(());
        }
        let room = MAX_LOANS.saturating_sub(self.channels.iter().filter(|channel| channel.is_lent()).count());
        let loans: Vec<Loan> =
            busy.into_iter().filter_map(|place| self.channels.get_mut(place)?.lend(&members, self.may_lend_sockets)).take(room).collect();
        loans.into_iter().try_for_each(|loan| self.tell(&FromAgent::Lends(loan)))
    }

    /// Waits until the shim has returned all outputs.
    pub(super) fn recall_outputs(&mut self) -> Result<()> {
        if !self.channels.iter().any(Channel::is_lent) {
            return Ok(());
        }
        self.tell(&FromAgent::Recalls)?;
        while self.channels.iter().any(Channel::is_lent) {
            let order =
                self.control.wait_for(|order| matches!(order, ToAgent::Returned { .. }), Duration::from_millis(self.setup.silence_ms))?;
            if let ToAgent::Returned { id, credit, bytes } = order {
                self.take_back(id, credit, bytes)?;
            }
        }
        Ok(())
    }

    pub(super) fn take_back(&mut self, id: u16, credit: i64, bytes: Vec<u8>) -> Result<()> {
        let length = bytes.len();
        let channel = self.channels.iter_mut().find(|channel| channel.id() == id && channel.is_lent());
        let is_known = channel.map(|channel| channel.take_back(credit, length)).is_some();
        if !is_known || length == 0 {
            return Ok(());
        }
        self.tell_output(id, bytes)?;
        self.has_gone_out(id, length)
    }
}
