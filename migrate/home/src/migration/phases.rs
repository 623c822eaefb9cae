//! The phases of a move at home: [`DeputyTask::run_phase`], followed by each phase in the same order.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use mosix_api::control::Downtime;
use mosix_api::events::What;
use mosix_commit::{Action, DestinationEvent, Event as On, Input, MigrationId, Record, Step};
use mosix_eligibility::eligible::Member;
use mosix_files::trees::Rights;
use mosix_protocol::agent::ToAgent;
use mosix_protocol::local::{Cause, MoveError};
use mosix_protocol::peer::ToHolder;
use mosix_protocol::placement::Placement;
use mosix_protocol::subject;
use mosix_runtime::same_files::{expect, files_of_plan, files_of_unstarted};
use mosix_sys::fail_point::FailPoint;
use mosix_transfer::exec::Exec;
use mosix_transfer::failure::classify;
use mosix_transfer::far::Far;
use mosix_transfer::postcopy::{Route, Supplier};
use mosix_transfer::{in_thread, room};
use tracing::Instrument;

use super::link::Link;
use super::{Migration, MigrationEvent, checkpoint};
use crate::channels::planned::changed;
use crate::channels::stdio::Stdio;
use crate::deputy::DeputyTask;
use crate::network::Network;
use crate::processes::process_list::{Subject, is_cpu_bound, report};
use crate::{Event, plan_again, register};

/// Interval between attempts to turn a body into a stub.
const STUB_PAUSE: Duration = Duration::from_secs(1);

impl DeputyTask {
    /// Starts the next phase of a move. The commit state machine chooses the step when the previous phase has reported its end
    /// ([`DeputyTask::step`]). A phase that ends at once returns its report.
    ///
    /// The *source* is home at the first move, and the present holder at a hop.
    pub(super) async fn run_phase(&mut self, step: Step) -> Option<Input> {
        match step {
            // 1. Offer. The destination reserves room and starts an agent. Ends with `Accepted`.
            Step::Protocol(Action::SendOffer { target }) => return self.send_offer(target).await,
            // 2. Copy. The source copies the memory, freezes the group and dumps it; the destination restores it. Ends with `Dumped` and `Prepared`.
            Step::Protocol(Action::StartDump) => return self.start_copy().await,
            // 3. Decide. After this record, the source stays frozen even if this shim crashes, and its signals wait. Ends with `Logged`.
            Step::Protocol(Action::WriteLog(record)) => return Some(self.write_log(record).await.into()),
            // 4. Commit. The destination resumes the copy. Ends with `Done`.
            Step::Protocol(Action::SendCommit) => self.send_commit(),
            // 5. Switch. Packets and messages go to the new holder, and a former holder kills its body. A hop ends here, with `Released`.
            Step::Protocol(Action::ReleaseSource) => return self.switch_holder().await,
            // 6. Release. The bodies at home become stubs, in the background. Ends with `Released`.
            Step::ReleaseBody => self.become_stubs(Duration::ZERO),
            // 7. Report. The order is answered, and the guest gets the messages that were kept for it.
            Step::Protocol(Action::Report(report)) => self.report(report).await,
            // 8. Fill. At a post-copy the order is answered only now, after `Filled` from the destination.
            Step::Protocol(Action::FreePages) => self.free_pages().await,

            // After a failure before the commit, the destination drops its copy, and then the source resumes.
            Step::Protocol(Action::SendAbort { epoch, why }) => self.send_abort(epoch, why),
            Step::Protocol(Action::CloseLink) => drop(self.migration.as_mut().and_then(Migration::take_link)),
            Step::InterruptDump => self.migration.iter().for_each(Migration::interrupt_dump),
            Step::Protocol(Action::Thaw) => return self.thaw().await,

            // If the copy or the original dies after the commit, the other one must not run.
            Step::Protocol(Action::DiscardSource) => return Some(self.discard_source().into()),
            Step::Protocol(Action::KillGuest) => self.kill_copies(),
        }
        None
    }

