//! Relay between home and guest: the guest's output and state changes to home, home's signals and input to the guest. For the end of
//! processes see [`crate::processes::exit`].

use std::collections::{BTreeMap, BTreeSet};

use mosix_eligibility::eligible::{Channel, ChannelKind, Descriptor};
use mosix_protocol::agent::{FromAgent, Reach, ToAgent, message_cost};
use mosix_stub::{StubError, StubEvent};

use super::stdio::{FIRST_PLACE, Input, Stdio, TERMINAL};
use crate::deputy::DeputyTask;
use crate::files::open_files;

/// Maximum number of channels of a group. Further clients wait.
const MAX_CHANNELS: usize = 1024;

impl DeputyTask {
    pub(crate) async fn guest_news(&mut self, news: FromAgent) {
        let Some(news) = self.waits_for_stubs(news) else { return };
        match news {
            FromAgent::Data { id, mut bytes } => {
                // Write here, not in the backlog's task: later data may bypass the event queue, and must not overtake this data.
                let credit = self.stdio.as_mut().map_or(0, |stdio| stdio.write_now(id, &mut bytes));
                if credit > 0 {
                    self.written(id, credit);
                    if bytes.is_empty() {
                        return;
                    }
                }
                let cost = message_cost(bytes.len());
                let taken = match &mut self.stdio {
                    Some(stdio) => stdio.write(id, &bytes),
                    None => false,
                };
                if !taken {
                    // No reader: return the credit. The guest's next write fails, as it would at home.
                    self.tell_guest(ToAgent::Credit { id, bytes: cost as u32 });
                    self.tell_guest(ToAgent::Closed { id });
                }
            }
            FromAgent::Listens { id } => {
                if let Some(stdio) = &mut self.stdio {
                    stdio.listen(id);
                }
            }
            FromAgent::WroteAll { id } => {
                if let Some(stdio) = &mut self.stdio {
                    stdio.end_output(id);
                }
            }
            FromAgent::Eof { id } => self.end_channel(id).await,
            FromAgent::Uncarried { id, what } if self.stdio.as_ref().is_some_and(|stdio| stdio.is_for_datagrams(id)) => {
                self.cannot_carry("a datagram was lost", &what);
            }
            FromAgent::Uncarried { id, what } => {
                self.cannot_carry("a connection was ended", &what);
                self.end_channel(id).await;
            }
            FromAgent::Modes(modes) => {
                if let Some(stdio) = &mut self.stdio {
                    stdio.set_modes(modes);
                }
            }
            FromAgent::InputFlushed => self.stdio.iter().for_each(Stdio::flush_input),
            FromAgent::Wants { id, bytes } => {
                self.calls.note(id);
                self.wanted(id, bytes).await;
            }
            FromAgent::Stopped { signal } => {
                self.info.borrow_mut().stopped = true;
                self.order_root(move |watcher, pid| watcher.stop(pid, signal)).await;
                self.tell_relatives_of_stop(Some(signal)).await;
            }
            FromAgent::Continued => {
                self.info.borrow_mut().stopped = false;
                self.came_stopped = None;
                // It was continued by a relative at the holder, or by home before the report of the stop had arrived.
                self.order_root(|watcher, pid| watcher.cont(pid)).await;
                self.tell_relatives_of_stop(None).await;
                self.propagate_closes().await;
                self.create_deferred_stubs().await;
            }
            FromAgent::Born(kin) => self.remote_forked(kin).await,
            FromAgent::Changed(kin) => self.changed(kin).await,
            FromAgent::Exited { pid, end, cpu_ms } if self.alive.contains(&pid) => {
                tracing::debug!(pid, ?end, cpu_ms, "ended away");
                self.root_ended |= pid == self.plan.root.pid;
                self.alive.remove(&pid);
                self.forget_forked(pid);
                self.exits.push((pid, end));
            }
            // The process had no stub, or its stub was killed.
            FromAgent::Exited { pid, .. } => {
                self.forget_forked(pid);
                self.root_ended |= pid == self.plan.root.pid;
            }
            FromAgent::Emptied { pid, id } => self.split_output_received(pid, id),
            FromAgent::Empty => {
                self.is_empty = true;
                self.kill_split_off();
            }
            // Protocol steps that the holder's shim translates.
            FromAgent::Ready { .. }
            | FromAgent::Prepared
            | FromAgent::Running { .. }
            | FromAgent::Filled
            | FromAgent::Took { .. }
            | FromAgent::Failed { .. }
            | FromAgent::Memory(_)
            | FromAgent::Step(_)
            | FromAgent::Dumped
            | FromAgent::DumpFailed { .. }
            | FromAgent::Lends(_)
            | FromAgent::Recalls
            | FromAgent::Held(_)
            | FromAgent::Sent(_) => tracing::warn!("a message that is meant for the holder's shim only"),
        }
    }

