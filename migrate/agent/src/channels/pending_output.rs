//! Output that a process left in a shared pipe when it was split off. Home holds back the process's later output until this has arrived.

use anyhow::Result;
use mosix_protocol::agent::FromAgent;

use crate::control::Sink;

#[derive(Default)]
pub(super) struct PendingOutput(Vec<Remainder>);

struct Remainder {
    pid: i32,
    id: u16,
    /// Bytes that are still in the pipe.
    bytes: usize,
}

impl PendingOutput {
    /// The next `bytes` of channel `id` may be from process `pid`.
    pub(super) fn add(&mut self, pid: i32, id: u16, bytes: usize, shim: &mut impl Sink) -> Result<()> {
        self.0.push(Remainder { pid, id, bytes });
        self.advance(id, 0, shim)
    }

    /// Counts `bytes` of channel `id` as sent, and reports the processes whose output is complete.
    pub(super) fn advance(&mut self, id: u16, bytes: usize, shim: &mut impl Sink) -> Result<()> {
        for remainder in self.0.iter_mut().filter(|remainder| remainder.id == id) {
            remainder.bytes = remainder.bytes.saturating_sub(bytes);
        }
        self.0
            .extract_if(.., |remainder| remainder.bytes == 0)
            .try_for_each(|Remainder { pid, id, .. }| shim.send(FromAgent::Emptied { pid, id }))
    }
}