    async fn send_offer(&mut self, destination: String) -> Option<Input> {
        if self.tell_rebuild(DestinationEvent::Offer) {
            return None;
        }
        let Member { uid, sid, .. } = self.plan.root;
        let burst = u64::from(uid) << 32 | u64::from(sid.cast_unsigned());
        let (mut placement, id) = (Placement::default(), self.machine.migration_id());
        let is_placed = self.body.is_some() && self.info.borrow().placed.is_some();
        if is_placed {
            self.describe_unstarted(&mut placement).await;
            let job = placement.unstarted.as_ref().and(self.files.served()).zip(Rights::of(&[self.plan.root.pid]).ok());
            placement.environment = job.and_then(|(served, rights)| self.home.seats.reserve(&destination, &rights, served, id.epoch));
        }
        (placement.sharing.key, placement.sharing.is_balanced) =
            (self.admit_to_environment(id, &destination, &placement).await, !is_placed);
        let subject = if is_placed || placement.sharing.key.is_some() { subject::Subject::Burst(burst) } else { subject::Subject::Offer };
        let (Some(offer), Some(migration)) = (self.offer(), &mut self.migration) else {
            return Some(On::Cancel { why: "the move was cancelled".into() }.into());
        };
        migration.progress(format!("asking {destination}"));
        migration.connect(Link::open(&self.home, destination, subject, (offer, placement), self.events.clone(), self.channels.shortcut()));
        None
    }

    /// Lets the group join an environment on `destination`, and returns the key for that. `None`: it needs a file server of its own.
    async fn admit_to_environment(&self, id: MigrationId, destination: &str, placement: &Placement) -> Option<u64> {
        let served = self.files.served()?;
        if destination == self.node.identity.name() {
            // A checkpoint leaves the group where it is.
            served.left_without_memory.update(|has_none| has_none && self.order().is_some_and(|order| order.is_checkpoint()));
            return None;
        }
        if self.body.is_some() {
            let pids: Vec<i32> = self.plan.members().map(|member| member.pid).collect();
            let examine = move || !pids.into_iter().any(maps_shared_memory);
            served.left_without_memory.set(placement.precedes_program || tokio::task::spawn_blocking(examine).await.unwrap_or(false));
        }
        // Packets pass no gate, and a guest with sockets has mounts of its own.
        if !served.may_share() || self.network.is_some() || self.container.is_some() {
            return None;
        }
        self.home.offered.add(id, destination, served);
        served.trees().key().await
    }

    /// Fills in what the destination must know of a job that is held before its first instruction.
    async fn describe_unstarted(&mut self, placement: &mut Placement) {
        let (Some(body), id) = (self.body.clone(), self.machine.migration_id()) else { return };
        let dir = self.node.images_dir("home", id.group, id.epoch);
        let describe = move || body.precedes_program().then(|| body.describe(&dir));
        let (Ok(Some(described)), Some(migration)) = (tokio::task::spawn_blocking(describe).await, &mut self.migration) else { return };
        placement.precedes_program = true;
        (migration.exec, placement.unstarted) =
            described.inspect_err(|why| tracing::debug!("a placed job is moved by CRIU: {why:#}")).ok().unzip();
    }

