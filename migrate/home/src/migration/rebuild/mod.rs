//! A move home that [rebuilds](mosix_rebuild) the processes inside their stubs, after which the deputy ends.
//!
//! The deputy is then also the destination of the move, and drives the same state machine as a holder. [`DeputyTask::rebuild_event`] lists the
//! phases. If the rebuild is refused, the source resumes, and [`fallback`] brings the group home as a guest.

pub(crate) mod fallback;
mod resume;
mod transfer;

use std::cell::RefCell;
use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use mosix_commit::{Destination, DestinationAction as Do, DestinationEvent as On, DestinationState, MigrationId};
use mosix_files::trees::Homecoming;
use mosix_model::Record;
use mosix_protocol::agent::Carried;
use mosix_protocol::local::MoveError;
use mosix_protocol::peer::FromHolder;
use mosix_rebuild::{AtHome, Prepared};
use mosix_runtime::scheduler::{Refusal, Reservation, closed_record};
use mosix_transfer::admitted::Admitted;
use mosix_transfer::failure::{FirstError, classify};
use mosix_transfer::in_thread;
use mosix_wire::tls::Stream;
use tokio::sync::oneshot;
use transfer::Transfer;

use super::link::LinkNews;
use super::{Migration, MigrationEvent};
use crate::deputy::DeputyTask;
use crate::{Event, Home, deputy_of};

/// How long the frozen guest's last output and exits may take to be delivered.
const DELIVERY_TIMEOUT: Duration = Duration::from_millis(200);
const DELIVERY_PAUSE: Duration = Duration::from_millis(1);

/// Events of a rebuild, in their order.
pub enum RebuildEvent {
    /// An input for the destination's state machine, from the coordinator.
    Protocol(On),
    /// The policy has answered.
    Admitted(Box<Result<Option<Homecoming>, Refusal>>),
    /// The named node connects to send the body.
    Body(String, Box<Stream>),
    /// The named node asks for a post-copy.
    PageStream(String, Box<Stream>),
    /// The images are complete.
    Received(Result<Carried, MoveError>),
    /// The rebuild waits, since this time, for the frozen guest's last output and exits.
    Delivering(Instant),
    /// All files are open.
    Prepared(Box<Result<Prepared, MoveError>>),
}

/// The destination's state.
pub(crate) struct Rebuild {
    machine: Destination,
    /// The error whose text the machine has.
    error: FirstError,
    /// Set by the admission, unless the guest is at home already.
    reserved: Rc<RefCell<Option<(Reservation, Record)>>>,
    locks: Option<Homecoming>,
    /// Of a policy that has refused.
    record: Option<Record>,
    transfer: Transfer,
    carried: Carried,
    prepared: Option<Prepared>,
    /// The move has failed here, not at the source.
    has_failed: bool,
}

impl Rebuild {
    /// Whether pages may still be written to the stubs, which therefore must not exit.
    pub(crate) fn is_receiving(&self) -> bool {
        self.transfer.is_receiving()
    }
}

/// Takes the connection on which `peer` sends a body, or returns it if that is not for a rebuild.
pub async fn receive_body(home: &Rc<Home>, stamp: MigrationId, peer: &str, stream: Stream) -> Option<Stream> {
    pass_on(home, stamp, stream, |stream| RebuildEvent::Body(peer.to_owned(), stream)).await
}

/// The same for a page stream of a post-copy.
pub async fn receive_page_stream(home: &Rc<Home>, stamp: MigrationId, peer: &str, stream: Stream) -> Option<Stream> {
    pass_on(home, stamp, stream, |stream| RebuildEvent::PageStream(peer.to_owned(), stream)).await
}

