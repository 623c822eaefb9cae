//! A move to this node. [`GuestTask::on_arrival`] lists its phases; the commit protocol's state machine ([`Destination`]) orders them.

use std::path::PathBuf;

use anyhow::{Result, ensure};
use mosix_api::control::{MemoryMode, PostCopy};
use mosix_commit::{Destination, DestinationAction as Do, DestinationEvent as On, DestinationState, MigrationId};
use mosix_protocol::agent::container::Container;
use mosix_protocol::agent::{Carried, Setup, Site, Supply, ToAgent, Tree, Trees};
use mosix_protocol::local::{Cause, MoveError, PostCopyEnd};
use mosix_protocol::peer::FromHolder;
use mosix_protocol::placement::Placement;
use mosix_runtime::agent::{Agent, OwnFiles};
use mosix_sys::fail_point::FailPoint;
use mosix_transfer::failure::{FirstError, classify};
use mosix_transfer::files;
use mosix_transfer::postcopy::{PageStream, Stage, Starved};
use mosix_wire::tls::Stream;

use super::admission::Admission;
use super::body::{Body, BodyEvent, ReceivingThread};
use super::filling::Filling;
use super::hop_state::{HopState, Input};
use super::roles;
use super::setup::setup;
use crate::files::homecoming::Return;
use crate::network::namespace::Network;
use crate::processes::attributes;
use crate::processes::origin::Origin;
use crate::seat::{self, Job, Seat};
use crate::task::{Event, GuestTask};

/// Events of an arrival, in the order of [`GuestTask::on_arrival`].
pub enum ArrivalEvent {
    /// Home offers the group.
    Offered,
    /// The agent has created the namespaces, and the channels with these names for CRIU.
    AgentReady { keys: Vec<(u16, String)> },
    /// Connection from the node that holds the body.
    BodyStream(Box<Stream>),
    /// Report of the thread that receives the body.
    Body(BodyEvent),
    /// Answer of the CRIU that waits for the pages.
    MemoryAnswer(Result<u64, String>),
    /// Connection from that node for a post-copy.
    PageStream(Box<PageStream>),
    /// The copy is complete, and is held before its first instruction.
    Restored,
    /// Home orders to run the copy.
    Commit,
    /// The copy runs. `inputs` are the agent's ends of its input channels.
    Running { inputs: Vec<(u16, i32, u64)> },
    /// The post-copy has ended.
    Fetched(Box<Result<PostCopy, Starved>>),
    /// The agent cannot restore or start the copy.
    Failed { error: MoveError, never_ran: bool },
    /// Home cancels the move.
    Abort { why: String },
    /// The time limit of this state has expired.
    Timeout(DestinationState),
}

/// State of a move to this node.
pub(crate) struct Arrival {
    machine: Destination,
    admission: Admission,
    body: Body,
    filling: Filling,
    /// Directories of its home that the guest is to see.
    trees: Vec<Tree>,
    /// It is a job of a burst, whose seat is kept.
    is_placed: bool,
    /// Its program starts here, and chooses its code by this CPU.
    precedes_program: bool,
    /// The idle seat that home suggests.
    seat: Option<u64>,
    /// See [`Sharing::key`](mosix_protocol::placement::Sharing::key).
    key: Option<u64>,
    /// Set while a process returns home.
    returning: Option<Return>,
    /// Home has cancelled the move, and will not ask what became of the copy.
    is_aborted: bool,
    /// Why the move has failed. The state machine keeps only the text.
    error: FirstError,
}

impl Arrival {
    pub(crate) fn new(stamp: MigrationId, body: Body, trees: Vec<Tree>, placement: Option<Placement>) -> Self {
        let is_placed = placement.as_ref().is_some_and(|placement| !placement.sharing.is_balanced);
        let Placement { unstarted, precedes_program, environment, sharing, .. } = placement.unwrap_or_default();
        Self {
            is_placed,
            precedes_program,
            seat: environment.filter(|_| unstarted.is_some()),
            key: sharing.key,
            machine: Destination::new(stamp.group, stamp.epoch.saturating_sub(1)),
            admission: Admission::default(),
            body: body.with_unstarted(unstarted),
            filling: Filling::default(),
            trees,
            returning: None,
            is_aborted: false,
            error: FirstError::default(),
        }
    }

