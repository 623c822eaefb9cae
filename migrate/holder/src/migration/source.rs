//! The resources of one hop: the thread that tracks and sends the memory ([`mosix_transfer::send`]), its connection, and the images.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{Sender, channel};
use std::time::Instant;

use antidote::Mutex;
use anyhow::{Context, Result, bail};
use mosix_api::events::What;
use mosix_commit::MigrationId;
use mosix_criu::freezer::Freezer;
use mosix_eligibility::facts::semaphore_users;
use mosix_eligibility::in_progress::unfinished_call;
use mosix_files::trees::shared_deleted_file;
use mosix_model::Features;
use mosix_protocol::agent::{FromAgent, Placed};
use mosix_protocol::local::{Cause, MoveError, Took};
use mosix_runtime::deferred_drop::drop_later;
use mosix_runtime::same_files::{expect, files_of};
use mosix_runtime::scheduler::Departure;
use mosix_stub::KeptMemory;
use mosix_sys::procfs::resident_bytes;
use mosix_transfer::failure::classify;
use mosix_transfer::far::Far;
use mosix_transfer::postcopy::{Route, Supplier, Supply};
use mosix_transfer::send::{Check, Parcel, send};
use mosix_transfer::{files, in_thread, open, span, spill};
use mosix_wire::blocking::{BlockingStream, Breaker};
use tokio::sync::mpsc;
use tracing::Instrument;

use super::cpu::Needs;
use super::dumper::{AgentDumper, Go};
use super::hop::HopEvent;
use super::hop_state::{Dump, HopOrder};
use super::requests::Requests;
use crate::channels::links::Links;
use crate::processes::group::GuestGroup;
use crate::processes::origin::{FullPlaceholders, MembershipCheck, Origin};

/// A hop under way.
pub(crate) struct Hop {
    /// Time of home's order, or of the request by this node's policy.
    begun: Instant,
    stamp: MigrationId,
    target: String,
    dir: PathBuf,
    /// Passes the agent's reports to the sending thread.
    progress: Sender<FromAgent>,
    /// Closes the sending thread's connection.
    breaker: Breaker,
    /// Set while the sending thread waits for home's answer.
    paused: Option<Go>,
    /// Tracks the memory of the frozen guest; see [`send`].
    tracker: Option<mosix_pages::Source>,
    /// Makes the guest count towards the destination's load.
    departure: Departure,
    /// Set if the hop may end with a post-copy.
    supplier: Option<Supplier>,
    /// Set if it does, from the end of the dump on.
    supply: Option<Supply>,
    /// These two are set while the supply outlasts the release.
    dump: Option<Dump>,
    placeholders: Option<FullPlaceholders>,
}

