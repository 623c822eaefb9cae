//! Init's event loop: one poll(2) over all components.

use std::os::fd::{AsFd, BorrowedFd};
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use mosix_protocol::agent::FromAgent;
use mosix_protocol::local::MoveError;
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use super::Agent;
use super::uplink::Sender;
use crate::migration::Phase;
use crate::migration::restore::RestoreEvent;
use crate::order::outbound;
use crate::order::pending_output::Source;
use crate::processes::{Look, ParentNews};

/// The components for which poll(2) has reported events.
struct Ready {
    control: bool,
    parent: bool,
    children: bool,
    terminal: bool,
    files: bool,
    proxies: bool,
    recalls: bool,
    kills: bool,
    family: bool,
    fence: bool,
    server_fence: bool,
    lookups: bool,
    /// Indices of channels.
    channels: Vec<usize>,
}

impl Agent {
    /// Restores the guest, and serves it until it has exited or left.
    pub(super) fn serve(&mut self) -> Result<()> {
        self.restore(RestoreEvent::Started)?;
        while self.migration.phase() != Phase::Over {
            self.step()?;
        }
        Ok(())
    }

    fn step(&mut self) -> Result<()> {
        self.publish_pending_output();
        let ready = self.wait()?;
        if ready.files {
            self.finish_refresh()?;
        }
        if self.migration.is_running() && !ready.control && self.control.silence() > Duration::from_millis(self.setup.silence_ms) {
            bail!("mosix-shim is not responding, so the guest has lost contact with its home");
        }
        if ready.parent {
            self.receive_from_parent()?;
        }
        if ready.children {
            self.reap()?;
        }
        while ready.proxies
            && let Some(signal) = self.proxies.next_signal()
        {
            self.forward_signal(signal)?;
        }
        if ready.lookups
            && let Some(service) = self.lookups.accept()
        {
            self.send(FromAgent::Lookup(service))?;
        }
        if ready.family {
            self.report_processes(Look::Forks)?;
        }
        if ready.recalls {
            // The bell also rings when a program starts.
            self.processes.scan_soon();
        }
        if ready.recalls || self.recalls.is_asked() && self.is_scan_due() {
            self.request_recall()?;
        }
        if self.is_scan_due() {
            self.scan()?;
        }
        if self.migration.is_running() {
            self.relay().transfer(ready.terminal, &ready.channels)?;
        }
        self.report_exits()?;
        if ready.control {
            self.receive_order()?;
        }
        if ready.fence && self.migration.is_running() && !self.serve_fence(|agent| agent.recalls.memory.fence())? {
            self.recalls.memory.server_has_ended(&self.freezer)?;
        }
        if ready.server_fence && self.migration.is_running() {
            self.serve_server_fence()?;
        }
        // Comes last: it reads from the control socket, and the signal follows the output that precedes it.
        if ready.kills && self.migration.is_running() {
            self.serve_kill()?;
            // The call may have consumed the answer to the refresh for which orders are queued.
            if !self.files.is_refreshing() {
                self.advance_queue()?;
            }
        }
        Ok(())
    }

    /// See [`crate::order::pending_output`].
    fn publish_pending_output(&mut self) {
        let (Some(pending), Some(fence)) = (&mut self.files.pending_output, &self.files.server_fence) else { return };
        let terminal = self.terminal.interest().map(|fd| Source { channel: u16::MAX, fd, is_terminal: true });
        let others = self.channels.outputs().chain(self.datagrams.interest().map(|fd| (u16::MAX, fd)));
        let sources: Vec<_> = others.map(|(channel, fd)| Source { channel, fd, is_terminal: false }).chain(terminal).collect();
        pending.update(&sources, fence.has_reached(self.control.outputs()));
    }