    /// Whether the guest has run here, and has ended.
    pub(super) fn has_ended(&self) -> bool {
        self.machine.state() == DestinationState::Ended
    }

    /// Whether home may still ask about a complete copy that was dropped before it ran.
    pub(super) fn must_remember_copy(&self) -> bool {
        self.machine.state() == DestinationState::Dropped && !self.is_aborted
    }

    /// The failure for which the state machine has the text `why`.
    fn failure(&mut self, why: String) -> MoveError {
        self.error.take(MoveError::failed(why))
    }

    pub(super) fn cancel_return(&mut self) {
        self.returning = None;
    }

    /// Gives up the reserved room, and the pages that are still missing.
    pub(super) fn cancel(&mut self) {
        self.filling = Filling::default();
        self.admission.cancel();
    }

    /// The image directory, and the thread that may still write to it.
    pub(super) fn take_transfer(&mut self) -> (PathBuf, Option<ReceivingThread>) {
        (self.body.images_dir().to_owned(), self.body.take_thread())
    }
}

impl GuestTask {
    /// The phases of an arrival:
    ///
    /// 1. **Admission.** The policy reserves room, and an agent creates the namespaces and channels. Home gets `Accepted`.
    /// 2. **Transfer.** A thread receives the pages while the original runs, then the images. A job that is executed here needs neither.
    /// 3. **Restore.** CRIU builds the copy and holds it. Home gets `Prepared`.
    /// 4. **Commit.** Home decides for the copy, which starts to run. Home gets `Done`, or `Resumed` at a post-copy.
    /// 5. **Fill.** The last pages of a post-copy arrive. From now on the guest can hop.
    ///
    /// A failure before the copy runs removes it, and the original continues.
    pub(crate) async fn on_arrival(&mut self, event: ArrivalEvent) {
        match event {
            // 1. Admission
            ArrivalEvent::Offered => self.step(On::Offer).await,
            ArrivalEvent::AgentReady { keys } => self.accept(keys).await,
            // 2. Transfer
            ArrivalEvent::BodyStream(stream) => {
                if let Err(error) = self.arrival.body.receive(*stream, &self.group, self.events.clone()) {
                    self.restore_failed(classify(&error).context("cannot receive the process")).await;
                }
            }
            ArrivalEvent::Body(BodyEvent::Memory(order, answer)) => {
                self.arrival.body.await_answer(answer);
                self.links.tell_agent(ToAgent::Memory(order)).await;
            }
            ArrivalEvent::MemoryAnswer(answer) => self.arrival.body.forward_answer(answer),
            ArrivalEvent::PageStream(stream) => self.arrival.filling.add(*stream),
            // 3. Restore
            ArrivalEvent::Body(BodyEvent::Received(result)) => self.restore(result).await,
            ArrivalEvent::Restored => self.prepare().await,
            // 4. Commit
            ArrivalEvent::Commit => self.step(On::Commit).await,
            ArrivalEvent::Running { inputs } => self.finish_start(&inputs).await,
            // 5. Fill
            ArrivalEvent::Fetched(result) => self.fetched(*result).await,
            // Failures
            ArrivalEvent::Failed { error, never_ran } => self.fail(error, never_ran).await,
            ArrivalEvent::Abort { why } => {
                tracing::info!(group = self.group.id(), "home aborted the move: {why}");
                self.arrival.is_aborted = true;
                self.step(On::Abort).await;
            }
            ArrivalEvent::Timeout(state) if self.arrival.machine.state() == state => {
                if state == DestinationState::Accepted && self.arrival.body.has_progressed() {
                    self.arm_timeout(state);
                } else {
                    self.step(On::Timeout).await;
                }
            }
            ArrivalEvent::Timeout(_) => {}
        }
    }

