//! Events of a guest task, from home, from the agent and from this node, and their handlers.

use std::sync::Arc;
use std::sync::mpsc::SyncSender;
use std::time::Instant;

use mosix_commit::{DestinationEvent as On, DestinationState};
use mosix_model::Request;
use mosix_protocol::agent::{Carried, FromAgent, MemoryOrder, ProcessNews, ToAgent};
use mosix_protocol::clock::Reading;
use mosix_protocol::peer::{FromHolder, ToHolder};
use mosix_runtime::agent::Agent;
use mosix_runtime::signal_queue::SignalQueue;
use mosix_stub::StubEvent;
use mosix_transfer::send::Sent;
use mosix_wire::tls::Stream;
use tokio::sync::oneshot;

use crate::channels::peer_channel::News;
use crate::migration::hop::{Go, HopOrder};
use crate::network::direct::Caller;
use crate::processes::placeholder::Left;
use crate::processes::proxies::Replies;
use crate::processes::split::Whole;
use crate::task::GuestTask;

/// Events of a guest task.
pub enum Event {
    /// Message from home.
    Home(ToHolder),
    /// The connection to home is lost, with the reason.
    LinkLost(String),
    /// Message from the agent; `None`: it has ended.
    Agent(Option<FromAgent>),
    /// The guest accepts more input on this channel, in addition to what its agent asks for.
    HasRoom {
        /// The channel.
        id: u16,
        /// Additional credit.
        bytes: u32,
    },
    /// Connection from the node that holds the body.
    BodyStream(Box<Stream>),
    /// Connection for home's packets.
    Tunnel(Box<Stream>),
    /// Event of a peer channel.
    PeerChannel(News),
    /// Direct connection from another guest of the same home, for packets.
    Caller(Box<Caller>),
    /// The body has been received, or its transfer has failed.
    Body(Result<Carried, String>),
    /// Request to the waiting CRIU, with the receiver of its answer.
    Memory(MemoryOrder, SyncSender<Result<u64, String>>),
    /// The guest is about to be stopped for a hop.
    HopFreezes(Go),
    /// Result of waiting for the guest to accept its pending connections.
    HopSettled(Go, Result<(), String>),
    /// The guest's threads are stopped.
    HopStopped(Go),
    /// Result of waiting for the TCP close of connections that the guest had closed.
    HopDrained(Go, Result<(), String>),
    /// The guest is frozen and has been sent to the next node.
    HopSent(Box<Sent>),
    /// CRIU has detached; or the dump has failed, and the guest continues.
    HopDumped(Box<Result<Option<mosix_pages::Source>, String>>),
    /// This node's policy wants the guest on another node.
    Wish {
        /// Number of the target node.
        target: u32,
        /// Admission request for the target.
        request: Request,
    },
    /// This node's policy wants one of the guest's processes on another node.
    WishPart {
        /// Policy key of the process.
        key: u64,
        /// Its pid at home.
        pid: i32,
        /// Number of the target node.
        target: u32,
        /// Admission request for the target.
        request: Request,
    },
    /// This node evicts the guest.
    Evict {
        /// Reason for users.
        why: String,
    },
    /// One of the guest's processes is to be split off.
    Whole(oneshot::Sender<Whole>),
    /// A split-off process has left, and a placeholder represents it.
    Placeholder(Left),
    /// A split is over: the process has left, or has returned to the guest.
    SplitEnded,
    /// This shim watches a placeholder.
    IsWatched {
        /// Pid at home.
        pid: i32,
        /// Pid on this node.
        outer: i32,
        /// Queue of the placeholder's events.
        signal_queue: Arc<SignalQueue>,
    },
    /// Event of a placeholder.
    Left {
        /// Pid at home.
        pid: i32,
        /// A signal that the placeholder received, or its end.
        event: StubEvent,
    },
    /// Home reports changes among its other processes.
    Processes(ProcessNews, Replies),
    /// Statistics for home.
    Figures {
        /// Total work: CPU seconds times speed.
        work_s: f64,
        /// Resident memory.
        rss_bytes: u64,
        /// Lag behind its fair share, in CPU seconds at speed 1.
        lag_s: f64,
    },
    /// The time limit of this state of the commit protocol has expired.
    Timeout(DestinationState),
    /// The guest waits in a call that needs its home, and cannot go there.
    RecallFailed,
}

