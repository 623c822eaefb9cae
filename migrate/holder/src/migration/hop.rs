//! A hop: this node sends a guest on to another one. This shim is the source, the guest's agent runs CRIU, and home coordinates.
//!
//! A thread of this shim tracks and sends the memory ([`mosix_transfer::send`]); the agent reports CRIU's progress to it. The guest gets all
//! messages from home until shortly before it is stopped ([`quiet`]). Later ones are queued; they return to home with the result, or go to the
//! guest if it stays.

use std::path::PathBuf;
use std::sync::mpsc::{Sender, channel};
use std::time::Instant;

use anyhow::{Context, Result, bail};
use mosix_commit::MigrationId;
use mosix_criu::freezer::Freezer;
use mosix_files::trees::shared_deleted_file;
use mosix_model::{Features, NodeId};
use mosix_protocol::agent::{DumpStep, FromAgent, Placed, ToAgent};
use mosix_protocol::local::Took;
use mosix_protocol::peer::FromHolder;
use mosix_runtime::deferred_drop::drop_later;
use mosix_runtime::same_files::{expect, files_of};
use mosix_runtime::sys::resident_bytes;
use mosix_transfer::failure::failure;
use mosix_transfer::send::{Check, Parcel, Sent, send};
use mosix_transfer::{files, in_thread, open, room, span};
use mosix_wire::blocking::{BlockingStream, Breaker};
use mosix_wire::control::{Downtime, MemoryMode};
use mosix_wire::events::What;
use tracing::Instrument;

pub(crate) use super::dumper::Go;
use super::dumper::{AgentDumper, News};
use crate::migration::cpu::Needs;
use crate::processes::split::{MembershipCheck, Origin};
use crate::task::{Event, GuestTask, is_urgent};

/// Maximum number of queued orders, not counting input, which is limited by what the guest's agent has asked for.
const MAX_LATE: usize = 4096;

/// Home's order for a hop.
pub(crate) struct HopOrder {
    pub(crate) stamp: MigrationId,
    pub(crate) target: String,
    /// How the target receives memory.
    pub(crate) takes: MemoryMode,
    /// CPU features that the target was asked for.
    pub(crate) needs: Features,
}

/// A hop under way.
pub(crate) struct Hop {
    /// Time of home's order, or of the request by this node's policy.
    begun: Instant,
    stamp: MigrationId,
    target: String,
    dir: PathBuf,
    /// Passes the agent's reports to the sending thread.
    news: Sender<News>,
    /// Closes the sending thread's connection.
    breaker: Breaker,
    /// The sending thread has not finished, so CRIU may still be active.
    working: bool,
    /// Home has cancelled the hop; the sending thread must finish before the thaw.
    thaw_waits: bool,
    /// Orders from home are queued instead of delivered.
    pub(super) freezing: bool,
    /// The sending thread waits for home's answer.
    pub(super) asked: Option<Go>,
    pub(super) quiet: bool,
    late: Vec<ToAgent>,
    /// The body was sent before home said `Quiet`.
    pub(super) sent: Option<Sent>,
    /// When the guest was frozen, and the timing of the dump.
    left: Option<(Instant, Downtime)>,
    /// The body has been sent: whatever happens to CRIU, the dump is complete and the guest frozen.
    is_complete: bool,
    /// Tracks the memory of the frozen guest; see [`send`].
    tracker: Option<mosix_pages::Source>,
}

/// Last check before the dump. The guest may have started a program or loaded a library that uses more CPU features than the target has. Its
/// agent checks the descriptors, but cannot see the other processes of its home.
struct HopCheck {
    needs: Needs,
    asked: Features,
    /// Set if the guest was split off another one.
    part: Option<MembershipCheck>,
    /// The guest's cgroup, if this node is its home.
    at_home: Option<Freezer>,
}

impl Check for HopCheck {
    fn beforehand(&self) -> Result<()> {
        self.needs.inspect_libraries(self.asked);
        Ok(())
    }

    fn before(&self) -> Result<()> {
        let now = self.needs.now();
        if !self.asked.covers(now) || self.needs.has_new_libraries(self.asked) {
            bail!("it has started a program or loaded a library, which may use more of this CPU than the target was asked for: try again");
        }
        if let Some((name, pid)) = self.at_home.as_ref().and_then(|freezer| shared_deleted_file(&freezer.members())) {
            bail!("it shares the deleted file {name} with PID {pid}: it can move when one of them has closed that");
        }
        Ok(())
    }

    fn held(&self) -> Result<Vec<Placed>> {
        self.before()?;
        self.part.as_ref().map_or(Ok(()), MembershipCheck::check)?;
        Ok(Vec::new())
    }
}

impl GuestTask {
    fn key(&self) -> u64 {
        self.stamp.group
    }

    /// Starts a hop that home has ordered.
    pub(crate) async fn start_hop(&mut self, order: HopOrder) {
        if let Err(error) = self.try_start_hop(&order).instrument(span(order.stamp)).await {
            self.tell_home(FromHolder::DumpFailed { why: format!("{error:#}") }).await;
        }
    }