    /// Gives the state machine an input, and executes its actions.
    async fn step(&mut self, event: On) {
        let before = self.arrival.machine.state();
        let actions = match self.arrival.machine.on(self.group.stamp, event) {
            Ok(actions) => actions,
            Err(error) => return tracing::warn!("{error}"),
        };
        for action in actions {
            self.act(action).await;
        }
        let state = self.arrival.machine.state();
        if state != before {
            self.arm_timeout(state);
        }
        if matches!(state, DestinationState::Fenced | DestinationState::Dropped | DestinationState::Ended) {
            self.is_over = true;
        }
    }

    fn arm_timeout(&self, state: DestinationState) {
        if !matches!(state, DestinationState::Accepted | DestinationState::Prepared) {
            return;
        }
        let mut limit = self.group.node().config.move_timeout();
        if state == DestinationState::Accepted && self.arrival.body.needs_copy_time() {
            limit += self.group.node().config.copy_timeout();
        }
        self.report_later(async move {
            tokio::time::sleep(limit).await;
            ArrivalEvent::Timeout(state)
        });
    }

    async fn act(&mut self, action: Do) {
        match action {
            Do::Admit => self.admit().await,
            Do::Run => self.links.tell_agent(ToAgent::Commit).await,
            Do::Kill => self.dismiss_agent(),
            Do::SendAccepted => {
                let (keys, takes) = (self.channels.keys().to_vec(), self.arrival.body.memory_mode());
                let message = FromHolder::Accepted { keys, record: self.arrival.admission.record(self.group.node()), takes };
                self.links.tell_home(message).await;
            }
            Do::SendRefused { why } => {
                let (error, record) = (self.arrival.failure(why), self.arrival.admission.record(self.group.node()));
                self.links.tell_home(FromHolder::Refused { error, record }).await;
            }
            Do::SendPrepared => self.links.tell_home(FromHolder::Prepared).await,
            Do::SendResumed => self.links.tell_home(FromHolder::Resumed).await,
            Do::SendDone => self.links.tell_home(self.arrival.filling.figures().map_or(FromHolder::Done, FromHolder::Filled)).await,
            Do::SendLost { why } => self.links.tell_home(FromHolder::Lost { why }).await,
            Do::SendFailed { why } => self.links.tell_home(FromHolder::Failed { error: self.arrival.failure(why) }).await,
            Do::SendNeverRan { why } => self.links.tell_home(FromHolder::NeverRan { error: self.arrival.failure(why) }).await,
            Do::SendUnknown => self.links.tell_home(FromHolder::Unknown).await,
            Do::SendAbortAcked => self.links.tell_home(FromHolder::AbortAcked).await,
        }
    }

    /// Reserves room or refuses, then prepares what the copy needs.
    async fn admit(&mut self) {
        FailPoint::Offered.reach();
        // A job that is executed needs as little room for images as a process whose memory is copied beforehand.
        let takes = if self.arrival.body.is_unstarted() { MemoryMode::Patched } else { self.arrival.body.memory_mode() };
        if let Err(error) = self.arrival.admission.reserve(&self.group, takes).await {
            let why = self.arrival.error.keep(error);
            return Box::pin(self.step(On::Denied { why })).await;
        }
        if let Err(error) = self.start_agent().await {
            Box::pin(self.restore_failed(classify(&error).context("cannot prepare for the process"))).await;
        }
    }