async fn pass_on(home: &Rc<Home>, stamp: MigrationId, stream: Stream, event: impl FnOnce(Box<Stream>) -> RebuildEvent) -> Option<Stream> {
    let is_expected = home.deputies.borrow().values().any(|deputy| deputy.info.borrow().homecoming.attempt == Some(stamp));
    let Some(deputy) = deputy_of(home, stamp).ok().filter(|_| is_expected) else { return Some(stream) };
    let _ = deputy.send(Event::Migration(MigrationEvent::Rebuild(stamp, event(Box::new(stream))))).await;
    None
}

impl DeputyTask {
    pub(crate) fn rebuild(&self) -> Option<&Rebuild> {
        self.migration.as_ref()?.rebuild()
    }

    fn rebuild_mut(&mut self) -> Option<&mut Rebuild> {
        self.migration.as_mut().and_then(Migration::rebuild_mut)
    }

    /// The state for a move that is to be a rebuild.
    pub(super) fn new_rebuild(&self, id: MigrationId) -> Rebuild {
        self.info.borrow_mut().homecoming.attempt = Some(id);
        Rebuild {
            error: FirstError::default(),
            machine: Destination::new(id.group, id.epoch - 1),
            reserved: Rc::default(),
            locks: None,
            record: None,
            transfer: Transfer::new(&self.node, id),
            carried: Carried::default(),
            prepared: None,
            has_failed: false,
        }
    }

    /// Queues the result of `work` as an event of the current move.
    fn later(&self, work: impl Future<Output = RebuildEvent> + 'static) {
        let (Some(id), events) = (self.migration.as_ref().map(Migration::id), self.events.clone()) else { return };
        tokio::task::spawn_local(async move { events.send(Event::Migration(MigrationEvent::Rebuild(id, work.await))).await });
    }

    /// Passes on a message of the coordinator. Returns false if the move is no rebuild.
    pub(super) fn tell_rebuild(&self, message: On) -> bool {
        self.rebuild().map(|_| self.later(async { RebuildEvent::Protocol(message) })).is_some()
    }

    /// The phases of a rebuild:
    ///
    /// 1. **Admission.** The policy reserves room.
    /// 2. **Transfer.** A thread receives the pages into the stubs while the guest runs, then the images.
    /// 3. **Prepare.** The guest's last output is delivered, and a thread opens its files.
    /// 4. **Commit.** The processes are built, and run: [`resume`].
    pub(super) async fn rebuild_event(&mut self, id: MigrationId, event: RebuildEvent) {
        let is_current = self.migration.as_ref().is_some_and(|migration| migration.id() == id);
        let node = self.node.clone();
        let Some(rebuild) = self.rebuild_mut().filter(|_| is_current) else { return };
        let is_open = matches!(rebuild.machine.state(), DestinationState::Admitting | DestinationState::Accepted);
        let input = match event {
            RebuildEvent::Protocol(input) => Ok(Some(input)),
            _ if !is_open => return,
            // 1. Admission
            RebuildEvent::Admitted(verdict) => match *verdict {
                Ok(locks) => {
                    rebuild.locks = locks;
                    rebuild.transfer.prepare().map(|()| Some(On::Admitted))
                }
                Err(Refusal { error, record }) => {
                    rebuild.record = record;
                    Ok(Some(On::Denied { why: rebuild.error.keep(error.context(node.identity.name())) }))
                }
            },
            // 2. Transfer
            RebuildEvent::Body(peer, stream) => self.receive(&peer, *stream).map(|()| None),
            RebuildEvent::PageStream(peer, stream) => self.refuse_post_copy(&peer, *stream).map(|()| None),
            // 3. Prepare
            RebuildEvent::Received(result) => {
                rebuild.transfer.stop().await;
                result.map(|carried| rebuild.carried = carried).map_err(Into::into).and_then(|()| self.open_files(Instant::now()))
            }
            RebuildEvent::Delivering(since) => self.open_files(since),
            RebuildEvent::Prepared(result) => {
                result.map(|prepared| rebuild.prepared = Some(prepared)).map(|()| Some(On::Restored)).map_err(Into::into)
            }
        };
        let mut next = input.unwrap_or_else(|error| Some(On::RestoreFailed { why: self.rebuild_mut()?.error.keep(classify(&error)) }));
        while let Some((input, rebuild)) = next.take().zip(self.rebuild_mut()) {
            rebuild.has_failed |= matches!(input, On::RestoreFailed { .. } | On::StartFailed { .. });
            for action in rebuild.machine.on(id, input).inspect_err(|error| tracing::warn!("{error}")).unwrap_or_default() {
                next = next.or(self.act(id, action).await);
            }
        }
    }

