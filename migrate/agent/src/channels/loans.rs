//! Outputs that the shim reads in place of the agent, so that the agent need not be woken for each message.
//!
//! Home must know a process before it gets output that may name it. While a guest starts no processes there is nothing to report, and the
//! agent lends its busiest outputs. The shim returns an output as soon as the guest has other processes than before, with what it has read.
//! The agent recalls all outputs before it does anything else with them.

use anyhow::Result;
use mosix_protocol::agent::{FromAgent, ToAgent};

use super::channel::Channel;
use super::{Channels, OutputSink};
use crate::control::Sink;

/// Maximum number of outputs that are lent at a time. Each costs the shim some descriptors.
const MAX_LOANS: usize = 4;
/// Larger groups keep their outputs: for each message the shim reads the list of processes.
const MAX_MEMBERS: usize = 8;

/// The outputs that the shim can read.
#[derive(Default, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Lending {
    #[default]
    Off,
    Pipes,
    PipesAndSockets,
}

impl Channels {
    pub(crate) fn allow_loans(&mut self, lending: Lending) {
        self.lending = lending;
    }

    /// Lends the outputs that were used since the last call. `members` returns the guest's processes, or `None` to lend nothing.
    pub(crate) fn lend_outputs(&mut self, members: impl FnOnce() -> Option<Vec<i32>>, shim: &mut impl Sink) -> Result<()> {
        let room = MAX_LOANS.saturating_sub(self.all.iter().filter(|channel| channel.is_lent()).count());
        let busy: Vec<&mut Channel> = self.all.iter_mut().filter_map(|channel| channel.was_busy().then_some(channel)).collect();
        if busy.is_empty() || self.lending == Lending::Off || !self.pending.is_empty() {
            return Ok(());
        }
        let Some(members) = members().filter(|members| members.len() <= MAX_MEMBERS) else { return Ok(()) };
        let with_sockets = self.lending == Lending::PipesAndSockets;
        let mut loans = busy.into_iter().filter_map(|channel| channel.lend(&members, with_sockets)).take(room);
        loans.try_for_each(|loan| shim.send(FromAgent::Lends(loan)))
    }

    /// Waits until the shim has returned all outputs.
    pub(crate) fn recall_loans(&mut self, shim: &mut impl OutputSink) -> Result<()> {
        if !self.all.iter().any(Channel::is_lent) {
            return Ok(());
        }
        shim.send(FromAgent::Recalls)?;
        while self.all.iter().any(Channel::is_lent) {
            if let ToAgent::Returned { id, credit, bytes } = shim.next_returned_loan()? {
                self.take_back(id, credit, bytes, shim)?;
            }
        }
        Ok(())
    }

    /// The shim returns an output, with `bytes` that it has read and not sent.
    pub(crate) fn take_back(&mut self, id: u16, credit: i64, bytes: Vec<u8>, shim: &mut impl OutputSink) -> Result<()> {
        let Some(channel) = self.with_id(id).find(|channel| channel.is_lent()) else { return Ok(()) };
        channel.take_back(credit, bytes.len());
        if bytes.is_empty() { Ok(()) } else { self.send_data(id, bytes, shim) }
    }
}