    async fn start_agent(&mut self) -> Result<()> {
        let (node, arrival) = (self.group.node().clone(), &mut self.arrival);
        if Container::among(&self.group.process.names)?.is_some() {
            let why = "a process in a container needs a CRIU that is linked statically: `programs.criu` must not be a script";
            ensure!(node.criu.is_static(), MoveError::new(Cause::Unfit, why));
        }
        files::make_dir(arrival.body.images_dir())?;
        if let Some(spec) = self.group.process.network.take() {
            let has_lanes = !node.links.all().is_empty();
            self.network = Some(Network::make(spec, self.group.freezer.dir().to_owned(), has_lanes).await?);
        }
        let (group, network) = (&self.group, self.network.as_ref().map(Network::path));
        let setup = setup(group, self.links.lease(), arrival.body.images_dir(), arrival.body.prepare_supply()?, network);
        let own_files = if setup.served.is_empty() { OwnFiles::new() } else { mosix_home::own_files(&group.host.home, group.stamp).await };
        let job = Job { events: self.events.clone(), shortcut: self.shortcut.clone() };
        let trees = Trees { folders: std::mem::take(&mut arrival.trees), is_root: group.process.uid == 0 };
        let has_served_pipes = setup.served.iter().any(|file| file.stream);
        let needs_no_filter = self.network.is_none() && !has_served_pipes && mosix_home::excludes_tracer(&group.host.home, group.id());
        let site =
            Site { is_home: group.is_at_home(), wants_filter: arrival.body.is_unstarted() || !needs_no_filter, cpu: group.node().features };
        let (is_kept, key) = (arrival.is_placed && seat::is_plain(&setup, &trees), arrival.key.filter(|_| seat::may_share(&setup, &trees)));
        let (seat, agent) = match arrival.seat.filter(|_| is_kept).and_then(|id| group.host.seats.take(id, (&trees, key), &job)) {
            Some((seat, agent)) => seat.begin(&agent, group.stamp, (site, setup, trees)).map(|()| (seat, agent))?,
            None => Seat::start((&group.host, &group.home, group.stamp), (site, setup, trees), (&own_files, key), job)?,
        };
        if is_kept {
            agent.tell(ToAgent::KeepsSeat).await;
        }
        tracing::debug!(
            offered = arrival.seat,
            is_reused = seat.is_reused(),
            is_kept,
            has_joined = seat.has_joined(),
            "the guest has a seat"
        );
        self.seat = Some(seat);
        let pid = agent.pid();
        self.links.forward_heartbeats(&agent);
        group.info.borrow_mut().agent_pid = Some(pid);
        if group.is_at_home() && !arrival.body.is_checkpoint() {
            arrival.returning = Return::begin(&group.host.home, group.stamp, pid).await;
        }
        self.links.set_agent(agent);
        Ok(())
    }

    async fn accept(&mut self, keys: Vec<(u16, String)>) {
        self.channels.set_keys(keys);
        // The waiting CRIU is the only process in the cgroup.
        self.arrival.body.set_waiting_criu(self.group.freezer.members().first().copied());
        self.step(On::Admitted).await;
        if let Some(stored) = self.arrival.body.store_unstarted().filter(|_| !self.is_over) {
            self.restore(stored).await;
        }
    }

    async fn restore(&mut self, received: Result<Carried, MoveError>) {
        drop(self.arrival.body.take_thread());
        let received = match received {
            Ok(carried) => {
                roles::check_images(&self.group, self.arrival.body.images_dir()).await.map(|()| carried).map_err(|error| classify(&error))
            }
            failed => failed,
        };
        match received.and_then(|carried| self.start_pager().map(|is_post_copy| (carried, is_post_copy))) {
            Ok((carried, is_post_copy)) => {
                FailPoint::Received.reach();
                if is_post_copy {
                    self.group.info.borrow_mut().postcopy = Some(PostCopyEnd::Fetching);
                    self.step(On::PagesDeferred).await;
                }
                self.placeholders.register_detached(&carried.placeholders);
                if let Some(init) = self.links.init().filter(|_| self.group.is_at_home()) {
                    self.links.tell_agent(ToAgent::ServesDescriptors { init }).await;
                }
                self.links.tell_agent(ToAgent::Restore { carried }).await;
            }
            Err(error) => self.restore_failed(error.context("cannot receive the process")).await,
        }
    }