    /// Executes an action of the destination, and returns its result.
    async fn act(&mut self, id: MigrationId, action: Do) -> Option<On> {
        let rebuild = self.rebuild()?;
        let failure = |why| rebuild.error.clone().take(MoveError::failed(why));
        let known = rebuild.record.clone().or_else(|| rebuild.reserved.borrow().as_ref().map(|(_, record)| record.clone()));
        let record = known.unwrap_or_else(|| closed_record(self.node.id(), self.node.features));
        let message = match action {
            Do::Admit => return self.admit().and(None),
            // 4. Commit
            Do::Run => return self.resume_in_stubs().await,
            Do::Kill => {
                self.discard_rebuild().await;
                return None;
            }
            Do::SendAccepted => FromHolder::Accepted { keys: Vec::new(), record, takes: rebuild.transfer.memory_mode() },
            Do::SendRefused { why } => FromHolder::Refused { error: failure(why), record },
            Do::SendPrepared => FromHolder::Prepared,
            Do::SendDone => FromHolder::Done,
            Do::SendResumed => FromHolder::Resumed,
            Do::SendLost { why } => FromHolder::Lost { why },
            Do::SendFailed { why } => FromHolder::Failed { error: failure(why) },
            Do::SendNeverRan { why } => FromHolder::NeverRan { error: failure(why) },
            Do::SendUnknown => FromHolder::Unknown,
            Do::SendAbortAcked => FromHolder::AbortAcked,
        };
        // Not through the queue: no event may find a deputy whose stubs have become processes.
        Box::pin(self.take(Event::Link(id, LinkNews::Message(message)))).await;
        None
    }

    fn admit(&self) -> Option<()> {
        let (node, root, (reply, locks)) = (self.node.clone(), &self.plan.root, oneshot::channel());
        let request = Some(self.order()?.request.clone()).filter(|_| self.info.borrow().node != node.id());
        let what = format!("{} (process {} of {})", root.comm, root.pid, node.identity.name());
        let slot = self.rebuild()?.reserved.clone();
        self.files.served()?.trees().expect(root.pid, Vec::new(), reply);
        self.later(async move {
            let reserved = match request {
                Some(request) => {
                    node.scheduler.admit(&request, what, 2 * node.config.move_timeout() + node.config.copy_timeout()).await.map(Some)
                }
                None => Ok(None),
            };
            let locks = locks.await.ok();
            RebuildEvent::Admitted(Box::new(reserved.map(|reserved| slot.replace(reserved)).and(Ok(locks))))
        });
        Some(())
    }

    fn receive(&mut self, peer: &str, stream: Stream) -> Result<()> {
        let source = self.node.name_of(self.info.borrow().node);
        anyhow::ensure!(peer == source, "{peer} sent images that were expected from {source}");
        // A guest at home can start a set-user-ID program, whose memory must not appear in a user's stub.
        let may_fill = self.plan.root.uid == 0 || !self.info.borrow().homecoming.was_guest;
        let (stubs, root) = (if may_fill { self.members.alive().clone() } else { Default::default() }, self.plan.root.pid);
        let (node, is_optional) = (self.node.clone(), self.is_rebuild_optional());
        let received = self.rebuild_mut().context("the move has ended")?.transfer.start(&node, stream, root, stubs, is_optional)?;
        self.later(async move { RebuildEvent::Received(received.await) });
        Ok(())
    }

