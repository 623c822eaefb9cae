//! Relays the guest's output to home, and home's input and clients to the guest.

use mosix_protocol::agent::{ToAgent, message_cost};

use super::ChannelEvent;
use super::descriptors::Flow;
use super::input::Input;
use super::stdio::{Stdio, TERMINAL};
use crate::deputy::DeputyTask;
use crate::order::Stubs;

impl DeputyTask {
    pub(crate) async fn channel_event(&mut self, event: ChannelEvent) {
        // After `terminate(); communicate()` a child must not read end-of-file, and finish its work.
        match event {
            ChannelEvent::InputReady(_) | ChannelEvent::Collect(_) => {
                self.flush_signals(Stubs::new(self.plan.root.pid, &self.members).pids).await;
            }
            ChannelEvent::Broken(_) => self.flush_all_signals().await,
            _ => {}
        }
        match event {
            ChannelEvent::InputReady(id) => self.input_ready(id).await,
            ChannelEvent::Input(id, input) => {
                self.take_input(id, input).await;
                self.open_peer_channel(id);
            }
            ChannelEvent::Written(id, bytes) => self.written(id, bytes),
            ChannelEvent::Broken(id) => {
                if let Some(stdio) = self.channels.stdio_mut() {
                    stdio.writers.close_output(id);
                    stdio.pauses.end(id, Flow::Output);
                }
                self.splits.output_closed(id);
                self.tell_guest(ToAgent::Closed { id });
            }
            ChannelEvent::ClientWaiting(listener) => self.accept_client(listener),
            ChannelEvent::Peer(message) => self.peer_message(message),
            ChannelEvent::Resumed(id, flow, is_usable) => self.resume(id, flow, is_usable).await,
            ChannelEvent::Collect(done) => drop(done),
        }
    }

    /// Writes output of the guest, or queues it.
    pub(crate) fn write_output(&mut self, id: u16, mut bytes: Vec<u8>) {
        // Write here, not in the backlog's task: later data may bypass the event queue, and must not overtake this data.
        let credit = self.channels.stdio_mut().map_or(0, |stdio| stdio.writers.write_now(id, &mut bytes));
        if credit > 0 {
            self.written(id, credit);
            if bytes.is_empty() {
                return;
            }
        }
        let cost = message_cost(bytes.len());
        let taken = match self.channels.stdio_mut() {
            Some(stdio) => stdio.writers.write(id, &bytes),
            None => false,
        };
        if !taken {
            // No reader: return the credit. The guest's next write fails, as it would at home.
            self.tell_guest(ToAgent::Credit { id, bytes: cost as u32 });
            self.tell_guest(ToAgent::Closed { id });
        }
    }

    /// The guest has sent something on a Unix socket that cannot be relayed.
    pub(crate) async fn uncarried(&mut self, id: u16, what: &str) {
        if self.channels.stdio().is_some_and(|stdio| stdio.is_for_datagrams(id)) {
            return self.cannot_carry("a datagram was lost", what);
        }
        self.cannot_carry("a connection was ended", what);
        self.end_channel(id).await;
    }

    /// This much of the guest's output has reached its reader.
    pub(super) fn written(&mut self, id: u16, bytes: usize) {
        if let Some(bytes) = self.channels.stdio_mut().and_then(|stdio| stdio.written(id, bytes)) {
            self.tell_guest(ToAgent::Credit { id, bytes: u32::try_from(bytes).unwrap_or(u32::MAX) });
        }
        self.splits.output_written(id, bytes);
        self.members.output_advanced();
        self.pass_output_if_due(id);
        self.follow(id);
    }

    /// The guest has closed this channel.
    pub(crate) async fn end_channel(&mut self, id: u16) {
        if let Some(stdio) = self.channels.stdio_mut() {
            stdio.end(id);
        }
        self.open_peer_channel(id);
        self.files.channel_closed(id);
        self.propagate_closes().await;
        // Remove a channel that was added while the group was remote: no stub has a descriptor for it.
        self.plan.channels.retain(|channel| channel.id != id || !channel.fds.is_empty());
        self.accept_waiting_clients();
    }