    async fn start_copy(&mut self) -> Option<Input> {
        FailPoint::Accepted.reach();
        let (stamp, migration) = (self.machine.migration_id(), self.migration.as_ref()?);
        let (order, takes, cpu) = (migration.order()?, migration.takes(), migration.cpu);
        // A holder that cannot adapt the process to this size refuses the dump.
        let (target, needs) =
            (self.node.name_of(order.target), mosix_model::Features { state_bytes: cpu.state_bytes, ..order.request.needs });
        self.body.iter().for_each(|body| body.attributes().set_destination(cpu));
        migration.progress(format!("{target} is ready; copying memory, then freezing"));
        if !order.is_checkpoint() {
            let of = self.movement(order, self.info.borrow().node);
            self.node.scheduler.record(order.request.id, What::MoveBegan(of));
        }
        self.migration.as_mut()?.copying();
        let is_rebuild = self.rebuild().is_some();
        if !is_rebuild {
            self.network.iter().for_each(|network| network.connect(target.clone(), stamp));
            self.introduce(stamp);
        }
        if let Some(exec) = self.migration.as_mut()?.take_exec() {
            return self.freeze_unstarted(stamp, target, exec);
        }
        if self.body.is_some() {
            return self.dump_body(stamp, target).await;
        }
        match self.holder.link() {
            Some(holder) => holder.send(ToHolder::Dump { stamp, target, takes, needs, cpu }),
            None => self.dump_failed(stamp, MoveError::failed("the process has just ended")),
        }
        is_rebuild.then_some(Input::Introduced)
    }

    /// Tells the destination of home's other processes, while the body still runs.
    fn introduce(&mut self, stamp: MigrationId) {
        let Some(holder) = self.order().map(|order| order.target) else { return };
        let Member { pid, uid, pgid, sid, .. } = self.plan.root;
        if self.body.is_some() {
            crate::processes::kill_log::start();
            self.members.set_cpu_bound(is_cpu_bound(pid));
        }
        let (leaders, is_cpu_bound) = (vec![pgid, sid].into(), self.members.is_cpu_bound());
        let siblings = self.info.borrow().placed.as_ref().map(|_| self.plan.root.comm.clone().into_bytes());
        let subject = Subject { stamp, holder, user: uid, parent: self.parent(), session: sid, leaders, is_cpu_bound, siblings };
        tokio::task::spawn_local(report(self.home.clone(), subject, self.events.clone()));
    }

    /// Takes the place of the dump for a job that the destination executes.
    fn freeze_unstarted(&mut self, migration_id: MigrationId, destination: String, exec: Exec) -> Option<Input> {
        let (node, events, body, pid) = (self.node.clone(), self.events.clone(), self.body.clone()?, self.plan.root.pid);
        let (request, home, plan) = (&self.order()?.request, self.home.clone(), self.plan.clone());
        let departure = node.scheduler.depart(pid as u64, pid, Some(request.cpus), request.memory_bytes);
        node.scheduler.wish_is_answered(pid as u64);
        self.migration.as_mut()?.dumping(departure);
        let freezing = async move {
            let _needed = node.needed.clone();
            let frozen = async {
                if home.recent_programs.get(&destination, &exec.program_file(), Instant::now()).is_none() {
                    expect(&node, pid as u64, files_of_unstarted(&plan), &destination, migration_id).await?;
                    home.recent_programs.insert(&destination, exec.program_file(), (), Instant::now());
                }
                tokio::task::spawn_blocking(move || body.freeze_unstarted(&exec)).await?
            };
            let result = match frozen.await {
                Ok(sent) => Ok(events.send(Event::Migration(MigrationEvent::Sent(migration_id, Box::new(sent)))).await.ok().and(None)),
                Err(error) => Err(classify(&error)),
            };
            let _ = events.send(Event::Migration(MigrationEvent::Dumped(migration_id, Box::new(result)))).await;
        };
        tokio::task::spawn_local(freezing.in_current_span());
        Some(Input::DumpStarted)
    }