    /// False if somebody has ordered it for a guest at home, as a drain does. Then it is worth a long downtime.
    fn is_rebuild_optional(&self) -> bool {
        self.info.borrow().node != self.node.id() || self.order().is_some_and(|order| order.is_retry)
    }

    /// A rebuilt process must not depend on a shim, so it needs all its pages before it runs. The rebuild fails in favour of a guest, unless
    /// somebody has ordered it for a guest at home, or that could not use post-copy either.
    fn refuse_post_copy(&self, peer: &str, mut stream: Stream) -> Result<()> {
        let from = self.info.borrow().node;
        let supported = self.node.check_post_copy();
        if self.is_rebuild_optional() && supported.is_ok() && peer == self.node.name_of(from) {
            anyhow::bail!(MoveError::transient("it writes so fast that a rebuild would exceed moving.max_freeze_ms"));
        }
        let why = supported.err().map_or_else(|| "a rebuild needs all pages".to_owned(), |error| format!("{error:#}"));
        tokio::task::spawn_local(async move { mosix_transfer::postcopy::answer(&mut stream, Err(why)).await });
        Ok(())
    }

    /// The processes will write to the same pipes as this deputy, so its output must be complete.
    fn open_files(&mut self, since: Instant) -> Result<Option<On>> {
        let writers = &self.channels.stdio().context("the process has just ended")?.writers;
        let has_source_reported = self.machine.state() != mosix_commit::State::Accepted;
        if !has_source_reported || !writers.all_written() || self.members.has_exits() {
            anyhow::ensure!(since.elapsed() < DELIVERY_TIMEOUT, MoveError::transient("its output waits for a slow reader"));
            if since.elapsed() > 10 * DELIVERY_PAUSE {
                writers.enlarge();
            }
            self.later(async move {
                tokio::time::sleep(DELIVERY_PAUSE).await;
                RebuildEvent::Delivering(if has_source_reported { since } else { Instant::now() })
            });
            return Ok(None);
        }
        let (channels, criu) = (self.ends_at_home()?, self.node.criu.clone());
        let kerndat = self.node.precopy().ok().map(|precopy| precopy.kerndat);
        let source = self.node.name_of(self.info.borrow().node);
        let is_restricted = self.info.borrow().node != self.node.id() && !self.node.identity.members().role(&source).holds.is_all();
        let admitted = is_restricted.then(|| Admitted::stubs([self.plan.root.pid]));
        let rebuild = self.rebuild_mut().context("the move has ended")?;
        let at_home = AtHome { channels, regions: rebuild.transfer.regions(), locks: rebuild.locks.take() };
        let (dir, carried) = (rebuild.transfer.dir(), rebuild.carried.clone());
        let prepared = in_thread(move || {
            // Files are opened with the IDs in the images.
            admitted.iter().try_for_each(|admitted| admitted.check_images(dir.path()))?;
            Prepared::new(dir.path(), &carried, at_home, &criu, kerndat.as_deref())
        });
        self.later(async move {
            RebuildEvent::Prepared(Box::new(prepared.await.map_err(anyhow::Error::from).flatten().map_err(|error| classify(&error))))
        });
        Ok(None)
    }

    /// Frees all that a failed rebuild has in the stubs and in this shim.
    pub(super) async fn discard_rebuild(&mut self) {
        let Some(rebuild) = self.rebuild_mut() else { return };
        (rebuild.prepared, rebuild.locks, rebuild.reserved) = Default::default();
        rebuild.transfer.discard().await;
        let watcher = self.node.watcher.clone();
        let Ok(Ok(stubs)) = tokio::task::spawn_blocking(move || watcher.stubs()).await else { return };
        for pid in self.members.alive().clone().into_iter().filter(|pid| !stubs.contains(pid)) {
            self.was_killed(pid).await;
        }
    }
}