    /// This much of the guest's output has reached its reader.
    pub(crate) fn written(&mut self, id: u16, bytes: usize) {
        if let Some(bytes) = self.stdio.as_mut().and_then(|stdio| stdio.written(id, bytes)) {
            self.tell_guest(ToAgent::Credit { id, bytes: u32::try_from(bytes).unwrap_or(u32::MAX) });
        }
        self.split_off.output_written(id, bytes);
        self.follow(id);
    }

    /// The guest has closed this channel.
    async fn end_channel(&mut self, id: u16) {
        if let Some(stdio) = &mut self.stdio {
            stdio.end(id);
        }
        self.open_peer_channel(id).await;
        self.closed.insert(id);
        self.propagate_closes().await;
        // Remove a channel that was added while the group was remote: no stub has a descriptor for it.
        self.plan.channels.retain(|channel| channel.id != id || !channel.fds.is_empty());
        self.accept_waiting_clients().await;
    }

    /// Handles clients that had to wait.
    pub(crate) async fn accept_waiting_clients(&mut self) {
        for listener in std::mem::take(&mut self.waiting_listeners) {
            self.accept_client(listener).await;
        }
    }

    /// Returns a channel number that is not in use and was not used lately: messages about the old channel may still be in transit.
    pub(crate) fn free_channel_id(&mut self) -> u16 {
        loop {
            self.last_channel = (self.last_channel + 1) % FIRST_PLACE;
            if self.plan.channels.iter().all(|channel| channel.id != self.last_channel) {
                return self.last_channel;
            }
        }
    }

    /// A client connects to a socket of the process. During a move clients wait, as they would for a busy server, because the channels that
    /// the next holder prepares for must not change.
    pub(crate) async fn accept_client(&mut self, listener: u16) {
        let is_full = self.plan.channels.len() >= MAX_CHANNELS;
        if self.body.is_some() || self.order.is_some() || !self.machine.at_rest() || is_full {
            self.waiting_listeners.insert(listener);
            return;
        }
        let id = self.free_channel_id();
        let Some(stdio) = &mut self.stdio else { return };
        if let Some(socket) = stdio.accept(listener, id) {
            let kind = ChannelKind::Socket(socket.socket_type);
            self.plan.channels.push(Channel { id, kind, key: String::new(), external: None, fds: Vec::new() });
            self.tell_guest(ToAgent::Connect { listener, id, socket });
        }
        if let Some(stdio) = &mut self.stdio {
            stdio.watch_listener(listener);
        }
    }

    /// Reports lost output. The program may already have ended successfully, as if everything had been written, so this is the only report.
    pub(crate) fn output_is_lost(&self, id: u16, why: &str) {
        let pid = self.plan.root.pid;
        let fds = self.plan.channels.iter().filter(|channel| channel.id == id).flat_map(|channel| &channel.fds);
        let file = fds.filter_map(|end| std::fs::read_link(format!("/proc/{}/fd/{}", end.pid, end.fd)).ok()).next();
        let file = file.map_or_else(|| "a file".to_owned(), |file| file.display().to_string());
        let text = format!("its output to {file} is lost from here on: {why}");
        tracing::error!(pid, "{text}");
        self.node.scheduler.note("output", pid as u64, text);
    }