impl GuestTask {
    pub(crate) async fn take(&mut self, event: Event) {
        match event {
            Event::Home(message) => self.on_home_message(message).await,
            // Home has released the group, and closes the link. The body must still become a placeholder.
            Event::LinkLost(_) if self.origin.as_ref().is_some_and(|origin| origin.release_waits) => {}
            Event::LinkLost(why) => {
                tracing::info!(group = self.stamp.group, comm = self.process.comm, "lost {}, its home: {why}", self.home);
                self.step(On::LinkLost).await;
                self.step(On::LeaseExpired).await;
                self.over = true;
            }
            Event::Agent(Some(news)) => self.on_agent_message(news).await,
            Event::Agent(None) => self.agent_gone().await,
            Event::HasRoom { id, bytes } => self.pass_on(FromAgent::Wants { id, bytes }).await,
            Event::BodyStream(stream) => {
                if let Err(error) = self.receive_body(*stream) {
                    self.step(On::RestoreFailed { why: format!("the body cannot be taken: {error:#}") }).await;
                }
            }
            Event::Tunnel(stream) => {
                if let Some(network) = &mut self.network {
                    network.connect(*stream, self.node.links.to(&self.home));
                }
            }
            Event::PeerChannel(news) => self.on_peer_channel_event(news).await,
            Event::Caller(caller) => {
                if let Some(network) = &mut self.network {
                    network.admit(*caller);
                }
            }
            Event::Body(result) => {
                // The thread has ended. The source waits until its connection closes.
                self.receiving = None;
                match result {
                    Ok(carried) => {
                        self.placeholders.register_detached(&carried.placeholders);
                        self.tell_agent(ToAgent::Restore { carried }).await;
                    }
                    Err(why) => self.step(On::RestoreFailed { why }).await,
                }
            }
            Event::Memory(order, answer) => {
                self.memory_orders.push_back(answer);
                self.tell_agent(ToAgent::Memory(order)).await;
            }
            Event::HopFreezes(go) => self.hop_freezes(go).await,
            Event::HopSettled(go, settled) => self.hop_settled(go, settled).await,
            Event::HopStopped(go) => self.hop_stopped(go),
            Event::HopDrained(go, drained) => self.hop_drained(go, drained).await,
            Event::HopSent(sent) => self.hop_sent(*sent).await,
            Event::HopDumped(result) => self.hop_dumped(*result).await,
            Event::Whole(reply) => {
                if let Some(whole) = self.whole() {
                    let _ = reply.send(whole);
                }
            }
            Event::Placeholder(left) => self.has_left(left).await,
            Event::SplitEnded => self.hop_if_complete().await,
            Event::IsWatched { pid, outer, signal_queue } => {
                self.watch(vec![(pid, outer)], signal_queue).await;
                self.hop_if_complete().await;
            }
            Event::Left { pid, event } => {
                self.placeholder_event(pid, event).await;
                self.hop_if_complete().await;
            }
            Event::Processes(news, replies) => {
                self.replies = Some(replies);
                self.tell_agent(ToAgent::Processes(news)).await;
            }
            Event::Wish { target, request } => {
                self.wished = Some(Instant::now());
                self.tell_home(FromHolder::Wish { target, request }).await;
            }
            Event::WishPart { key, pid, target, request } => {
                self.wishes.insert(key);
                self.tell_home(FromHolder::WishPart { key, pid, target, request }).await;
            }
            Event::Evict { why } => self.tell_home(FromHolder::Evict { why }).await,
            Event::Figures { work_s, rss_bytes, lag_s } => {
                let needs = self.info.borrow().needs.now();
                if self.info.borrow().features != needs {
                    self.info.borrow_mut().features = needs;
                }
                let clocks = Reading::of_guest(self.clocks);
                self.tell_home(FromHolder::Figures { work_s, rss_bytes, lag_s, needs, clocks }).await
            }
            Event::RecallFailed => self.tell_agent(ToAgent::Stays).await,
            Event::Timeout(state) => {
                if self.machine.state() == state {
                    self.step(On::Timeout).await;
                }
            }
        }
    }