    fn wait(&self) -> Result<Ready> {
        fn add<'a>(fds: &mut Vec<PollFd<'a>>, fd: BorrowedFd<'a>, events: PollFlags) -> usize {
            fds.push(PollFd::new(fd, events));
            fds.len() - 1
        }
        let is_running = self.migration.is_running();
        let mut fds = Vec::new();
        let [control, children, parent, terminal, files, proxies, recalls, kills, family, fence, server_fence, lookups] = [
            Some(self.control.as_fd()),
            Some(self.sigchld.as_fd()),
            self.parent.interest(),
            self.terminal.interest().filter(|_| is_running),
            self.files.interest(),
            self.proxies.reports(),
            self.recalls.bell().filter(|_| is_running),
            self.recalls.kill_interest().filter(|_| is_running),
            is_running.then(|| self.processes.report_interest()),
            self.recalls.memory.interest().filter(|_| is_running),
            self.files.server_fence.as_ref().map(AsFd::as_fd).filter(|_| is_running),
            self.lookups.interest().filter(|_| is_running),
        ]
        .map(|fd| Some(add(&mut fds, fd?, PollFlags::POLLIN)));
        let mut channels = Vec::new();
        if is_running {
            channels.extend(self.channels.interests().map(|(index, (fd, events))| (index, add(&mut fds, fd, events))));
            // These only wake the loop: each step checks all of them.
            fds.extend(self.datagrams.interest().chain(self.processes.interests()).map(|fd| PollFd::new(fd, PollFlags::POLLIN)));
        }
        let has_unsent = || is_running && self.terminal.has_unsent();
        match poll(&mut fds, if has_unsent() || self.control.has_orders() { PollTimeout::ZERO } else { self.timeout() }) {
            Ok(_) | Err(Errno::EINTR) => {}
            Err(errno) => bail!("poll: {errno}"),
        }
        let is_ready = |slot: Option<usize>| slot.and_then(|slot| fds.get(slot)?.any()).unwrap_or(false);
        Ok(Ready {
            control: self.control.has_orders() || is_ready(control),
            children: is_ready(children),
            parent: is_ready(parent),
            terminal: is_ready(terminal) || has_unsent(),
            files: is_ready(files),
            proxies: is_ready(proxies),
            recalls: is_ready(recalls),
            kills: is_ready(kills),
            family: is_ready(family),
            fence: is_ready(fence),
            server_fence: is_ready(server_fence),
            lookups: is_ready(lookups),
            channels: channels.into_iter().filter_map(|(index, slot)| is_ready(Some(slot)).then_some(index)).collect(),
        })
    }

    fn timeout(&self) -> PollTimeout {
        // These timers advance only while the guest runs: an overdue one would make the loop spin.
        let timers = || [self.terminal.due(), self.datagrams.due(), Some(self.processes.scan_due()), self.channels.due()];
        let Some(due) = self.migration.is_running().then(timers).into_iter().flatten().flatten().min() else {
            return PollTimeout::NONE;
        };
        // Rounded up: a timeout of 0 just before the time would spin.
        PollTimeout::try_from(due.saturating_duration_since(Instant::now()) + Duration::from_micros(999)).unwrap_or(PollTimeout::NONE)
    }

    /// For a dump that has begun while the guest still runs: the shim may be waiting to stop a thread whose call is held, or for a server that
    /// starts a thread for each connection.
    pub(crate) fn serve_calls_until_order(&mut self) -> Result<()> {
        while !self.control.has_order_within(Duration::ZERO) {
            self.publish_pending_output();
            let (kills, fence) = (self.recalls.kill_interest(), self.files.server_fence.as_ref().map(AsFd::as_fd));
            let always = [self.control.as_fd(), self.processes.report_interest()];
            let mut fds: Vec<_> = fence.into_iter().chain(kills).chain(always).map(|fd| PollFd::new(fd, PollFlags::POLLIN)).collect();
            let _ = poll(&mut fds, PollTimeout::NONE);
            if fence.is_some() && fds[0].any() == Some(true) {
                self.serve_server_fence()?;
            }
            self.serve_kill()?;
            self.report_processes(Look::Forks)?;
        }
        Ok(())
    }

    fn receive_from_parent(&mut self) -> Result<()> {
        let event = match self.parent.receive() {
            Some(ParentNews::Waiting { pid }) => RestoreEvent::CriuWaits { pid },
            Some(ParentNews::Memory(answer)) => RestoreEvent::MemoryAnswer(answer),
            Some(ParentNews::Prepared) => RestoreEvent::Restored,
            Some(ParentNews::Running) => RestoreEvent::Resumed,
            Some(ParentNews::Failed { error, never_ran }) => RestoreEvent::Failed { error, never_ran },
            Some(ParentNews::Status { status, usage }) => return self.root_status(status, usage),
            Some(ParentNews::Signal(signal)) => return self.forward_signal(signal),
            None if matches!(self.migration.phase(), Phase::Waiting | Phase::Restoring) => {
                RestoreEvent::Failed { error: MoveError::failed("the restoring process ended unexpectedly"), never_ran: false }
            }
            None => return Ok(()),
        };
        self.restore(event)
    }

    fn serve_server_fence(&mut self) -> Result<()> {
        // The exit of the server is reported by its other socket.
        if !self.serve_fence(|agent| agent.files.server_fence.as_mut())? {
            self.files.server_fence = None;
        }
        Ok(())
    }

    /// Answers the request at a [fence](crate::order::outbound). Returns false if its other end is closed.
    fn serve_fence(&mut self, fence: fn(&mut Self) -> Option<&mut outbound::Requests>) -> Result<bool> {
        let request = match fence(self).map(|fence| fence.take()) {
            Some(Ok(request)) => request,
            // A dump that has failed since the poll may have served it.
            Some(Err(rustix::io::Errno::AGAIN)) => return Ok(true),
            _ => return Ok(false),
        };
        self.relay().drain()?;
        let sent = self.control.outputs();
        if let Some(count) = fence(self).and_then(|fence| fence.hold(request, sent)) {
            self.send(FromAgent::Echo(count))?;
        }
        Ok(true)
    }

    fn is_scan_due(&self) -> bool {
        self.migration.is_running() && self.processes.scan_due() <= Instant::now()
    }

    /// Finds the changes for which the kernel has no event.
    fn scan(&mut self) -> Result<()> {
        self.recalls.close_backlog();
        if self.processes.skip_scan() {
            return Ok(());
        }
        self.listeners.take_listening().into_iter().try_for_each(|id| self.send(FromAgent::Listens { id }))?;
        self.recalls.check_fifos(|| self.freezer.members());
        self.datagrams.take_closed().into_iter().try_for_each(|id| self.send(FromAgent::Eof { id }))?;
        self.processes.scan(&mut Sender { control: &mut self.control, files: &mut self.files })
    }

    /// Asks the shim to move the guest home if one of its system calls is held.
    pub(super) fn request_recall(&mut self) -> Result<()> {
        let Some(call) = self.recalls.next() else { return Ok(()) };
        // Home finds the orphans among its stubs.
        self.report_processes(Look::Everything)?;
        self.send(FromAgent::Held(call))
    }
}
