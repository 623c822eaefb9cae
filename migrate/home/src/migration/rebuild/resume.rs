//! Gives the rebuilt processes all that the deputy has for their guest: its channels, unread input, signals and settings.

use std::collections::BTreeMap;
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use mosix_api::stored::layout::Descriptor;
use mosix_attributes::Attribute;
use mosix_attributes::carried::Group;
use mosix_attributes::resource_usage::Ancestors;
use mosix_commit::DestinationEvent as On;
use mosix_eligibility::eligible::{Channel, ChannelKind};
use mosix_protocol::agent::{CHUNK_BYTES, Reach, ToAgent};
use mosix_protocol::local::MoveError;
use mosix_rebuild::{BuildError, Channels, Hooks};
use mosix_runtime::attributes::free_cpus;
use mosix_runtime::signal_queue::SignalQueue;
use mosix_stub::StubEvent;
use mosix_sys::fail_point::FailPoint;
use mosix_sys::fd_table;
use mosix_sys::sys::{SigInfo, fd_of};
use mosix_transfer::failure::classify;
use nix::unistd::{Pid, getpgid};

use super::transfer::Images;
use crate::channels::unread::Refill;
use crate::deputy::DeputyTask;
use crate::unregister;

/// The deputy's part, on the thread that builds.
struct Handoff {
    pids: Vec<i32>,
    images: Arc<Images>,
    refills: Vec<(u16, Refill)>,
    signals: Vec<(i32, SigInfo)>,
    signal_queue: Arc<SignalQueue>,
    /// Changes to the stubs that the guest has not got yet.
    settings: Vec<(i32, Vec<Attribute>)>,
    attributes: Group,
    ancestors: Ancestors,
}

impl Hooks for Handoff {
    fn point_of_no_return(&mut self) -> Result<()> {
        self.attributes.restore_code(&self.pids, self.images.path())?;
        for (_, refill) in &mut self.refills {
            ensure!(refill.put_back()?, MoveError::transient("its unread input does not fit back into its pipe"));
        }
        self.refills.clear();
        Ok(())
    }

    fn before_resume(&mut self) -> Vec<(i32, SigInfo)> {
        self.pids.iter().copied().for_each(mosix_sys::procfs::remove_overlays);
        let restored = self.attributes.restore(&self.pids, self.images.path());
        let refused = restored.map_or_else(|error| vec![format!("its attributes are lost: {error}")], |restored| restored.refused);
        refused.iter().for_each(|why| tracing::warn!("a rebuilt process: {why}"));
        self.ancestors.credit_rebuilt(self.attributes.take_earlier_usage(&[])).iter().for_each(|why| tracing::warn!("{why}"));
        let queued = self.signal_queue.take().into_iter().filter_map(|(pid, event)| match event {
            StubEvent::Signal { signo, code, sender_pid, sender_uid, value } => {
                Some((pid, signal(signo, code, value).from_process(sender_pid, sender_uid)))
            }
            StubEvent::Gone { .. } => None,
        });
        self.signals.drain(..).chain(queued).collect()
    }
}

impl Handoff {
    /// Sets what needs ptrace, and so has had to wait until the processes were detached.
    fn finish(&self) {
        for (pid, changes) in &self.settings {
            self.attributes.change(*pid, *pid, changes);
        }
    }
}

fn signal(signo: i32, code: i32, value: u64) -> SigInfo {
    let mut info = SigInfo::queued(signo, value);
    info.code = code;
    info
}

impl DeputyTask {
    /// Builds the processes. The deputy handles no event meanwhile.
    pub(super) async fn resume_in_stubs(&mut self) -> Option<On> {
        match self.build().await {
            Ok(()) => {
                FailPoint::Running.reach();
                self.members.alive().iter().for_each(|pid| self.home.mirrors.end(*pid));
                self.members.replace([]);
                self.close_channels();
                unregister(&self.home, self.info.borrow().group);
                self.over = true;
                let (memory_bytes, took) = (self.order()?.request.memory_bytes, self.order()?.asked.elapsed());
                if let Some((reservation, _)) = self.rebuild()?.reserved.take() {
                    reservation.arrived(memory_bytes, took.as_secs_f64());
                }
                Some(On::Started)
            }
            Err(BuildError::Refused(error)) => Some(On::StartFailed { why: self.rebuild_mut()?.error.keep(classify(&error)) }),
            Err(BuildError::Lost(error)) => {
                self.holder.kill_guest();
                self.lost(&format!("its rebuild at home has failed: {error:#}")).await;
                None
            }
        }
    }