    /// Starts the dump of the body at home.
    async fn dump_body(&mut self, migration_id: MigrationId, destination: String) -> Option<Input> {
        let migration = self.migration.as_ref()?;
        let (order, pages) = (migration.order()?, self.node.pages_for(migration.takes()));
        let (state_dir, root) = (self.node.config.state_dir.clone(), self.plan.root.pid);
        let far = tokio::task::spawn_blocking(move || Far::find(&state_dir, root)).await.unwrap_or_default();
        // The process may have changed while the destination prepared itself.
        let checked = match plan_again(&self.home, &self.plan).await {
            Ok(plan) if self.plan.fits(&plan) => {
                let image_bytes = if pages.is_none() { plan.memory_bytes() } else { 0 };
                self.dump_dir(migration_id, order.checkpoint_dir(), image_bytes, &far).map(|dir| (dir, files_of_plan(&plan)))
            }
            Ok(_) => Err(changed()),
            Err(error) => Err(classify(&error)),
        };
        let (dir, files) = checked.map_err(|error| self.dump_failed(migration_id, error)).ok()?;
        let (node, events, pid) = (self.node.clone(), self.events.clone(), self.plan.root.pid);
        let departure = node.scheduler.depart(pid as u64, pid, Some(order.request.cpus), order.request.memory_bytes);
        node.scheduler.wish_is_answered(pid as u64);
        let copy_time = order.is_checkpoint().then(|| node.config.copy_timeout());
        let open_files = self.files.served().map(|served| served.trees().open_files()).unwrap_or_default();
        let body = self.body.clone()?.with(self.network.as_ref().map(Network::gate), open_files).saved_within(copy_time);
        let interrupt = self.migration.as_mut()?.dumping(departure);
        let (tls, lease) = (node.tls.clone(), node.config.lease());
        let supplier =
            Supplier::new(&node.config, Route { tls, target: destination.clone(), stamp: migration_id, lease, goes_home: false });
        let pages = pages.map(|pages| pages.with_supplier(supplier.clone()));
        self.filling()?.offer(supplier);
        let sending = async move {
            // If the process exits meanwhile, the shim must stay until the images are removed.
            let _needed = node.needed.clone();
            let sent = events.clone();
            let announce = move |body| drop(sent.blocking_send(Event::Migration(MigrationEvent::Sent(migration_id, Box::new(body)))));
            let result = match expect(&node, pid as u64, files, &destination, migration_id).await {
                Ok(()) => body.send(destination, migration_id, dir, (pages, far), &interrupt, announce).await,
                Err(error) => Err(error),
            };
            let result = result.map_err(|error| classify(&error));
            let _ = events.send(Event::Migration(MigrationEvent::Dumped(migration_id, Box::new(result)))).await;
        };
        tokio::task::spawn_local(sending.in_current_span());
        Some(Input::DumpStarted)
    }

    /// Chooses a directory with room for the images.
    fn dump_dir(&self, migration_id: MigrationId, checkpoint_dir: Option<&Path>, bytes: u64, far: &Far) -> Result<PathBuf, MoveError> {
        let dir = self.node.images_dir("home", migration_id.group, migration_id.epoch);
        match checkpoint_dir {
            // The images of a process with far pages do not fit into memory.
            Some(staged) => Ok(checkpoint::dump_dir(dir, staged, if far.is_empty() { bytes } else { u64::MAX })),
            None if bytes > 0 && !far.is_empty() => {
                Err(MoveError::failed("a process with borrowed memory moves only with `moving.precopy`"))
            }
            None => room::expect(&self.node.config.state_dir, bytes).map(|_| dir).map_err(|why| MoveError::new(Cause::NoRoom, why)),
        }
    }

    /// Reports an error as if it came from the dump.
    fn dump_failed(&self, migration_id: MigrationId, error: MoveError) {
        let (events, event) = (self.events.clone(), MigrationEvent::Dumped(migration_id, Box::new(Err(error))));
        tokio::task::spawn_local(async move { events.send(Event::Migration(event)).await });
    }

    /// The source of a hop is frozen and has been sent.
    pub(crate) async fn holder_dumped(&mut self, frozen_us: u64, downtime: Downtime) {
        self.holder.has_returned_all();
        self.cancel_forks().await;
        let since = Instant::now().checked_sub(Duration::from_micros(frozen_us)).unwrap_or_else(Instant::now);
        self.sent(self.machine.migration_id(), since, downtime).await;
    }

