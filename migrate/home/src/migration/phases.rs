//! Executes the actions of the commit protocol's state machine, on home's side.

use std::rc::Rc;
use std::time::{Duration, Instant};

use mosix_commit::{Action, Event as On, MigrationId, State};
use mosix_eligibility::eligible::Member;
use mosix_protocol::agent::{FromAgent, ToAgent};
use mosix_protocol::local::{Cause, MoveError};
use mosix_protocol::peer::{FromHolder, Opening, ToHolder};
use mosix_runtime::deferred_drop::drop_later;
use mosix_runtime::same_files::{expect, files_of_plan};
use mosix_runtime::scheduler::Departure;
use mosix_runtime::sys;
use mosix_transfer::failure::classify;
use mosix_transfer::{in_thread, room, span};
use mosix_wire::control::{Downtime, MemoryMode};
use mosix_wire::events::What;
use tokio::sync::Notify;
use tracing::{Instrument, Span};

use super::link::{Link, LinkNews};
use crate::channels::stdio::Stdio;
use crate::deputy::{DeputyTask, Event};
use crate::files::served::Served;
use crate::network::Network;
use crate::processes::process_list::{Subject, is_cpu_bound, report};
use crate::{MoveOrder, checkpoint, plan_again, register};

/// Interval between queries to a target that does not answer.
const QUERY_INTERVAL: Duration = Duration::from_millis(500);
/// Interval between attempts to turn a body into a stub.
const STUB_PAUSE: Duration = Duration::from_secs(1);
/// Error text for a plan whose descriptors have changed since it was made.
const CHANGED: &str = "its open files changed meanwhile: try again";

impl DeputyTask {
    pub(crate) async fn begin(&mut self, order: MoveOrder) {
        let obstacle = match self.obstacle(&order) {
            None => self.prepare().await.err(),
            obstacle => obstacle,
        };
        if let Some(error) = obstacle {
            let _ = order.reply.send(Err(error));
            self.over = (self.body.is_some() || self.is_splitting()) && self.order.is_none() && self.machine.at_rest();
            return;
        }
        let target = self.node.name_of(order.target);
        if let Some(dir) = order.checkpoint_dir.clone() {
            self.home.saving.borrow_mut().insert(self.machine.stamp().group, (order.request.id, dir));
        }
        if let Err(why) = self.watch_body() {
            let _ = order.reply.send(Err(MoveError::failed(why)));
            self.over = self.machine.at_rest();
            return;
        }
        self.order = Some(order);
        self.info.borrow_mut().moving = true;
        let stamp = MigrationId { group: self.machine.stamp().group, epoch: self.machine.stamp().epoch + 1 };
        let span = span(stamp);
        self.span = span.clone();
        self.step(stamp, On::Begin { target }).instrument(span).await;
    }

    /// Why the order cannot be carried out at present.
    fn obstacle(&self, order: &MoveOrder) -> Option<MoveError> {
        Some(if self.has_ended() {
            MoveError::failed("the process has just ended")
        } else if self.root_ended {
            MoveError::failed("the process with which its tree began has ended: what it has left behind stays where it is, until it ends")
        } else if self.split_off.is_in_progress() {
            MoveError::transient("one of its processes is being moved by itself: try again in a moment")
        } else if !self.stub_error.is_empty() {
            MoveError::failed(format!("what it left at home cannot become its deputy yet, which is tried each second: {}", self.stub_error))
        } else if self.order.is_some() || !self.machine.at_rest() {
            MoveError::transient("it is being moved already: try again in a moment")
        } else if let Some(why) = self.is_connected().filter(|_| order.checkpoint_dir.is_some()) {
            MoveError::failed(why)
        } else if order.target == self.info.borrow().node && order.checkpoint_dir.is_none() {
            MoveError::failed(format!("it runs on {} already", self.node.name_of(order.target)))
        } else if self.stdio.as_ref().is_some_and(|stdio| stdio.is_behind(order.request.manual)) {
            MoveError::transient("its output waits for a slow reader at home; try again later")
        } else {
            return None;
        })
    }