    async fn try_start_hop(&mut self, order: &HopOrder) -> Result<()> {
        let HopOrder { stamp, ref target, takes, needs: asked } = *order;
        let dir = self.node.images_dir("hop", stamp.group, stamp.epoch);
        let config = &self.node.config;
        let stream = open(&self.node.tls, target, stamp, config.connect_timeout()).await?;
        let link = BlockingStream::new(stream, config.move_timeout()).context("cannot hand the connection over")?;
        let breaker = link.breaker()?;
        let pid = self.info.borrow().outer_pid.context("the guest has just ended")?;
        let agent = self.agent.as_ref().context("the guest has just ended")?.sender();
        let pages = self.node.pages_for(takes);
        let in_images = if pages.is_none() { self.resident_bytes() } else { 0 };
        room::expect(&config.state_dir, in_images).map_err(anyhow::Error::msg)?;
        // Nothing below can fail, so the folder is always removed at the end.
        files::make_dir(&dir)?;
        let part = self.origin.as_ref().map(|origin| MembershipCheck::new(origin, dir.clone()));
        let parcel = Parcel { link, dir: dir.clone(), pid, pages, attributes: self.attributes.clone() };
        let (news, from_agent) = channel();
        let mut dumper = AgentDumper {
            agent,
            events: self.events.clone(),
            news: from_agent,
            images_dir: dir.clone(),
            deadline: config.move_timeout(),
            placeholders: self.placeholders.detached(),
        };
        self.hop = Some(Hop {
            begun: self.wished.take().unwrap_or_else(Instant::now),
            stamp,
            target: target.clone(),
            dir,
            news,
            breaker,
            working: true,
            thaw_waits: false,
            freezing: false,
            asked: None,
            quiet: false,
            late: Vec::new(),
            sent: None,
            left: None,
            is_complete: false,
            tracker: None,
        });
        let at_home = (self.home == self.node.identity.name()).then(|| self.freezer().clone());
        let check = HopCheck { needs: self.info.borrow().needs.clone(), asked, part, at_home };
        self.departure = Some(self.node.scheduler.depart(self.key(), pid, None, self.info.borrow().memory_bytes));
        self.node.scheduler.wish_is_answered(self.key());
        if let Some(key) = self.origin.as_ref().and_then(Origin::key) {
            self.node.scheduler.wish_is_answered(key);
        }
        let (events, sent) = (self.events.clone(), self.events.clone());
        let sent_dir = self.hop_dir();
        let key = self.origin.as_ref().and_then(Origin::key).unwrap_or_else(|| self.key());
        let (node, target) = (self.node.clone(), target.clone());
        let sending = async move {
            let mut announce = move |body| drop(sent.blocking_send(Event::HopSent(Box::new(body))));
            let result = match expect(&node, key, files_of(pid), &target, stamp).await {
                Ok(()) => {
                    let sending = in_thread(move || send(parcel, &mut dumper, &check, &mut announce));
                    sending.await.map_err(anyhow::Error::from).and_then(|result| result)
                }
                Err(error) => Err(error),
            };
            // Removed here, because files were created until now and the guest task may already have ended.
            if let Some(dir) = sent_dir {
                files::discard(&dir);
            }
            let _ = events.send(Event::HopDumped(Box::new(result.map_err(|error| format!("{error:#}"))))).await;
        };
        tokio::task::spawn_local(sending.in_current_span());
        Ok(())
    }

    /// Resident memory of all its processes.
    fn resident_bytes(&self) -> u64 {
        self.freezer_members().into_iter().filter_map(resident_bytes).sum()
    }

    /// Passes the agent's progress reports on to the sending thread.
    pub(crate) async fn hop_news(&self, news: FromAgent) {
        let waits = matches!(&news, FromAgent::Step(step) if *step != DumpStep::Stopped { waits: false });
        let told = match (&self.hop, news) {
            (Some(hop), FromAgent::Step(step)) => hop.news.send(News::Step(step)).is_ok(),
            (Some(hop), FromAgent::Dumped) => hop.news.send(News::Dumped).is_ok(),
            (Some(hop), FromAgent::DumpFailed { why }) => hop.news.send(News::Failed(why)).is_ok(),
            _ => false,
        };
        // The thread that ordered the dump has ended and reported why.
        if waits && !told {
            self.tell_agent(ToAgent::GoOn { veto: Some("the move was given up".into()) }).await;
        }
    }

    /// An order from home for the guest. It is queued if the guest is about to be stopped.
    pub(crate) async fn deliver_or_queue(&mut self, order: ToAgent) {
        match &mut self.hop {
            Some(hop) if hop.freezing && !is_urgent(&order) => {
                if order.is_input() || hop.late.len() < MAX_LATE {
                    hop.late.push(order);
                } else {
                    tracing::error!(group = self.stamp.group, "home sends too much to a guest that is being moved: {order:?} is lost");
                }
            }
            _ => self.deliver(order).await,
        }
    }