    /// Reports something that cannot be migrated. On a connection the loss would go unnoticed, so the connection ends there.
    fn cannot_carry(&self, result: &str, what: &str) {
        let why = format!("{result}: {what} came through a Unix socket, which cannot be carried to another node");
        tracing::warn!(pid = self.plan.root.pid, "{why}");
        self.node.scheduler.note("socket", self.plan.root.pid as u64, why);
    }

    /// Home has input on this channel. For the terminal, the guest is first asked whether it waits for input, because other processes read
    /// there, too.
    pub(crate) async fn input_ready(&mut self, id: u16) {
        if id == TERMINAL {
            self.terminal_pending = true;
            return self.tell_guest(ToAgent::Pending);
        }
        let room = self.stdio.as_ref().map_or(0, |stdio| stdio.flow_control.room(id));
        if room > 0 {
            self.pass_input(id, room).await;
            self.open_peer_channel(id).await;
        }
    }

    /// Closes in the stubs what the guest has closed. Otherwise a process at home that waits for end-of-file on a pipe would wait until the
    /// guest ends.
    pub(crate) async fn propagate_closes(&mut self) {
        // The bodies are not stubs yet.
        if self.body.is_some() {
            return;
        }
        let closed = std::mem::take(&mut self.closed);
        let ends: Vec<(u16, Descriptor)> = self
            .plan
            .channels
            .iter()
            .filter(|channel| closed.contains(&channel.id))
            .flat_map(|channel| channel.fds.iter().map(|fd| (channel.id, *fd)))
            .filter(|(_, Descriptor { pid, .. })| self.alive.contains(pid))
            .collect();
        for (id, Descriptor { pid, fd }) in ends {
            let result = self.watcher_call(pid, move |watcher, pid| watcher.close(pid, &[fd])).await;
            match result {
                // A stopped stub can do nothing until it is continued.
                Err(StubError::Stopped { .. }) => drop(self.closed.insert(id)),
                Err(StubError::Gone { .. }) => self.was_killed(pid).await,
                _ => {}
            }
        }
        self.close_files().await;
    }

    async fn close_files(&mut self) {
        let is_open =
            |file: &Descriptor| self.alive.contains(&file.pid) && !self.plan.channels.iter().any(|channel| channel.fds.contains(file));
        let mut of_stubs = BTreeMap::<i32, BTreeSet<i32>>::new();
        for Descriptor { pid, fd } in std::mem::take(&mut self.closed_files).into_iter().filter(is_open) {
            of_stubs.entry(pid).or_default().insert(fd);
        }
        for (pid, closed) in of_stubs {
            let (now, mut later) = open_files::to_close(pid, &closed);
            if !now.is_empty() {
                let fds = now.clone();
                match self.watcher_call(pid, move |watcher, pid| watcher.close(pid, &fds)).await {
                    Err(StubError::Stopped { .. }) => later.extend(now),
                    Err(StubError::Gone { .. }) => self.was_killed(pid).await,
                    _ => {}
                }
            }
            self.closed_files.extend(later.into_iter().map(|fd| Descriptor { pid, fd }));
        }
    }

    /// Has the stubs keep only the path of a file that they have open but never use. A file that is a channel, too, stays open.
    pub(crate) async fn reduce_to_paths(&mut self, inode: u64) {
        let files: Vec<Descriptor> = self.alive.iter().flat_map(|pid| open_files::descriptors_of(*pid, inode)).collect();
        if self.body.is_some() || self.plan.channels.iter().flat_map(|channel| &channel.fds).any(|end| files.contains(end)) {
            return;
        }
        for Descriptor { pid, fd } in files {
            if let Err(StubError::Gone { .. }) = self.watcher_call(pid, move |watcher, pid| watcher.reduce_to_paths(pid, &[fd])).await {
                self.was_killed(pid).await;
            }
        }
    }

    /// Tells the guest what others have changed about its terminal. The kernel gives no notification, so this is called whenever a change
    /// would matter.
    pub(crate) async fn show_terminal(&mut self) {
        if let Some((window, modes)) = self.stdio.as_mut().and_then(Stdio::terminal_news) {
            self.tell_guest(ToAgent::Terminal { window, modes });
        }
    }