    /// Why a checkpoint could not be restored: the group has connections that cannot be recreated. `None` if it has none.
    fn is_connected(&self) -> Option<String> {
        let what = if self.plan.tty.is_some() {
            "a terminal"
        } else if self.plan.has_network {
            "network sockets"
        } else if !self.plan.channels.is_empty() {
            "pipes, sockets or files that others have, too, or that are locked"
        } else {
            return None;
        };
        Some(format!("it has {what}, which could not be made again. Redirect its input and output to files of its own, e.g. with nohup"))
    }

    /// Watches the body: if it is killed while frozen, no copy may live on elsewhere.
    ///
    /// # Errors
    /// The body cannot be watched because no descriptor is free.
    pub(crate) fn watch_body(&self) -> Result<(), String> {
        if self.body.is_none() {
            return Ok(());
        }
        let pidfd = match sys::process_descriptor(self.plan.root.pid) {
            Ok(pidfd) => Some(pidfd),
            Err(error) if error.raw_os_error() == Some(libc::ESRCH) => None,
            Err(error) => return Err(format!("this shim cannot watch it: {error}")),
        };
        let events = self.events.clone();
        tokio::task::spawn_local(async move {
            if let Some(pidfd) = pidfd {
                tokio::select! { _ = pidfd.readable() => {}, () = events.closed() => return }
            }
            let _ = events.send(Event::BodyGone).await;
        });
        Ok(())
    }

    /// Opens home's ends of the channels, before anything is frozen.
    async fn prepare(&mut self) -> Result<(), MoveError> {
        if self.stdio.is_none() {
            let failed = |error: anyhow::Error| if is_closed(&error) { MoveError::transient(CHANGED) } else { classify(&error) };
            self.stdio = Some(
                Stdio::open(&self.plan, &self.node.config.moving.sockets, self.events.clone(), self.shortcut.clone()).map_err(failed)?,
            );
            let served = Served::open(&self.plan, &self.node, self.events.clone(), self.calls.clone()).map_err(failed)?;
            self.served = Some(Rc::new(served));
            self.channels_are_open();
        }
        if self.network.is_none()
            && (self.plan.has_network || (self.body.is_some() || self.is_splitting()) && self.node.config.moving.home_network)
        {
            let network = Network::open(&self.node, self.events.clone()).await;
            self.network = Some(network.map_err(|error| classify(&error))?);
        } else if let Some(network) = &mut self.network {
            network.refresh_identity().await.map_err(|error| classify(&error))?;
        }
        Ok(())
    }

    /// Passes an event to the state machine and executes its actions, including those of follow-up events.
    pub(crate) async fn step(&mut self, stamp: MigrationId, event: On) {
        let was_at_rest = self.machine.at_rest();
        let mut events = vec![event];
        while let Some(event) = events.pop() {
            let before = self.machine.state();
            let was_late = event == On::Timeout;
            match self.machine.on(stamp, event) {
                Ok(actions) => {
                    for action in actions {
                        if let Some(next) = self.act(action).await {
                            events.insert(0, next);
                        }
                    }
                }
                Err(error) => tracing::warn!(pid = self.plan.root.pid, "{error}"),
            }
            // A repeated message may be lost again.
            if self.machine.state() != before || was_late {
                self.arm_timeout();
            }
        }
        if !was_at_rest && self.machine.at_rest() {
            // Handles clients that connected, and reports about children, from the time when the bodies became stubs.
            self.report_split_off();
            self.accept_waiting_clients().await;
            self.announce_ends();
            self.span = Span::none();
        }
    }

    pub(crate) fn arm_timeout(&self) {
        let (stamp, state) = (self.machine.stamp(), self.machine.state());
        let config = &self.node.config;
        let limit = match state {
            State::Offered => config.connect_timeout() * 2,
            State::Accepted => config.move_timeout() + config.copy_timeout(),
            State::Frozen | State::Prepared => config.move_timeout(),
            State::Committed | State::InDoubt | State::Aborting | State::Thawing | State::Discarding => config.connect_timeout(),
            // Releasing is done by this shim, which reports its end without a timeout.
            State::Running | State::Releasing | State::Done | State::Lost | State::Ended => return,
        };
        let events = self.events.clone();
        tokio::task::spawn_local(async move {
            tokio::time::sleep(limit).await;
            let _ = events.send(Event::Timeout(stamp, state)).await;
        });
    }

