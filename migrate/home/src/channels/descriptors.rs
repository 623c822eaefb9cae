//! Passes file descriptors through a relayed Unix connection ([`mosix_protocol::agent::descriptors`]).
//!
//! A descriptor belongs to home's kernel, so the guest must be at home. Its supervisor recalls a guest that sends one; the deputy recalls a guest
//! that is sent one. One direction of the connection pauses for each such message:
//!
//! ```text
//! input:   deputy: Descriptors  ->  agent: delivers earlier input, TakesDescriptors  ->  deputy passes the message, and reads on
//! output:  agent: HasDescriptors  ->  deputy: writes earlier output, passes the message, Passed  ->  agent reads on
//! ```

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::MetadataExt;
use std::time::Duration;

use mosix_protocol::agent::descriptors::{AgentEnd, UNCARRIED};
use mosix_protocol::agent::{HeldCall, Socket as Kind, ToAgent};
use nix::sys::socket::UnixCredentials;
use tokio::task::JoinHandle;

use super::ChannelEvent;
use super::input::Input;
use super::socket::writable;
use crate::Event;
use crate::deputy::DeputyTask;
use crate::migration::recall::recall;

/// Pause after a recall, for the deputy to finish the move.
const SETTLING_PAUSE: Duration = Duration::from_millis(10);

/// A direction of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Flow {
    /// To the guest.
    Input,
    /// From the guest.
    Output,
}

/// Why a direction is paused.
enum Pause {
    /// The agent delivers earlier input.
    Agent,
    /// Earlier output is not written yet.
    Backlog(File),
    /// A task recalls the guest, or passes the message. It ends with [`ChannelEvent::Resumed`].
    Task(JoinHandle<()>),
}

/// The paused directions: at most two for each channel.
#[derive(Default)]
pub(super) struct Pauses(BTreeMap<(u16, Flow), Pause>);

impl Pauses {
    pub(super) fn has(&self, id: u16, flow: Flow) -> bool {
        self.0.contains_key(&(id, flow))
    }

    /// Returns whether the direction was paused.
    pub(super) fn end(&mut self, id: u16, flow: Flow) -> bool {
        self.0.remove(&(id, flow)).is_some()
    }
}

impl Drop for Pause {
    fn drop(&mut self) {
        // The task holds both sockets open.
        if let Self::Task(task) = self {
            task.abort();
        }
    }
}

impl DeputyTask {
    /// Descriptors are queued in the real socket.
    pub(super) fn descriptors_arrived(&mut self, id: u16) {
        let is_home = !self.is_unsettled() && self.info.borrow().node == self.node.id();
        let Some(stdio) = self.channels.stdio_mut().filter(|stdio| stdio.reads(id) && !stdio.pauses.has(id, Flow::Input)) else { return };
        stdio.stop_watching(id);
        stdio.pauses.0.insert((id, Flow::Input), Pause::Agent);
        if is_home {
            // The agent refuses each later dump, so no other node gets this message.
            self.tell_guest(ToAgent::Descriptors { id });
        } else if !self.members.has_ended() {
            let deputy = self.events.clone();
            self.pause_for(id, Flow::Input, async move {
                let recalled = recall(&deputy, HeldCall::new("recvmsg(2)", "file descriptors", false)).await;
                tokio::time::sleep(SETTLING_PAUSE).await;
                recalled.is_ok()
            });
        }
    }

    /// The agent has delivered all earlier input, or has sent all earlier output.
    pub(crate) async fn agent_is_ready(&mut self, id: u16, flow: Flow, end: AgentEnd) {
        // The PID of another node means nothing here.
        let is_home = self.info.borrow().node == self.node.id() || self.order().is_some_and(|order| order.target == self.node.id());
        let end = is_home.then(|| open(end)).flatten();
        let Some(stdio) = self.channels.stdio_mut().filter(|stdio| stdio.reads(id)) else { return };
        match (end, flow) {
            (Some(end), Flow::Input) => self.pass(id, flow, end),
            (Some(end), Flow::Output) => {
                stdio.pauses.0.insert((id, flow), Pause::Backlog(end));
                self.pass_output_if_due(id);
            }
            (None, _) => self.take_input(id, Input::Uncarried(UNCARRIED)).await,
        }
    }

    pub(super) fn pass_output_if_due(&mut self, id: u16) {
        let Some(stdio) = self.channels.stdio().filter(|stdio| stdio.writers.is_written(id)) else { return };
        if let Some(Pause::Backlog(end)) = stdio.pauses.0.get(&(id, Flow::Output)) {
            match end.try_clone() {
                Ok(end) => self.pass(id, Flow::Output, end),
                Err(_) => self.pause_for(id, Flow::Output, async { false }),
            }
        }
    }

    fn pass(&mut self, id: u16, flow: Flow, end: File) {
        let Some(real) = self.channels.stdio().and_then(|stdio| stdio.real_socket(id)) else { return };
        self.pause_for(id, flow, async move {
            let passed = match flow {
                Flow::Input => pass(real.kind(), real.as_fd(), end.as_fd(), None).await,
                Flow::Output => pass(real.kind(), end.as_fd(), real.as_fd(), Some(real.owner())).await,
            };
            passed.inspect_err(|error| tracing::warn!("cannot pass file descriptors: {error}")).is_ok()
        });
    }

    /// `work` returns whether the connection can be used further.
    fn pause_for(&mut self, id: u16, flow: Flow, work: impl Future<Output = bool> + 'static) {
        let (Some(stdio), events) = (self.channels.stdio_mut(), self.events.clone()) else { return };
        let task = tokio::task::spawn_local(async move {
            let is_usable = work.await;
            let _ = events.send(Event::Channel(ChannelEvent::Resumed(id, flow, is_usable))).await;
        });
        stdio.pauses.0.insert((id, flow), Pause::Task(task));
    }

    pub(super) async fn resume(&mut self, id: u16, flow: Flow, is_usable: bool) {
        let Some(stdio) = self.channels.stdio_mut() else { return };
        match flow {
            _ if !stdio.pauses.end(id, flow) => {}
            _ if !is_usable => self.take_input(id, Input::Uncarried(UNCARRIED)).await,
            Flow::Input => {
                stdio.watch_input(id);
                self.open_peer_channel(id);
            }
            Flow::Output => {
                self.tell_guest(ToAgent::Passed { id });
                self.follow(id);
            }
        }
    }
}

fn open(AgentEnd { pid, fd, inode }: AgentEnd) -> Option<File> {
    mosix_sys::sys::fd_of(pid, fd).ok().map(File::from).filter(|end| end.metadata().is_ok_and(|found| found.ino() == inode))
}

/// Moves the data up to the next descriptors, and their message.
async fn pass(kind: Kind, from: BorrowedFd<'_>, to: BorrowedFd<'_>, sender: Option<&UnixCredentials>) -> io::Result<()> {
    loop {
        let messages = kind.take_messages(from)?;
        let is_last = messages.last().is_none_or(|message| !message.descriptors.is_empty());
        for mut message in messages {
            loop {
                match message.send(to, sender) {
                    Ok(true) => break,
                    Ok(false) => {}
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => writable(to).await,
                    // The reader has closed its end, which the relay reports with the next data.
                    Err(error) if matches!(error.raw_os_error(), Some(libc::EPIPE | libc::ECONNRESET | libc::ECONNREFUSED)) => break,
                    Err(error) => return Err(error),
                }
            }
        }
        if is_last {
            return Ok(());
        }
        tokio::task::yield_now().await;
    }
}