    /// The source is frozen and has been sent.
    pub(super) async fn sent(&mut self, migration_id: MigrationId, since: Instant, record: Downtime) {
        if let Some(body) = &self.body {
            self.plan = body.found();
            self.files.served().into_iter().for_each(|served| served.update(&self.plan));
            self.members.replace(self.plan.members().map(|member| member.pid));
            self.splits.set_placeholders(body.borrowed());
            self.info.borrow_mut().stopped = body.was_stopped();
        }
        if let Some(migration) = &mut self.migration {
            migration.sent(since, record);
        }
        self.step(migration_id, On::Dumped).await;
    }

    /// CRIU has detached from the body at home.
    pub(super) async fn dumped(&mut self, migration_id: MigrationId, result: Result<Option<mosix_pages::Source>, MoveError>) {
        if let Some(why) = self.migration.as_mut().and_then(|migration| migration.dumped(result)) {
            self.step(migration_id, On::DumpFailed { why }).await;
        }
        self.step(migration_id, Input::DumpEnded).await;
    }

    async fn write_log(&mut self, record: Record) -> On {
        if record == Record::Committed {
            self.migration.iter_mut().for_each(Migration::prepared);
        }
        tracing::debug!(target: "mosix_commit", "commit record: {record:?}");
        // At a hop nothing is frozen at home, and both copies end if this shim does.
        let Some(body) = self.body.clone() else { return On::Logged(record) };
        if record == Record::Committed && self.carried.is_none() {
            self.carried = mosix_sys::keeper::Carried::announce(self.plan.root.pid);
        }
        if let Err(error) = body.record(record) {
            return On::LogFailed { why: format!("{error:#}") };
        }
        if record == Record::Committed
            && let Err(error) = in_thread(move || body.block_signals()).await.unwrap_or_else(|error| Err(error.into()))
        {
            return On::Cancel { why: format!("{error:#}") };
        }
        On::Logged(record)
    }

    fn send_commit(&self) {
        FailPoint::Committed.reach();
        self.tell_rebuild(DestinationEvent::Commit);
        let Some(migration) = &self.migration else { return };
        // The terminal's foreground job may have changed since the offer: a process that must not read is stopped.
        if let Some(window) = self.channels.stdio().and_then(Stdio::window) {
            migration.send(ToHolder::Agent(ToAgent::Terminal { window, modes: None }));
        }
        migration.send(ToHolder::Commit);
    }

    async fn switch_holder(&mut self) -> Option<Input> {
        FailPoint::Done.reach();
        // This must come first: when a former holder kills its frozen copy, that closes the connections to all peers, and these packets
        // must not get through.
        if let Some(network) = &self.network {
            network.arrived().await;
        }
        let killed = if self.splits.is_splitting() { self.take_over().await } else { Vec::new() };
        let previous = self.holder.replace_link(self.migration.as_mut().and_then(Migration::take_link));
        if self.body.is_some() {
            return None;
        }
        previous.into_iter().for_each(|previous| previous.send(ToHolder::Release));
        for pid in killed {
            self.was_killed(pid).await;
        }
        Some(On::Released.into())
    }

    fn become_stubs(&self, pause: Duration) {
        let Some(body) = self.body.clone() else { return };
        let migration_id = self.machine.migration_id();
        let (watcher, events, signal_queue) = (self.node.watcher.clone(), self.events.clone(), self.members.signal_queue().clone());
        let own = events.clone();
        let filling = self.migration.as_ref().map(|migration| &migration.filling).filter(|_| self.machine.lacks_pages());
        let kept = filling.map(|filling| filling.kept_memory()).unwrap_or_default();
        let leaving = async move {
            tokio::time::sleep(pause).await;
            let result = in_thread(move || body.become_stubs(&watcher, &signal_queue, &own, kept)).await;
            let result = result.map_err(|error| error.to_string()).and_then(|result| result.map_err(|error| format!("{error:#}")));
            let _ = events.send(Event::Migration(MigrationEvent::Stubbed(migration_id, result))).await;
        };
        tokio::task::spawn_local(leaving.in_current_span());
    }