    /// The guest is frozen and its body has been sent.
    pub(crate) async fn hop_sent(&mut self, sent: Sent) {
        let Some(hop) = &mut self.hop else { return };
        hop.is_complete = true;
        if !hop.quiet {
            hop.sent = Some(sent);
            return;
        }
        hop.left = Some((sent.since, sent.record.clone()));
        let late = std::mem::take(&mut hop.late);
        for order in late {
            self.tell_home(FromHolder::Late(order)).await;
        }
        let frozen_us = u64::try_from(sent.since.elapsed().as_micros()).unwrap_or(u64::MAX);
        self.tell_home(FromHolder::Dumped { frozen_us, downtime: sent.record }).await;
    }

    /// CRIU has detached, or the guest continues.
    pub(crate) async fn hop_dumped(&mut self, result: Result<Option<mosix_pages::Source>, String>) {
        let Some(hop) = &mut self.hop else { return result.map_or((), drop_later) };
        hop.working = false;
        let thaws = std::mem::take(&mut hop.thaw_waits);
        if result.is_err() && !hop.is_complete {
            self.attributes.stay();
        }
        match result {
            Ok(tracker) => hop.tracker = tracker,
            Err(why) if !thaws && !hop.is_complete => self.tell_home(FromHolder::DumpFailed { why }).await,
            Err(why) => tracing::debug!(group = self.stamp.group, "{why}"),
        }
        if thaws {
            self.thaw().await;
        } else if self.origin.as_ref().is_some_and(|origin| origin.release_waits) {
            self.release().await;
        }
    }

    /// Thaws the guest after a cancelled hop, whether or not the dump was complete. The sending thread must finish first, or it would freeze
    /// the guest again afterwards.
    pub(crate) async fn thaw(&mut self) {
        self.hop_waits = None;
        if let Some(hop) = self.hop.as_mut().filter(|hop| hop.working) {
            hop.breaker.cut();
            hop.thaw_waits = true;
            return;
        }
        match &self.origin {
            // The agent may already have exited.
            Some(origin) => {
                // What is left is moved again at the clean-up.
                self.rejoin(origin);
            }
            None => self.tell_agent(ToAgent::Thaw).await,
        }
        self.attributes.stay();
        self.reattach_placeholders();
        self.enable_direct_paths();
        let late = self.hop.as_mut().map(|hop| std::mem::take(&mut hop.late)).unwrap_or_default();
        self.end_hop(false);
        for order in late {
            self.tell_agent(order).await;
        }
        self.tell_home(FromHolder::Thawed).await;
    }

    /// The next node has the complete body, and home has not decided yet which copy runs.
    pub(crate) fn has_been_sent(&self) -> bool {
        self.hop.as_ref().is_some_and(|hop| hop.is_complete)
    }

    pub(crate) async fn release(&mut self) {
        if let Some(origin) = &mut self.origin
            && self.hop.as_ref().is_some_and(|hop| hop.working)
        {
            origin.release_waits = true;
            return;
        }
        if let Some((hop, (since, record))) = self.hop.as_ref().and_then(|hop| Some((hop, hop.left.as_ref()?)))
            && let Some(target) = self.node.id_of(&hop.target)
        {
            let took = Took::new(hop.begun.elapsed(), since.elapsed().as_secs_f64(), record);
            self.node.scheduler.sent(self.info.borrow().memory_bytes, target, took);
            if self.home != self.node.identity.name() {
                tracing::info!(parent: &span(hop.stamp), comm = self.process.comm, home = self.home, to = hop.target, "has gone on");
                let of = self.movement(hop.stamp, self.node.identity.name().to_owned(), hop.target.clone());
                self.node.scheduler.record(self.request.id, What::Left(of));
            }
        }
        if let Some(origin) = self.origin.take() {
            self.leave_placeholder(origin).await;
        }
        self.tell_home(FromHolder::Released).await;
        self.end_hop(true);
        self.over = true;
    }

    /// Image folder of the current hop.
    pub(crate) fn hop_dir(&self) -> Option<PathBuf> {
        self.hop.as_ref().map(|hop| hop.dir.clone())
    }

    pub(crate) fn end_hop(&mut self, left: bool) {
        if let Some(hop) = self.hop.take() {
            drop_later(hop.tracker);
            files::discard(&hop.dir);
        }
        if let Some(departure) = self.departure.take().filter(|_| left) {
            departure.left();
        }
        self.node.scheduler.wish_is_answered(self.key());
    }

    pub(crate) fn wish_done(&mut self, key: Option<u64>, target: u32, why: String, refused: bool, record: Option<mosix_model::Record>) {
        if let Some(record) = record {
            self.node.scheduler.heard(record);
        }
        let (target, is_part) = (NodeId(target), key.is_some());
        match key {
            Some(key) => drop(self.wishes.remove(&key)),
            None => self.wished = None,
        }
        let error = failure(&self.node.name_of(target), why, refused);
        self.node.scheduler.wish_is_declined(key.unwrap_or_else(|| self.key()), target, is_part, error);
    }
}