    pub(crate) async fn act(&mut self, action: Action) -> Option<On> {
        match action {
            Action::SendOffer { target } => {
                let Some(offer) = self.offer() else { return Some(On::Cancel { why: "nobody wants this move any more".into() }) };
                self.progress(format!("asking {target}"));
                self.next = Some(Link::open(&self.home, target, offer, self.events.clone(), self.shortcut.clone()));
                None
            }
            Action::StartDump => {
                self.start_dump().await;
                None
            }
            Action::WriteLog(record) => {
                tracing::debug!(target: "mosix_commit", "commit record: {record:?}");
                // At a hop nothing is frozen at home, and both copies end if this shim does.
                let result = self.body.as_ref().map_or(Ok(()), |body| body.record(record));
                Some(match result {
                    Ok(()) => On::Logged(record),
                    Err(error) => On::LogFailed { why: format!("{error:#}") },
                })
            }
            Action::SendCommit => {
                // The terminal's foreground job may have changed since the offer: a process that must not read is stopped.
                if let Some(window) = self.stdio.as_ref().and_then(Stdio::window) {
                    self.tell_next(ToHolder::Agent(ToAgent::Terminal { window, modes: None }));
                }
                self.tell_next(ToHolder::Commit);
                None
            }
            Action::SendAbort { epoch, why } => {
                if self.next.as_ref().is_some_and(|link| link.epoch == epoch) {
                    self.tell_next(ToHolder::Abort { why });
                }
                None
            }
            Action::CloseLink => {
                self.next = None;
                None
            }
            Action::Thaw => self.thaw().await,
            Action::ReleaseSource => self.release_source().await,
            Action::DiscardSource => {
                self.kill_body();
                if let Some(holder) = &self.holder {
                    holder.send(ToHolder::Agent(ToAgent::Kill));
                }
                Some(On::ProcessGone)
            }
            Action::KillGuest => {
                for link in self.next.iter().chain(&self.holder) {
                    link.send(ToHolder::Agent(ToAgent::Kill));
                }
                None
            }
            Action::Report(report) => {
                self.report(report).await;
                None
            }
        }
    }

    /// The link broke between commit and answer. A target that is reachable again and never got the commit says so. Otherwise it has killed
    /// its copy by the end of its lease at the latest, because it could not report to home; home waits longer than that.
    pub(crate) fn wait_for_fence(&self) {
        tracing::warn!(
            pid = self.plan.root.pid,
            "the link broke while the move was being committed: asking the target, until it has certainly given up"
        );
        let (node, events, stamp) = (self.node.clone(), self.events.clone(), self.machine.stamp());
        let target = self.order.as_ref().map(|order| self.node.name_of(order.target)).unwrap_or_default();
        tokio::task::spawn_local(async move {
            let asking = async {
                while node.ask(&target, &Opening::NeverRan { stamp }).await.is_err() {
                    tokio::time::sleep(QUERY_INTERVAL).await;
                }
            };
            let outcome = match tokio::time::timeout(node.config.lease().home(), asking).await {
                Ok(()) => Event::Link(
                    stamp,
                    LinkNews::Message(FromHolder::NeverRan { why: format!("the link to {target} was lost for a while") }),
                ),
                Err(_) => Event::Fenced(stamp),
            };
            let _ = events.send(outcome).await;
        });
    }