    /// Returns whether the images have deferred pages.
    fn start_pager(&mut self) -> Result<bool, MoveError> {
        let Arrival { filling, body, .. } = &mut self.arrival;
        let result = filling.start(body.images_dir(), self.group.node(), self.links.lease()).map_err(|error| classify(&error))?;
        Ok(result.map(|result| self.report_later(async { ArrivalEvent::Fetched(Box::new(result.await)) })).is_some())
    }

    /// Adds to the held copy what CRIU does not restore.
    async fn prepare(&mut self) {
        FailPoint::Restored.reach();
        if let Err(error) = roles::check_files(&self.group, self.arrival.body.images_dir()).await {
            return self.restore_failed(classify(&error)).await;
        }
        let (group, arrival) = (&self.group, &mut self.arrival);
        if !arrival.precedes_program {
            group.info.borrow_mut().needs.record_programs();
        }
        if let Err(error) = attributes::restore(group, arrival.body.images_dir().to_owned()).await {
            return self.restore_failed(classify(&error)).await;
        }
        group.info.borrow_mut().needs.set_shown(group.attributes.shown_features());
        let held = arrival.returning.as_mut().map_or(Ok(()), |returning| returning.hold_for_locks(&group.freezer));
        match held {
            Ok(()) => self.step(On::Restored).await,
            Err(error) => self.restore_failed(classify(&error).context("cannot hold the process for its file locks")).await,
        }
    }

    /// Does what was impossible while CRIU was attached.
    async fn finish_start(&mut self, inputs: &[(u16, i32, u64)]) {
        FailPoint::Running.reach();
        if let Some(returning) = self.arrival.returning.take()
            && let Err(error) = returning.finish(self.group.freezer.clone()).await
        {
            tracing::error!(group = self.group.id(), comm = self.group.process.comm, "{error:#}; the process is killed");
        }
        if let Some(init) = self.links.init() {
            self.channels.take_inputs(init, inputs);
        }
        self.enable_direct_paths();
        self.group.log_arrival();
        if !self.arrival.machine.lacks_pages() {
            self.arrival.admission.confirm(self.group.info.borrow().memory_bytes);
        }
        self.group.set_running();
        files::discard(self.arrival.body.images_dir());
        self.placeholders.reattach();
        self.step(On::Started).await;
        self.arrival.filling.set_running();
        self.finish_filling().await;
    }

    /// The pager has ended. A guest that it leaves without pages is killed only when home has been told why.
    async fn fetched(&mut self, result: Result<PostCopy, Starved>) {
        match result {
            Ok(figures) => {
                self.arrival.filling.fetched(figures);
                self.group.info.borrow_mut().postcopy = None;
                self.arrival.admission.confirm(self.group.info.borrow().memory_bytes);
                self.step(On::Filled).await;
                self.finish_filling().await;
            }
            Err(starved) => {
                let (node, source) = (self.group.node().identity.name(), self.group.source().unwrap_or_default());
                let why = format!("{node} cannot get the rest of its memory from {source}: {}", starved.why);
                match starved.stage {
                    // The agent reports why CRIU has failed.
                    Stage::Aborted => {}
                    Stage::Held if self.arrival.machine.state() == DestinationState::Starting => self.step(On::StartFailed { why }).await,
                    Stage::Held | Stage::Released => self.step(On::PagesLost { why }).await,
                }
            }
        }
    }

    async fn finish_filling(&mut self) {
        if self.arrival.filling.is_complete() {
            self.step_hop(Input::Filled).await;
            let since_ms = self.group.info.borrow().since.elapsed().as_millis() as u64;
            tracing::debug!(group = self.group.id(), since_ms, "all its memory is in");
            self.hop_if_complete().await;
        }
    }