    /// The bodies are stubs, except for the `killed` ones.
    pub(super) async fn stubbed(&mut self, migration_id: MigrationId, killed: Vec<i32>) {
        let lacks_pages = self.machine.lacks_pages();
        self.migration.iter_mut().filter(|_| !lacks_pages).for_each(Migration::stop_following);
        if let Some(body) = self.body.take() {
            self.home.mirrors.begin(body.settings());
        }
        register(&self.home, &self.plan, &self.events, &self.info);
        {
            let mut info = self.info.borrow_mut();
            (info.is_stub, info.moving) = (true, lacks_pages);
        }
        self.step(migration_id, On::Released).await;
        self.channels.stdio_mut().into_iter().for_each(Stdio::watch_inputs);
        self.members.alive().iter().copied().for_each(crate::channels::blocking::restore);
        self.propagate_closes().await;
        for pid in killed {
            self.was_killed(pid).await;
        }
        for news in self.members.take_deferred_reports() {
            self.guest_news(news).await;
        }
    }

    /// The guest runs, so the body must never run again: it stays frozen. The obstacle (a debugger that traces it, an overloaded machine)
    /// may go away.
    pub(super) async fn not_stubbed(&mut self, migration_id: MigrationId, why: String) {
        let pid = self.plan.root.pid;
        if self.members.is_reported_empty() {
            // The guest has ended, and the body is killed.
            self.members.set_empty();
            return self.step(migration_id, On::Released).await;
        }
        if self.migration.as_mut().is_some_and(|migration| migration.set_stub_error(&why)) {
            tracing::error!(
                pid,
                "the original process at home cannot become a stub yet, so neither signals nor input reach the process: {why}"
            );
            self.node.scheduler.note("stub", pid as u64, why);
        }
        {
            let mut info = self.info.borrow_mut();
            (info.is_stub, info.moving) = (true, true);
        }
        self.become_stubs(STUB_PAUSE);
    }

    fn send_abort(&self, epoch: u32, why: String) {
        self.tell_rebuild(DestinationEvent::Abort);
        if let Some(migration) = self.migration.as_ref().filter(|migration| migration.has_link(epoch)) {
            migration.send(ToHolder::Abort { why });
        }
    }

    async fn thaw(&mut self) -> Option<Input> {
        let Some(body) = &self.body else {
            match self.holder.link() {
                Some(holder) => holder.send(ToHolder::Thaw),
                // It has ended by itself during the move. Its output and exit status are still to be delivered.
                None if self.members.has_ended() => return Some(On::Thawed.into()),
                None => self.lost("the node where it ran is gone, and the move that was under way has failed").await,
            }
            return None;
        };
        if let Err(error) = body.thaw() {
            tracing::error!(pid = self.plan.root.pid, "cannot resume the process after a failed move; retrying: {error:#}");
            return None;
        }
        self.migration.iter_mut().for_each(Migration::thawed);
        Some(On::Thawed.into())
    }

    fn discard_source(&self) -> On {
        self.kill_body();
        self.holder.kill_guest();
        On::ProcessGone
    }

    fn kill_copies(&self) {
        self.migration.iter().for_each(|migration| migration.send(ToHolder::Agent(ToAgent::Kill)));
        self.holder.kill_guest();
    }
}

fn maps_shared_memory(pid: i32) -> bool {
    let maps = mosix_sys::procfs::memory_text(pid, "maps").unwrap_or_default();
    mosix_sys::procfs::maps(&maps).any(|mapping| mapping.is_shared() && mapping.name.starts_with("/dev/shm/"))
}
