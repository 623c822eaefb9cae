//! Sends messages to the shim, each after all that its receiver may conclude from it.
//!
//! A reader of any message may next look at the guest's files, so their writes reach home first. A reader of output may find a PID in it, so
//! process groups and names are reported first.

use anyhow::Result;
use mosix_protocol::agent::FromAgent;

use super::Agent;
use crate::channels::OutputSink;
use crate::channels::relay::Relay;
use crate::control::{Control, Sink};
use crate::files::Files;
use crate::order::pending_output::PendingOutput;
use crate::processes::{Look, Processes};

/// Sends after the guest's writes to files.
pub(super) struct Sender<'a> {
    pub(super) control: &'a mut Control,
    pub(super) files: &'a mut Files,
}

impl Sink for Sender<'_> {
    fn send(&mut self, message: FromAgent) -> Result<()> {
        self.files.store(self.control)?;
        self.control.tell(&message)
    }
}

/// Also reports changes of processes before output.
pub(crate) struct Uplink<'a> {
    sender: Sender<'a>,
    processes: &'a mut Processes,
    is_running: bool,
}

impl Sink for Uplink<'_> {
    fn send(&mut self, message: FromAgent) -> Result<()> {
        self.sender.send(message)
    }
}

impl OutputSink for Uplink<'_> {
    fn expect_output(&mut self) {
        self.sender.files.pending_output.iter_mut().for_each(PendingOutput::set);
    }

    fn send_output(&mut self, message: FromAgent) -> Result<()> {
        if self.is_running {
            self.processes.report(Look::Output, &mut self.sender)?;
        }
        self.send(message)
    }
}

impl Agent {
    pub(crate) fn send(&mut self, message: FromAgent) -> Result<()> {
        Sender { control: &mut self.control, files: &mut self.files }.send(message)
    }

    pub(crate) fn report_processes(&mut self, look: Look) -> Result<()> {
        let mut sender = Sender { control: &mut self.control, files: &mut self.files };
        if self.migration.is_running() { self.processes.report(look, &mut sender).map(drop) } else { Ok(()) }
    }

    pub(crate) fn relay(&mut self) -> Relay<'_, Uplink<'_>> {
        let is_running = self.migration.is_running();
        let sender = Sender { control: &mut self.control, files: &mut self.files };
        Relay {
            terminal: &mut self.terminal,
            channels: &mut self.channels,
            listeners: &mut self.listeners,
            datagrams: &mut self.datagrams,
            freezer: &self.freezer,
            is_running,
            shim: Uplink { sender, processes: &mut self.processes, is_running },
        }
    }
}
