//! Receives the shim's orders, and passes each to its component.

use std::io::ErrorKind;

use anyhow::{Context, Result, bail};
use mosix_protocol::agent::name_services::NameService;
use mosix_protocol::agent::{Modes, ProtocolError, ToAgent, Window};

use super::Agent;
use crate::channels::relay::Relay;
use crate::files::node_files::{relocated, relocated_skeleton};
use crate::migration::Phase;
use crate::migration::restore::RestoreEvent;
use crate::order::inbound::{Admission, may_reveal_change};
use crate::processes::{Look, ParentOrder};

impl Agent {
    /// When the connection ends, init exits, and the kernel kills all processes in its namespace.
    pub(super) fn receive_order(&mut self) -> Result<()> {
        match self.control.hear() {
            Ok(order) => self.admit(order)?,
            Err(ProtocolError::Io(error)) if error.kind() == ErrorKind::UnexpectedEof => self.migration.end(),
            Err(error) => return Err(error).context("mosix-shim has disconnected"),
        }
        while let Some(order) = self.migration.next_postponed() {
            self.admit(order)?;
        }
        Ok(())
    }

    /// Executes an order, or queues it until the cached files are refreshed.
    fn admit(&mut self, order: ToAgent) -> Result<()> {
        let is_cached = self.migration.is_running() && self.files.are_cached();
        // Only a refresh makes the copies of arrays expire.
        let is_signal_for_arrays = is_cached && matches!(order, ToAgent::Signal { .. }) && self.recalls.memory.has_arrays();
        let is_current = self.inbound.check_stamp(&order);
        let needs_refresh = is_cached && !is_current && may_reveal_change(&order) || is_signal_for_arrays;
        match self.inbound.admission(&order, needs_refresh) {
            Admission::Now => self.execute(order),
            Admission::Queue => {
                self.inbound.push(order, needs_refresh);
                self.refresh_for_queue()
            }
            Admission::Flush => {
                self.inbound.begin_refresh();
                self.files.refresh(&mut self.control)?;
                self.execute_covered()?;
                self.execute(order)
            }
        }
    }

    fn refresh_for_queue(&mut self) -> Result<()> {
        if !self.files.is_refreshing() && self.inbound.begin_refresh() { self.files.begin_refresh() } else { Ok(()) }
    }

    /// The file server's socket is readable: a refresh is complete, or the server has exited.
    pub(super) fn finish_refresh(&mut self) -> Result<()> {
        if !self.files.is_refreshing() {
            bail!("the server of home's files has exited");
        }
        self.files.await_refresh(&mut self.control)?;
        self.advance_queue()
    }

    /// Executes the orders whose refresh is complete, and begins one for the others.
    pub(super) fn advance_queue(&mut self) -> Result<()> {
        self.execute_covered()?;
        self.refresh_for_queue()
    }

    fn execute_covered(&mut self) -> Result<()> {
        self.inbound.finish_refresh();
        while self.migration.phase() != Phase::Over
            && let Some(order) = self.inbound.release()
        {
            self.execute(order)?;
        }
        Ok(())
    }