    pub(crate) async fn wanted(&mut self, id: u16, bytes: u32) {
        if id == TERMINAL {
            self.terminal_pending = false;
            self.show_terminal().await;
            return self.pass_input(id, bytes as usize).await;
        }
        self.make_room(id, bytes).await;
    }

    /// Passes at most `most` bytes of input to the guest.
    async fn pass_input(&mut self, id: u16, most: usize) {
        if let Some(stdio) = &mut self.stdio {
            let input = stdio.read(id, most);
            self.take_input(id, input).await;
        }
    }

    /// Passes to the guest what was read from an input.
    pub(crate) async fn take_input(&mut self, id: u16, input: Input) {
        let Some(stdio) = &mut self.stdio else { return };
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

    pub(crate) async fn stub_event(&mut self, pid: i32, event: StubEvent) {
        if self.forward_to_split_off(pid, event) {
            return;
        }
        match event {
            StubEvent::Signal { signo, code, value, .. } => {
                if [libc::SIGSTOP, libc::SIGTSTP, libc::SIGTTIN, libc::SIGTTOU].contains(&signo) {
                    self.came_stopped = None;
                }
                if code == libc::SI_KERNEL || signo == libc::SIGCONT || signo == libc::SIGWINCH {
                    self.show_terminal().await;
                }
                // Not for a frozen guest: its target sees that it is stopped, before it continues.
                if signo == libc::SIGCONT && pid == self.plan.root.pid && !self.is_frozen() {
                    self.info.borrow_mut().stopped = false;
                }
                let value = (code == libc::SI_QUEUE).then_some(value as i64);
                if let Some(reach) = self.reach(pid, signo, code) {
                    self.tell_guest(ToAgent::Signal { pid, signo, value, reach });
                }
                if signo == libc::SIGCONT {
                    self.propagate_closes().await;
                    self.create_deferred_stubs().await;
                }
            }
            StubEvent::Gone { .. } => self.was_killed(pid).await,
        }
    }

    /// Determines which processes get a signal. Each stub receives a signal to its process group, and forwards it. Only for signals from
    /// the terminal is it known that they were meant for the group. For terminal keys one stub forwards the signal for all, so that all get
    /// it at the same moment, as at home (`None`: another stub does so). Remotely started processes may have no stub: one stub of the group
    /// also forwards to them the terminal's other signals, and SIGCONT, since that continues a job as a whole.
    fn reach(&self, pid: i32, signo: i32, code: i32) -> Option<Reach> {
        const KEYS: [i32; 3] = [libc::SIGINT, libc::SIGQUIT, libc::SIGTSTP];
        let of_terminal = code == libc::SI_KERNEL;
        match (of_terminal && KEYS.contains(&signo), of_terminal || signo == libc::SIGCONT) {
            (true, _) => self.forwards_for_process_group(pid).then_some(Reach::Group),
            (false, true) if self.forwards_for_process_group(pid) => Some(Reach::Unseen),
            _ => Some(Reach::Alone),
        }
    }

    fn forwards_for_process_group(&self, pid: i32) -> bool {
        let group_of = |pid: i32| nix::unistd::getpgid(Some(nix::unistd::Pid::from_raw(pid)));
        let group = group_of(pid);
        self.alive.iter().find(|member| group_of(**member) == group) == Some(&pid)
    }

    /// Runs a watcher operation on the root's stub. Handles a kill of the stub during the operation, which nothing else reports.
    async fn order_root(&mut self, call: impl FnOnce(&mosix_stub::Watcher, i32) -> Result<(), StubError> + Send + 'static) {
        let root = self.plan.root.pid;
        if let Err(StubError::Gone { .. }) = self.watcher_call(root, call).await {
            self.was_killed(root).await;
        }
    }

    pub(crate) async fn watcher_call<F>(&self, pid: i32, call: F) -> Result<(), StubError>
    where
        F: FnOnce(&mosix_stub::Watcher, i32) -> Result<(), StubError> + Send + 'static,
    {
        let watcher = self.node.watcher.clone();
        let result = tokio::task::spawn_blocking(move || call(&watcher, pid)).await.unwrap_or(Err(StubError::WatcherEnded));
        if let Err(error) = &result {
            tracing::debug!(pid, "stub: {error}");
        }
        result
    }
}