    /// The guest runs here: allows peer channels and network traffic.
    pub(super) fn enable_direct_paths(&mut self) {
        self.channels.enable_direct_paths(&self.links);
        if let Some(network) = &mut self.network {
            network.begin(self.group.node(), &self.group.home, self.group.stamp);
        }
    }

    /// Starts a group that was split off another guest here. It skips all phases, since it runs already.
    pub(crate) fn arrive_by_split(&mut self, origin: Origin) -> Result<()> {
        self.group.replace_attributes(origin.split_attributes());
        self.arrival.machine = Destination::of_holder(self.group.id());
        self.hop_state = HopState::of_split();
        let origin = self.origin.insert(origin);
        origin.enter(&self.group.freezer)?;
        let setup = setup(&self.group, self.links.lease(), self.arrival.body.images_dir(), Supply::Images, None);
        let (setup, events) = (Setup { part: Some(origin.spec()), ..setup }, self.events.clone());
        let (agent, _) =
            Agent::start(None, &self.group.node().programs.agent(), setup, Trees::default(), &OwnFiles::new(), async move |news| {
                let _ = events.send(Event::Agent(news)).await;
            })?;
        self.links.set_agent(agent);
        let mut info = self.group.info.borrow_mut();
        (info.outer_pid, info.running, info.has_arrived) = (origin.root(), true, true);
        Ok(())
    }

    /// A step of this shim has failed before the commit.
    async fn restore_failed(&mut self, error: MoveError) {
        let why = self.arrival.error.keep(error.context(self.group.node().identity.name()));
        self.step(On::RestoreFailed { why }).await;
    }

    /// The agent has failed.
    async fn fail(&mut self, error: MoveError, never_ran: bool) {
        let why = self.arrival.body.with_restore_log(self.group.node().identity.name(), &error.why);
        let why = self.arrival.error.keep(MoveError { why, ..error });
        // Some of CRIU's steps can fail even after the commit.
        let is_start = never_ran && self.arrival.machine.state() == DestinationState::Starting;
        self.step(if is_start { On::StartFailed { why } } else { On::RestoreFailed { why } }).await;
    }

    /// The connection to home is lost: neither a copy nor a guest may remain.
    pub(crate) async fn home_lost(&mut self, why: &str) {
        tracing::info!(group = self.group.id(), comm = self.group.process.comm, "lost {}, its home: {why}", self.group.home);
        self.step(On::LinkLost).await;
        self.step(On::LeaseExpired).await;
        self.is_over = true;
    }

    pub(crate) async fn agent_gone(&mut self) {
        if !self.links.has_agent() {
            return;
        }
        if self.origin.is_some() && self.hop_state.has_sent_body() {
            // The next node has everything, so the agent is not needed any more, whatever home decides.
            return self.dismiss_agent();
        }
        let was_used = self.seat.as_ref().is_some_and(|seat| seat.is_reused() || seat.has_joined());
        if self.arrival.machine.state() == DestinationState::Admitting {
            self.seat.iter().for_each(|seat| seat.close_environment());
        }
        self.dismiss_agent();
        match self.arrival.machine.state() {
            DestinationState::Running => {
                // Otherwise home would take a post-copy for complete.
                if self.group.info.borrow().running {
                    self.step(On::PagesLost { why: format!("its agent on {} was killed", self.group.node().identity.name()) }).await;
                }
                self.step(On::GuestEnded).await;
                self.is_over = true;
            }
            DestinationState::Starting => {
                // The guest may have run, and nothing of it is left, so home must not wait for it.
                self.links.tell_home(FromHolder::Unknown).await;
                self.is_over = true;
            }
            // One of the seat's threads may have a PID that the job needs, or the environment may just have ended.
            _ if was_used => self.fail(MoveError::transient("the agent of the copy has ended; try again"), false).await,
            _ => self.fail(MoveError::failed("the agent of the copy was killed"), false).await,
        }
    }
}