impl Hop {
    /// Connects to the destination and starts the sending thread, which reports to `events`.
    pub(super) async fn start<E: From<HopEvent> + Send + 'static>(
        order: &HopOrder,
        group: &GuestGroup,
        links: &Links,
        origin: Option<&Origin>,
        placeholders: Arc<Mutex<BTreeSet<i32>>>,
        requests: &mut Requests,
        events: &mpsc::Sender<E>,
    ) -> Result<Self> {
        let HopOrder { stamp, ref target, takes, needs, cpu } = *order;
        let (node, asked) = (group.node().clone(), needs.adapting());
        group.attributes.set_destination(cpu);
        // The way home stays open: a recall or an eviction cannot wait for a call that may never return.
        let leaves = (*target != group.home).then(|| group.freezer.clone());
        check_calls(leaves.as_ref())?;
        let stream = open(&node.tls, target, stamp, node.config.connect_timeout()).await?;
        let link = BlockingStream::new(stream, node.config.move_timeout()).context("cannot hand the connection over")?;
        let breaker = link.breaker().context("cannot duplicate the connection to the destination")?;
        let pid = group.info.borrow().outer_pid.context("the guest has just ended")?;
        let agent = links.agent_sender().context("the guest has just ended")?;
        let route = Route { tls: node.tls.clone(), target: target.clone(), stamp, lease: links.lease(), goes_home: leaves.is_none() };
        let supplier = Supplier::new(&node.config, route);
        let pages = node.pages_for(takes).map(|pages| pages.with_supplier(supplier.clone()));
        let in_images = if pages.is_none() { group.freezer.members().into_iter().filter_map(resident_bytes).sum() } else { 0 };
        let usual = node.images_dir("hop", stamp.group, stamp.epoch);
        let dir =
            spill::choose(usual, &node.config.state_dir, &node.config.name, in_images).map_err(|why| MoveError::new(Cause::NoRoom, why))?;
        // Nothing below can fail, so the directory is always removed at the end.
        files::make_dir(&dir)?;
        let parcel = Parcel { link, dir: dir.clone(), pid, pages, attributes: group.attributes.clone() };
        let (progress, reports) = channel();
        let deadline = node.config.move_timeout();
        let mut dumper = AgentDumper { agent, events: events.clone(), reports, images_dir: dir.clone(), deadline, placeholders };
        let check = HopCheck {
            needs: group.info.borrow().needs.clone(),
            asked,
            part: origin.map(|origin| origin.membership_check(dir.clone())),
            at_home: group.is_at_home().then(|| group.freezer.clone()),
            leaves,
        };
        let begun = requests.take_group_time().unwrap_or_else(Instant::now);
        let departure = node.scheduler.depart(group.id(), pid, None, group.info.borrow().memory_bytes);
        node.scheduler.wish_is_answered(group.id());
        let split_key = origin.and_then(Origin::key);
        if let Some(key) = split_key {
            node.scheduler.wish_is_answered(key);
        }
        let key = split_key.unwrap_or(group.id());
        let hop = Self {
            begun,
            stamp,
            target: target.clone(),
            dir: dir.clone(),
            progress,
            breaker,
            paused: None,
            tracker: None,
            departure,
            supplier,
            supply: None,
            dump: None,
            placeholders: None,
        };
        let (events, sent, target) = (events.clone(), events.clone(), target.clone());
        let sending = async move {
            let mut announce = move |body| drop(sent.blocking_send(HopEvent::Sent(Box::new(body)).into()));
            let result = match expect(&node, key, files_of(pid), &target, stamp).await {
                Ok(()) => {
                    let sending = in_thread(move || send(parcel, &Far::default(), &mut dumper, &check, &mut announce));
                    sending.await.map_err(anyhow::Error::from).and_then(|result| result)
                }
                Err(error) => Err(error),
            };
            // Removed here, because files were created until now and the guest task may already have ended.
            files::discard(&dir);
            let _ = events.send(HopEvent::ThreadExited(Box::new(result.map_err(|error| classify(&error)))).into()).await;
        };
        tokio::task::spawn_local(sending.in_current_span());
        Ok(hop)
    }

    /// Directory of the images.
    pub(super) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Passes a report of the agent to the sending thread. False if that has exited.
    pub(super) fn forward(&self, report: FromAgent) -> bool {
        self.progress.send(report).is_ok()
    }

    /// Keeps the sending thread waiting until home has answered.
    pub(super) fn pause(&mut self, go: Go) {
        self.paused = Some(go);
    }

    pub(super) fn take_paused(&mut self) -> Option<Go> {
        self.paused.take()
    }

    /// Makes the sending thread fail.
    pub(super) fn disconnect(&self) {
        self.breaker.cut();
    }

    /// Keeps the tracker until the hop ends, because dropping it is slow.
    pub(super) fn keep_tracker(&mut self, tracker: Option<mosix_pages::Source>) {
        self.tracker = tracker;
    }

    /// The body has been sent, perhaps without some pages.
    pub(super) fn sent(&mut self) {
        self.supply = self.supplier.take().and_then(|supplier| supplier.take());
    }

    /// Whether the destination fetches pages from here.
    pub(super) fn is_supplying(&self) -> bool {
        self.supply.is_some()
    }

    /// The memory that placeholders must keep.
    pub(super) fn kept_memory(&self) -> KeptMemory {
        self.supply.as_ref().map(|supply| supply.kept().clone()).unwrap_or_default()
    }

    /// Home has released the body. The hop is complete when the supply is.
    pub(super) fn supply_after_release(&mut self, dump: Option<Dump>, placeholders: Option<FullPlaceholders>) {
        (self.dump, self.placeholders) = (dump, placeholders);
    }

    /// Waits until the destination needs no more pages, and frees the memory. For the policy, the process has stood still until now.
    pub(super) async fn finish_supply(mut self, group: &GuestGroup) {
        if let Some(mut supply) = self.supply.take() {
            let bytes = supply.finish().await;
            tracing::debug!(parent: &span(self.stamp), bytes, "the post-copy has ended");
        }
        self.dump.iter().for_each(|dump| self.record_success(group, dump));
        if let Some(placeholders) = self.placeholders.take() {
            placeholders.free(&group.node().watcher).await;
        }
        self.end(true);
    }

    /// Reports the cost of the hop to the policy, and the hop to the event log.
    pub(super) fn record_success(&self, group: &GuestGroup, dump: &Dump) {
        let node = group.node();
        let Some(target) = node.id_of(&self.target) else { return };
        let took = Took::new(self.begun.elapsed(), dump.frozen_at.elapsed().as_secs_f64(), &dump.downtime);
        node.scheduler.sent(group.info.borrow().memory_bytes, target, took);
        if !group.is_at_home() {
            tracing::info!(parent: &span(self.stamp), comm = group.process.comm, home = group.home, to = self.target, "guest has left");
            let movement = group.movement(self.stamp, node.identity.name().to_owned(), self.target.clone());
            node.scheduler.record(group.request.id, What::Left(movement));
        }
    }

    /// Removes the images, and tells the policy whether the guest has left.
    pub(super) fn end(self, has_left: bool) {
        drop_later(self.tracker);
        files::discard(&self.dir);
        drop((self.progress, self.breaker, self.paused));
        if has_left {
            self.departure.left();
        }
    }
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
    /// The guest's cgroup, unless the destination is its home.
    leaves: Option<Freezer>,
}