    /// Handles clients that had to wait.
    pub(crate) fn accept_waiting_clients(&mut self) {
        for listener in self.channels.take_waiting_listeners() {
            self.accept_client(listener);
        }
    }

    pub(crate) fn accept_client(&mut self, listener: u16) {
        let is_moving = self.body.is_some() || self.order().is_some() || !self.machine.has_settled();
        if let Some(message) = self.channels.accept(listener, &mut self.plan.channels, is_moving) {
            self.tell_guest(message);
        }
    }

    /// Reports something that cannot be migrated. On a connection the loss would go unnoticed, so the connection ends there.
    fn cannot_carry(&self, result: &str, what: &str) {
        let why = format!("{result}: {what} came through a Unix socket, which cannot be carried to another node");
        tracing::warn!(pid = self.plan.root.pid, "{why}");
        self.node.scheduler.note("socket", self.plan.root.pid as u64, why);
    }

    /// Home has input on this channel. For the terminal, the guest is first asked whether it waits for input, because other processes read
    /// there, too.
    async fn input_ready(&mut self, id: u16) {
        if id == TERMINAL {
            self.channels.set_terminal_pending(true);
            return self.tell_guest(ToAgent::Pending);
        }
        let room = self.channels.stdio().map_or(0, |stdio| stdio.flow_control.room(id));
        if room > 0 {
            self.pass_input(id, room).await;
            self.open_peer_channel(id);
        }
    }

    /// Tells the guest what others have changed about its terminal. The kernel gives no notification, so this is called whenever a change
    /// would matter.
    pub(crate) fn show_terminal(&mut self) {
        if let Some((window, modes)) = self.channels.stdio_mut().and_then(Stdio::terminal_news) {
            self.tell_guest(ToAgent::Terminal { window, modes });
        }
    }

    pub(crate) async fn wanted(&mut self, id: u16, bytes: u32) {
        if id == TERMINAL {
            self.channels.set_terminal_pending(false);
            self.show_terminal();
            return self.pass_input(id, bytes as usize).await;
        }
        self.make_room(id, bytes);
    }

    /// Passes at most `most` bytes of input to the guest.
    async fn pass_input(&mut self, id: u16, most: usize) {
        if let Some(stdio) = self.channels.stdio_mut() {
            let input = stdio.read(id, most);
            self.take_input(id, input).await;
        }
    }

    /// Passes to the guest what was read from an input.
    pub(super) async fn take_input(&mut self, id: u16, input: Input) {
        if matches!(input, Input::End) {
            self.flush_all_signals().await;
        }
        let Some(stdio) = self.channels.stdio_mut() else { return };
        match input {
            Input::Bytes(bytes) => {
                stdio.has_sent(id, bytes.len());
                stdio.watch_input(id);
                self.tell_guest(ToAgent::Data { id, bytes });
            }
            Input::End => {
                stdio.end_input(id);
                if id == TERMINAL {
                    stdio.watch_input(id);
                }
                let has_hung_up = stdio.has_hung_up(id);
                self.tell_guest(ToAgent::EndOfInput { id });
                if has_hung_up {
                    self.tell_guest(ToAgent::Closed { id });
                }
            }
            Input::Nothing => stdio.watch_input(id),
            Input::Descriptors => self.descriptors_arrived(id),
            Input::Lost(what) => {
                stdio.watch_input(id);
                self.cannot_carry("a datagram was lost", what);
            }
            Input::Uncarried(what) => {
                self.cannot_carry("a connection was ended", what);
                self.tell_guest(ToAgent::EndOfInput { id });
                self.tell_guest(ToAgent::Closed { id });
                self.end_channel(id).await;
            }
        }
    }
}