    pub(crate) async fn start_dump(&mut self) {
        let stamp = self.machine.stamp();
        let Some((target, needs)) = self.order.as_ref().map(|order| (self.node.name_of(order.target), order.request.needs)) else { return };
        self.progress(format!("{target} is ready; copying memory, then freezing"));
        if let Some(order) = self.order.as_ref().filter(|order| order.checkpoint_dir.is_none()) {
            let of = self.movement(order, self.info.borrow().node);
            self.node.scheduler.record(order.request.id, What::MoveBegan(of));
        }
        self.downtime = Downtime::default();
        let prepare_ms = self.order.as_ref().map_or(0.0, |order| order.asked.elapsed().as_secs_f64() * 1000.0);
        self.prepare_ms = prepare_ms;
        (self.holder_freezes, self.early_prepared) = (false, false);
        if let Some(network) = &self.network {
            network.connect(target.clone(), stamp);
        }
        self.introduce(stamp);
        if self.body.is_none() {
            // A hop: the present holder dumps and sends.
            return match &self.holder {
                Some(holder) => holder.send(ToHolder::Dump { stamp, target, takes: self.takes, needs }),
                None => self.dump_failed(stamp, MoveError::failed("the process has just ended")),
            };
        }
        // The process may have changed while the target prepared itself.
        let pages = self.node.pages_for(self.takes);
        let mut dir = self.node.images_dir("home", stamp.group, stamp.epoch);
        let checkpoint_dir = self.order.as_ref().and_then(|order| order.checkpoint_dir.clone());
        let files = match plan_again(&self.home, &self.plan).await {
            Ok((plan, _)) if self.plan.fits(&plan) => {
                let in_images = if pages.is_none() { plan.memory_bytes() } else { 0 };
                if let Some(staged) = &checkpoint_dir {
                    dir = checkpoint::dump_dir(dir, staged, in_images);
                } else if let Err(why) = room::expect(&self.node.config.state_dir, in_images) {
                    return self.dump_failed(stamp, MoveError::new(Cause::NoRoom, why));
                }
                files_of_plan(&plan)
            }
            Ok(_) => return self.dump_failed(stamp, MoveError::transient(CHANGED)),
            Err(error) => return self.dump_failed(stamp, classify(&error)),
        };
        self.leave();
        let Some(body) = self.body.clone() else { return };
        let copy_time = if checkpoint_dir.is_some() { self.node.config.copy_timeout() } else { Duration::ZERO };
        let body = body.with(self.network.as_ref().map(Network::gate)).with_more_time(copy_time);
        let give_up = Rc::new(Notify::new());
        self.dumping = Some(give_up.clone());
        let events = self.events.clone();
        let (node, key) = (self.node.clone(), self.plan.root.pid as u64);
        let sending = async move {
            let sent = events.clone();
            let announce = move |body| drop(sent.blocking_send(Event::Sent(stamp, Box::new(body))));
            let result = match expect(&node, key, files, &target, stamp).await {
                Ok(()) => body.send(target, stamp, dir, pages, &give_up, announce).await,
                Err(error) => Err(error),
            };
            let result = result.map_err(|error| classify(&error));
            let _ = events.send(Event::Dumped(stamp, Box::new(result))).await;
        };
        tokio::task::spawn_local(sending.in_current_span());
    }

    /// CRIU has released the body.
    pub(crate) async fn dumped(&mut self, stamp: MigrationId, result: Result<Option<mosix_pages::Source>, MoveError>) {
        self.dumping = None;
        match result {
            Ok(follower) => self.follower = follower,
            Err(error) => {
                let why = self.dump_error.insert(error).why.clone();
                self.step(stamp, On::DumpFailed { why }).await;
            }
        }
        // Actions that had to wait for the end of the dump.
        if self.machine.state() == State::Thawing
            && let Some(thawed) = self.thaw().await
        {
            self.step(self.machine.stamp(), thawed).await;
        }
        if std::mem::take(&mut self.release_waits) {
            self.become_stubs(Duration::ZERO);
        }
    }

    /// The body is frozen and has been sent.
    pub(crate) async fn sent(&mut self, stamp: MigrationId, since: Instant, record: Downtime) {
        self.frozen_at = Some(since);
        // If the source sends no pages separately, the target's memory mode is not used.
        let restored = if record.dumped == MemoryMode::Images { MemoryMode::Images } else { self.takes };
        if let Some(body) = &self.body {
            self.plan = body.found();
            self.served.iter().for_each(|served| served.update(&self.plan));
            self.alive = self.plan.members().map(|member| member.pid).collect();
            self.split_off.set_placeholders(body.borrowed());
            self.info.borrow_mut().stopped = body.was_stopped();
        }
        self.downtime = Downtime { prepare_ms: self.prepare_ms, restored, ..record };
        self.step(stamp, On::Dumped).await;
        if std::mem::take(&mut self.early_prepared) {
            self.prepared(stamp).await;
        }
    }