    async fn build(&mut self) -> Result<(), BuildError> {
        let prepared = self.rebuild_mut().and_then(|rebuild| rebuild.prepared.take());
        let prepared = prepared.context("the move has ended").map_err(BuildError::Refused)?;
        let (mut handoff, watcher) = (self.handoff(prepared.pids()).map_err(BuildError::Refused)?, self.node.watcher.clone());
        let building = tokio::task::spawn_blocking(move || {
            let (result, handoff) = watcher.lend(move |lender| (prepared.build(lender, &mut handoff), handoff))?;
            anyhow::Ok((result.inspect(|()| handoff.finish()), handoff.refills))
        });
        let (result, refills) = building.await.map_err(|error| BuildError::Lost(error.into()))?.map_err(BuildError::Refused)?;
        for (id, refill) in refills {
            for bytes in refill.cancel().chunks(CHUNK_BYTES) {
                self.channels.stdio_mut().into_iter().for_each(|stdio| stdio.has_sent(id, bytes.len()));
                self.tell_guest(ToAgent::Data { id, bytes: bytes.to_vec() });
            }
        }
        result
    }

    fn handoff(&self, pids: Vec<i32>) -> Result<Handoff> {
        self.may_rebuild()?;
        let is_complete = pids.len() == self.members.alive().len() && pids.iter().all(|pid| self.members.contains(*pid));
        ensure!(is_complete, MoveError::transient("one of its processes has no stub, or has just been killed"));
        let rebuild = self.rebuild().context("the move has ended")?;
        let (mut unread, mut signals) = (BTreeMap::<u16, Vec<u8>>::new(), Vec::new());
        rebuild.carried.unread.iter().for_each(|(id, bytes)| unread.entry(*id).or_default().extend(bytes));
        let mut sender = None;
        for message in self.holder.pending() {
            match *message {
                ToAgent::Sender { pid, uid } => sender = Some((pid, uid)),
                ToAgent::Data { id, ref bytes } => unread.entry(id).or_default().extend(bytes),
                ToAgent::EndOfInput { id: crate::TERMINAL } => drop(unread.entry(crate::TERMINAL).or_default()),
                ToAgent::Connect { .. } => anyhow::bail!(MoveError::transient("it has connections that it has not accepted yet")),
                ToAgent::Signal { pid, signo, value, reach } => {
                    let group_of = |pid: i32| getpgid(Some(Pid::from_raw(pid)));
                    let receivers =
                        pids.iter().filter(|other| **other == pid || reach == Reach::Group && group_of(**other) == group_of(pid));
                    let value = value.filter(|_| reach != Reach::Group);
                    let info =
                        signal(signo, if value.is_some() { libc::SI_QUEUE } else { libc::SI_USER }, value.unwrap_or(0).cast_unsigned());
                    let info = if let Some((pid, uid)) = sender.take() { info.from_sender(pid, uid) } else { info };
                    signals.extend(receivers.map(|receiver| (*receiver, info)));
                }
                _ => {}
            }
        }
        let refill = |(id, bytes)| {
            let pipe = self.plan.channels.iter().find(|channel| channel.id == id && channel.kind == ChannelKind::PipeIn);
            let pipe = self.pipe_at_home(pipe.context(MoveError::transient("it has unread input from a socket or its terminal"))?)?;
            Ok((id, Refill::new(Descriptor { pid: fd_table::own(), fd: pipe.as_raw_fd() }, bytes)?))
        };
        Ok(Handoff {
            images: rebuild.transfer.dir(),
            refills: unread.into_iter().map(refill).collect::<Result<_>>()?,
            signals,
            signal_queue: self.members.signal_queue().clone(),
            settings: pids.iter().map(|pid| (*pid, self.home.mirrors.unconfirmed(*pid))).collect(),
            attributes: Group::at_home(free_cpus()),
            ancestors: self.ancestors(),
            pids,
        })
    }

    /// A stub's descriptor of a channel.
    fn end_in_stub(&self, channel: &Channel) -> Option<OwnedFd> {
        channel.fds.iter().filter(|end| self.members.contains(end.pid)).find_map(|end| fd_of(end.pid, end.fd).ok())
    }

    fn pipe_at_home(&self, channel: &Channel) -> Result<OwnedFd> {
        let own = self.channels.stdio().and_then(|stdio| stdio.copy_of(channel.id));
        own.or_else(|| self.end_in_stub(channel)).context(MoveError::transient("it has unread input from a process that has exited"))
    }

    pub(super) fn ends_at_home(&self) -> Result<Channels> {
        let (stdio, served) = self.channels.stdio().zip(self.files.served()).context("the process has just ended")?;
        let terminal = stdio.copy_of_terminal().zip(self.plan.tty.as_ref().map(|tty| tty.rdev));
        let mut ends = Channels { terminal, served: served.for_rebuild()?, ..Channels::default() };
        for channel in &self.plan.channels {
            match channel.kind {
                ChannelKind::PipeIn | ChannelKind::PipeOut { .. } => {
                    // Home drops a pipe whose other end is closed. Any such pipe is like another.
                    let closed = |_| {
                        std::io::pipe().map(|(read, write)| if channel.kind == ChannelKind::PipeIn { read.into() } else { write.into() })
                    };
                    ends.pipes.push((self.channels.key(channel), self.pipe_at_home(channel).or_else(closed)?));
                }
                ChannelKind::Socket(_) | ChannelKind::Listener(_) => {
                    ends.sockets.extend(stdio.copy_of(channel.id).map(|end| (channel.id, end)))
                }
                _ => {}
            }
        }
        Ok(ends)
    }
}