    pub(crate) fn execute(&mut self, order: ToAgent) -> Result<()> {
        let phase = self.migration.phase();
        match order {
            // Migration
            ToAgent::Memory(order) if phase == Phase::Waiting => self.restore(RestoreEvent::MemoryOrder(order))?,
            ToAgent::Restore { carried } if phase == Phase::Waiting => {
                self.lookups.listen()?;
                self.restore(RestoreEvent::ImagesComplete(carried))?;
            }
            ToAgent::Commit if phase == Phase::Restoring => self.restore(RestoreEvent::Commit)?,
            ToAgent::Abort if phase == Phase::Restoring => self.restore(RestoreEvent::Abort)?,
            ToAgent::Dump { images_dir, skeleton } => self.dump(&relocated(&images_dir), skeleton.map(relocated_skeleton).as_ref())?,
            ToAgent::Thaw if phase == Phase::Held => self.thaw()?,
            // Both can follow a dump that has failed already.
            ToAgent::Thaw if phase == Phase::Running => {}
            ToAgent::GoOn { .. } => {}
            ToAgent::Abort | ToAgent::Kill | ToAgent::Release => self.migration.end(),
            ToAgent::Take { pid, members, ends, outputs } => {
                self.recalls.have_left(&members)?;
                self.relay().split_off(pid, &members, ends, &outputs)?;
            }
            ToAgent::OverdueRecall(begins) => self.recalls.count_overdue(begins),
            ToAgent::Stays => {
                // The images of a frozen guest contain the held calls already.
                if phase == Phase::Running {
                    self.recalls.fail()?
                } else {
                    self.recalls.ask_again()
                }
                self.request_recall()?;
            }

            ToAgent::KeepsSeat => self.reuse = super::Reuse::Wanted,

            // Channels
            ToAgent::Connect { listener, id, socket } if NameService::of_listener(listener).is_some() => {
                let connection = self.lookups.take();
                self.relay().adopt(id, socket, connection)?;
            }
            ToAgent::Connect { listener, id, socket } => self.relay().connect(listener, id, socket)?,
            ToAgent::Data { id, bytes } => self.relay().input(id, bytes)?,
            ToAgent::EndOfInput { id } => self.relay().close_input(id)?,
            ToAgent::Credit { id, bytes } => self.relay().grant(id, bytes as usize),
            ToAgent::Closed { id } => {
                let Relay { channels, mut shim, .. } = self.relay();
                channels.close_output(id, &mut shim)?;
            }
            ToAgent::ServesDescriptors { init } => self.channels.init = Some(init),
            ToAgent::Descriptors { id } => {
                let Relay { channels, mut shim, .. } = self.relay();
                channels.expect_descriptors(id, &mut shim)?;
            }
            ToAgent::Passed { id } => self.channels.resume_output(id),
            ToAgent::Mark(mark) => self.files.reach_mark(mark)?,
            ToAgent::Pending => {
                self.terminal.watch_for_readers();
                self.relay().request_terminal_input()?;
            }
            ToAgent::Terminal { window, modes } => self.change_terminal(window, modes)?,

            // Processes
            ToAgent::Sender { pid, uid } if phase == Phase::Running => {
                let is_ancestor = [self.setup.ppid, self.setup.pgid, self.setup.sid].contains(&pid);
                let has_stand_in = self.proxies.has(pid) || is_ancestor && !self.freezer.members().contains(&pid);
                self.processes.senders.expect(pid, uid, has_stand_in);
            }
            ToAgent::Freeze(true) if phase == Phase::Running => self.freezer.freeze()?,
            ToAgent::Freeze(false) if phase == Phase::Running => self.freezer.thaw()?,
            ToAgent::Signal { pid, signo, value, reach } if phase == Phase::Running => {
                // The guest's SIGSTOP to its process group may have stopped the parent process, which must report its continuation.
                if signo == libc::SIGCONT && self.setup.ppid > 1 && self.parent.is_connected() {
                    let _ = mosix_sys::sys::kill(self.setup.ppid, signo);
                }
                // The receiver may just have been created.
                self.report_processes(Look::Forks)?;
                self.processes.signal(self.setup.pid, pid, signo, value, reach, self.terminal.foreground());
            }
            ToAgent::Echo(count) => {
                self.control.echoed = self.control.echoed.max(count);
                self.recalls.memory.fence().into_iter().chain(&mut self.files.server_fence).for_each(|fence| fence.reach(count))
            }
            ToAgent::AwaitExit { pid, end } => self.relay().await_exit(pid, end)?,
            ToAgent::Forked(fork, result) => self.processes.answer_fork(fork, result)?,
            ToAgent::Root { pid, .. } => {
                if self.setup.pid == 0
                    && let Some((pgid, sid)) = self.processes.promote_orphan(pid)
                {
                    if let Some(tty) = self.setup.tty.as_mut().filter(|_| sid != self.setup.sid) {
                        tty.window.foreground = Window::DETACHED;
                    }
                    (self.setup.pid, self.setup.ppid, self.setup.pgid, self.setup.sid) = (pid, 1, pgid, sid);
                }
            }
            ToAgent::Processes(mut news) => {
                self.parent.follow_home(self.setup.ppid, &mut news);
                self.proxies.update(news)?;
                self.forward_ancestor_exits();
            }

            ToAgent::Sender { .. } | ToAgent::Signal { .. } | ToAgent::Freeze(_) | ToAgent::Stamp(..) | ToAgent::Beat => {}
            other @ (ToAgent::Setup(..)
            | ToAgent::Joins(_)
            | ToAgent::Site(_)
            | ToAgent::Killed(_)
            | ToAgent::Memory(_)
            | ToAgent::Restore { .. }
            | ToAgent::Commit
            | ToAgent::Thaw) => bail!("order {other:?} is invalid in phase {phase:?}"),
        }
        Ok(())
    }

    fn change_terminal(&mut self, window: Window, modes: Option<Modes>) -> Result<()> {
        let Some(group) = self.terminal.change(window, modes)? else { return Ok(()) };
        // Only a process in the terminal's session can set its foreground group.
        if self.setup.sid == 1 {
            self.terminal.set_foreground(group);
        } else if self.parent.is_connected() {
            // The parent has exited if the guest is an orphan, and an orphan is never stopped for reading.
            let _ = self.parent.send(&ParentOrder::Foreground { group });
            self.terminal.await_foreground(group);
        }
        Ok(())
    }
}