    /// The copy is complete. The target may report this before the source has cleaned up after CRIU and reports that everything is sent.
    pub(crate) async fn prepared(&mut self, stamp: MigrationId) {
        if self.machine.state() == State::Accepted && self.machine.stamp() == stamp {
            self.early_prepared = true;
            return;
        }
        if self.order.as_ref().is_some_and(|order| order.checkpoint_dir.is_some()) {
            // Another shim owns the node port, and does not know that the images are for a checkpoint.
            return self.step(stamp, On::Cancel { why: "a newer mosix-shim took its images: try again".into() }).await;
        }
        // The guest must see home's other processes from its first instruction on.
        if self.introducing == Some(stamp) {
            self.prepared_waits = true;
            return;
        }
        self.downtime.prepared_ms = self.frozen_at.map_or(0.0, |at| at.elapsed().as_secs_f64() * 1000.0);
        self.step(stamp, On::Prepared).await;
    }

    /// Tells the target of home's other processes, while the body still runs.
    fn introduce(&mut self, stamp: MigrationId) {
        let Some(holder) = self.order.as_ref().map(|order| order.target) else { return };
        (self.introducing, self.prepared_waits) = (Some(stamp), false);
        let Member { pid, uid, sid, .. } = self.plan.root;
        if self.body.is_some() {
            self.is_cpu_bound = is_cpu_bound(pid);
        }
        let subject = Subject { stamp, holder, user: uid, parent: self.parent(), session: sid, is_cpu_bound: self.is_cpu_bound };
        tokio::task::spawn_local(report(self.home.clone(), subject, self.events.clone()));
    }

    pub(crate) async fn introduced(&mut self, stamp: MigrationId) {
        let is_current = self.introducing.take_if(|waits| *waits == stamp).is_some();
        if is_current && std::mem::take(&mut self.prepared_waits) {
            self.prepared(stamp).await;
        }
    }

    /// Reports an error as if it came from the dump.
    pub(crate) fn dump_failed(&self, stamp: MigrationId, error: MoveError) {
        let events = self.events.clone();
        tokio::task::spawn_local(async move { events.send(Event::Dumped(stamp, Box::new(Err(error)))).await });
    }

    /// Tells the scheduler that the process is leaving.
    pub(crate) fn leave(&mut self) {
        let (cpus, memory_bytes) = self.order.as_ref().map_or((1, 0), |order| (order.request.cpus, order.request.memory_bytes));
        let pid = self.plan.root.pid;
        self.departure = Some(self.node.scheduler.depart(pid as u64, pid, Some(cpus), memory_bytes));
        self.node.scheduler.wish_is_answered(pid as u64);
    }

    pub(crate) async fn thaw(&mut self) -> Option<On> {
        let Some(body) = &self.body else {
            match &self.holder {
                Some(holder) => holder.send(ToHolder::Thaw),
                // It has ended by itself during the move. Its output and exit status are still to be delivered.
                None if self.has_ended() => return Some(On::Thawed),
                None => self.lost("the node where it ran is gone, and the move that was under way has failed").await,
            }
            return None;
        };
        if let Some(give_up) = &self.dumping {
            // The freeze would come after the thaw, and last for ever. `dumped` thaws the body instead.
            give_up.notify_one();
            return None;
        }
        if let Err(error) = body.thaw() {
            tracing::error!(
                pid = self.plan.root.pid,
                "the process could not be let go after a failed move, and will be tried again: {error:#}"
            );
            return None;
        }
        drop_later(self.follower.take());
        self.departure = None;
        Some(On::Thawed)
    }

    pub(crate) async fn release_source(&mut self) -> Option<On> {
        // This must come first: when a former holder kills its frozen copy, that closes the connections to all peers, and these packets
        // must not get through.
        if let Some(network) = &self.network {
            network.arrived().await;
        }
        if self.body.is_none() {
            let killed = if self.is_splitting() { self.take_over().await } else { Vec::new() };
            let previous = std::mem::replace(&mut self.holder, self.next.take());
            if let Some(previous) = previous {
                previous.send(ToHolder::Release);
            }
            for pid in killed {
                self.was_killed(pid).await;
            }
            return Some(On::Released);
        };
        self.holder = self.next.take();
        self.departure.take().into_iter().for_each(Departure::left);
        if self.dumping.is_some() {
            self.release_waits = true;
        } else {
            self.become_stubs(Duration::ZERO);
        }
        None
    }