    async fn on_home_message(&mut self, message: ToHolder) {
        match message {
            ToHolder::Commit => self.step(On::Commit).await,
            ToHolder::Abort { why } => {
                tracing::info!(group = self.stamp.group, "home gave the move up: {why}");
                self.is_aborted = true;
                self.step(On::Abort).await;
            }
            ToHolder::Dump { stamp, target, takes, needs } => self.hop_ordered(HopOrder { stamp, target, takes, needs }).await,
            ToHolder::KeepsNew => self.hop_settles(),
            ToHolder::Quiet => self.hop_is_quiet().await,
            ToHolder::KeepsPackets { mark } => self.hop_packets_held(mark),
            ToHolder::Thaw => self.thaw().await,
            ToHolder::Release => self.release().await,
            ToHolder::WishDone { key, target, why, refused, record } => self.wish_done(key, target, why, refused, record),
            ToHolder::Join { id, number, to } => self.join(id, number, to).await,
            ToHolder::Open { id, number, node, room } => self.open_peer_channel(id, number, node, room).await,
            ToHolder::Left { ends } => self.origin.iter_mut().for_each(|origin| origin.ends.clone_from(&ends)),
            ToHolder::PartStopped { pid, signal } => self.part_stopped(pid, signal).await,
            ToHolder::PartEnded { pid, end } => self.part_ended(pid, end).await,
            ToHolder::Beat => {}
            ToHolder::Agent(order @ ToAgent::Root { pid, pgid }) => {
                self.replace_root(pid, pgid);
                self.deliver_or_queue(order).await;
            }
            ToHolder::Agent(order) if order.is_daily() => self.deliver_or_queue(order).await,
            ToHolder::Agent(order) => tracing::warn!("home may not order {order:?} directly"),
        }
    }

    async fn on_agent_message(&mut self, news: FromAgent) {
        match news {
            FromAgent::Ready { keys } => {
                self.own_files.clear();
                self.keys = keys;
                // The waiting CRIU is the only process in the cgroup.
                self.waiting_pid = self.freezer.members().first().copied();
                self.step(On::Admitted).await;
            }
            FromAgent::Memory(answer) => {
                if let Some(asked) = self.memory_orders.pop_front() {
                    // The receiver may have given up.
                    let _ = asked.try_send(answer);
                }
            }
            FromAgent::Prepared => {
                self.info.borrow_mut().needs.record_programs();
                self.restore_attributes().await;
                let held = self.hold_for_locks();
                self.step(held.map_or_else(|error| On::RestoreFailed { why: format!("{error:#}") }, |()| On::Restored)).await;
            }
            FromAgent::Running { inputs } => {
                if let Err(error) = self.finish_return().await {
                    tracing::error!(group = self.stamp.group, comm = self.process.comm, "{error:#}; it is killed");
                }
                if let Some(pid) = self.agent.as_ref().and_then(Agent::init) {
                    self.inputs.take(pid, &inputs);
                }
                self.arrived();
                self.tell_agent(ToAgent::BorrowWithSockets).await;
                self.set_own_attributes();
                self.reattach_placeholders();
                self.step(On::Started).await;
            }
            FromAgent::Filled => {
                self.filled = true;
                tracing::debug!(
                    group = self.stamp.group,
                    since_ms = self.info.borrow().since.elapsed().as_millis() as u64,
                    "all its memory is in"
                );
                self.hop_if_complete().await;
            }
            FromAgent::Failed { why, never_ran } => {
                let why = self.with_restore_log(&why);
                // Some of CRIU's steps can fail even after the commit.
                let is_start = never_ran && self.machine.state() == DestinationState::Starting;
                self.step(if is_start { On::StartFailed { why } } else { On::RestoreFailed { why } }).await;
            }
            FromAgent::Step(_) | FromAgent::Dumped | FromAgent::DumpFailed { .. } => self.hop_news(news).await,
            FromAgent::Exited { pid, .. } => {
                if pid == self.process.pid {
                    self.info.borrow_mut().running = false;
                }
                self.tell_home(FromHolder::Agent(news)).await;
            }
            FromAgent::Held(call) => {
                tokio::task::spawn_local(crate::migration::recall::run(
                    self.node.clone(),
                    self.home.clone(),
                    self.stamp,
                    call,
                    self.events.clone(),
                ));
            }
            FromAgent::Sent(signal) => self.replies.iter().for_each(|replies| replies.send(signal)),
            FromAgent::Took { pid } => {
                self.ends_are_taken(pid).await;
                self.hop_if_complete().await;
            }
            FromAgent::Wants { id, bytes } => {
                self.inputs.asked(id, bytes as usize);
                self.pass_on(news).await;
            }
            FromAgent::Eof { id } | FromAgent::Uncarried { id, .. } => {
                self.inputs.close(id);
                self.pass_on(news).await;
            }
            other => self.pass_on(other).await,
        }
    }
}