/// Comes before each step that stops the guest.
fn check_calls(guest: Option<&Freezer>) -> Result<()> {
    guest.and_then(|guest| unfinished_call(guest.members())).map_or(Ok(()), |why| Err(MoveError::transient(why).into()))
}

impl Check for HopCheck {
    fn beforehand(&self) -> Result<()> {
        self.needs.inspect();
        // What a process shares that is split off has become its channels.
        let whole_at_home = self.at_home.as_ref().filter(|_| self.part.is_none());
        if let Some(pid) = whole_at_home.and_then(|freezer| crate::channels::sharers::find(&freezer.members())) {
            bail!("the process shares a pipe or open file with PID {pid} since it came home: it can move when one of them has closed that");
        }
        check_calls(self.leaves.as_ref())
    }

    fn before(&self) -> Result<()> {
        self.needs.inspect();
        if !self.asked.covers(self.needs.now()) {
            bail!(MoveError::transient(
                "the process has started a program or loaded a library, which may use CPU features that the destination lacks; try again"
            ));
        }
        // The kernel would apply its `SEM_UNDO` adjustments when the original ends.
        if self.at_home.as_ref().is_some_and(|freezer| !semaphore_users().is_disjoint(&freezer.members().into_iter().collect())) {
            bail!("the process uses a System V semaphore of its home: it can move when that is removed");
        }
        if let Some((name, pid)) =
            self.at_home.as_ref().filter(|_| self.part.is_none()).and_then(|freezer| shared_deleted_file(&freezer.members()))
        {
            bail!("the process shares the deleted file {name} with PID {pid}: it can move when one of them has closed that");
        }
        check_calls(self.leaves.as_ref())
    }

    fn held(&self) -> Result<Vec<Placed>> {
        self.before()?;
        self.part.as_ref().map_or(Ok(()), MembershipCheck::check)?;
        Ok(Vec::new())
    }
}