    fn become_stubs(&self, pause: Duration) {
        let Some(body) = self.body.clone() else { return };
        let stamp = self.machine.stamp();
        let (watcher, events, signal_queue) = (self.node.watcher.clone(), self.events.clone(), self.signal_queue.clone());
        let own = events.clone();
        let leaving = async move {
            tokio::time::sleep(pause).await;
            let result = in_thread(move || body.become_stubs(&watcher, &signal_queue, &own)).await;
            let result = result.map_err(|error| error.to_string()).and_then(|result| result.map_err(|error| format!("{error:#}")));
            let _ = events.send(Event::Stubbed(stamp, result)).await;
        };
        tokio::task::spawn_local(leaving.in_current_span());
    }

    /// Thaws the body, or removes its freezer. Nothing else moves a process that was killed while frozen back to its cgroups, and other processes of
    /// its tree may still be frozen.
    pub(crate) fn leave_body(&self) {
        let Some(body) = &self.body else { return };
        if self.may_have_left() {
            return body.remove_freezer();
        }
        if let Err(error) = body.thaw() {
            tracing::error!(pid = self.plan.root.pid, "its tree may stay frozen until the next start of this shim: {error:#}");
        }
    }

    /// The body has ended. If it is a stub by now, the watcher reports it.
    pub(crate) async fn body_gone(&mut self) {
        if self.body.is_none() {
            return;
        }
        let stamp = self.machine.stamp();
        if self.machine.at_rest() {
            self.over = true;
        } else if !self.plan.others.is_empty() {
            // The other processes live on here. If their copies already run, they live on at the target, and the copy of this one is killed
            // when the bodies are stubs.
            if !self.may_have_left() {
                self.step(stamp, On::Cancel { why: "the process with which its tree begins was killed".into() }).await;
            }
        } else if self.machine.state() == State::Releasing {
            tracing::debug!(pid = self.plan.root.pid, "was killed while it became a stub");
            if let Some(holder) = &self.holder {
                holder.send(ToHolder::Agent(ToAgent::Kill));
            }
            self.over = true;
        } else {
            self.step(stamp, On::ProcessGone).await;
        }
    }

    pub(crate) async fn stubbed(&mut self, stamp: MigrationId, result: Result<Vec<i32>, String>) {
        match result {
            Ok(killed) => {
                drop_later(self.follower.take());
                if let Some(body) = self.body.take() {
                    self.home.mirrors.begin(body.settings());
                }
                self.stub_error.clear();
                register(&self.home, &self.plan, &self.events, &self.info);
                {
                    let mut info = self.info.borrow_mut();
                    (info.is_stub, info.moving) = (true, false);
                }
                self.step(stamp, On::Released).await;
                if let Some(stdio) = &mut self.stdio {
                    stdio.watch_inputs();
                }
                self.propagate_closes().await;
                for pid in killed {
                    self.was_killed(pid).await;
                }
            }
            Err(why) => return self.not_stubbed(stamp, why).await,
        }
        for news in std::mem::take(&mut self.early) {
            self.guest_news(news).await;
        }
    }

    /// The guest runs, so the body must never run again: it stays frozen. The obstacle (a debugger that traces it, an overloaded machine)
    /// may go away.
    async fn not_stubbed(&mut self, stamp: MigrationId, why: String) {
        let pid = self.plan.root.pid;
        if self.is_empty || self.early.iter().any(|news| matches!(news, FromAgent::Empty)) {
            // The guest has ended, and the body is killed.
            self.is_empty = true;
            return self.step(stamp, On::Released).await;
        }
        if self.stub_error != why {
            tracing::error!(pid, "the home body cannot become a stub yet, so neither signals nor input reach the process: {why}");
            self.node.scheduler.note("stub", pid as u64, why.clone());
            self.stub_error = why;
        }
        {
            let mut info = self.info.borrow_mut();
            (info.is_stub, info.moving) = (true, true);
        }
        self.become_stubs(STUB_PAUSE);
    }
}

/// Whether the process has just closed the descriptor that was to be duplicated.
fn is_closed(error: &anyhow::Error) -> bool {
    let errors = error.chain().filter_map(|cause| cause.downcast_ref::<std::io::Error>()?.raw_os_error());
    errors.into_iter().any(|errno| [libc::ENOENT, libc::EBADF].contains(&errno))
}
