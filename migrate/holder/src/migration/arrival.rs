//! The destination's side of the commit protocol: carries out the actions of its state machine.

use std::cell::Cell;
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::{Duration, Instant};

use mosix_commit::{DestinationAction as Do, DestinationEvent as On, DestinationState};
use mosix_home::checkpoint;
use mosix_model::Record;
use mosix_protocol::agent::{FromAgent, PartSpec, Setup, Site, Supply, ToAgent, Trees};
use mosix_protocol::peer::{FromHolder, Lease};
use mosix_runtime::agent::{Agent, OwnFiles};
use mosix_runtime::scheduler::{Refusal, closed_record};
use mosix_runtime::sys::memory_bytes;
use mosix_transfer::page_target::{PageTarget, Windows, make_stores};
use mosix_transfer::receive::receive;
use mosix_transfer::{Precopy, files, in_thread, room};
use mosix_wire::blocking::BlockingStream;
use mosix_wire::control::MemoryMode;
use mosix_wire::tls::Stream;
use tokio::sync::mpsc;

use crate::channels::data_path::from_agent;
use crate::files::relay::connect;
use crate::migration::clock;
use crate::network::namespace::Network;
use crate::task::{Event, GuestTask, Receiving};

/// Added to the longest duration of a move for the lease of its reservation.
const LEASE_SLACK: Duration = Duration::from_secs(5);

/// The original socket may still send for this long after the dump. The TCP timestamps of the copy are advanced by it.
const TCP_TIMESTAMP_ADVANCE_MS: u32 = 200;

impl GuestTask {
    pub(crate) async fn step(&mut self, event: On) {
        let before = self.machine.state();
        let actions = match self.machine.on(self.stamp, event) {
            Ok(actions) => actions,
            Err(error) => return tracing::warn!("{error}"),
        };
        for action in actions {
            self.act(action).await;
        }
        let state = self.machine.state();
        if state != before {
            self.arm_timeout(state);
        }
        if matches!(state, DestinationState::Fenced | DestinationState::Dropped | DestinationState::Ended) {
            self.over = true;
        }
    }

    pub(crate) fn arm_timeout(&self, state: DestinationState) {
        if !matches!(state, DestinationState::Accepted | DestinationState::Prepared) {
            return;
        }
        let mut limit = self.node.config.move_timeout();
        if state == DestinationState::Accepted && (self.takes_pages || self.checkpoint_dir.is_some()) {
            limit += self.node.config.copy_timeout();
        }
        let events = self.events.clone();
        tokio::task::spawn_local(async move {
            tokio::time::sleep(limit).await;
            let _ = events.send(Event::Timeout(state)).await;
        });
    }

    pub(crate) async fn act(&mut self, action: Do) {
        match action {
            Do::Admit => self.admit().await,
            Do::Run => self.tell_agent(ToAgent::Commit).await,
            Do::Kill => self.dismiss_agent(),
            Do::SendAccepted => {
                let message = FromHolder::Accepted { keys: self.keys.clone(), record: self.record(), takes: self.takes() };
                self.tell_home(message).await;
            }
            Do::SendRefused { why } => {
                let record = self.record();
                self.tell_home(FromHolder::Refused { why, record }).await;
            }
            Do::SendPrepared => self.tell_home(FromHolder::Prepared).await,
            Do::SendDone => self.tell_home(FromHolder::Done).await,
            Do::SendFailed { why } => self.tell_home(FromHolder::Failed { why }).await,
            Do::SendNeverRan { why } => self.tell_home(FromHolder::NeverRan { why }).await,
            Do::SendUnknown => self.tell_home(FromHolder::Unknown).await,
            Do::SendAbortAcked => self.tell_home(FromHolder::AbortAcked).await,
        }
    }

    /// Reserves room or refuses, then prepares what the copy needs.
    pub(crate) async fn admit(&mut self) {
        if let Err(why) = self.reserve().await {
            return Box::pin(self.step(On::Denied { why })).await;
        }
        if let Err(error) = self.start_agent().await {
            let why = format!("{} could not make it ready: {error:#}", self.node.identity.name());
            Box::pin(self.step(On::RestoreFailed { why })).await;
        }
    }

    async fn reserve(&mut self) -> Result<(), String> {
        let name = self.node.identity.name().to_owned();
        if self.node.closing.get() && self.home != name {
            return Err(format!("{name}: the node takes no guests at present"));
        }
        room::expect(&self.node.config.state_dir, room::of_memory(self.takes(), self.request.memory_bytes))
            .map_err(|why| format!("{name}: {why}"))?;
        let lease = self.node.config.move_timeout() + self.node.config.copy_timeout() + LEASE_SLACK;
        let what = format!("{} (process {} of {})", self.process.comm, self.process.pid, self.home);
        match self.node.scheduler.admit(&self.request, what, lease).await {
            Ok((reservation, record)) => {
                self.reservation = Some(reservation);
                self.record = Some(record);
                Ok(())
            }
            Err(Refusal { why, record }) => {
                self.record = record;
                Err(format!("{name}: {why}"))
            }
        }
    }

    /// This node's load record, for home.
    fn record(&self) -> Record {
        self.record.clone().unwrap_or_else(|| closed_record(self.node.id(), self.node.features))
    }

    /// How this node receives memory.
    fn takes(&self) -> MemoryMode {
        self.precopy.as_ref().map_or(MemoryMode::Images, Precopy::memory_mode)
    }

    pub(crate) async fn start_agent(&mut self) -> anyhow::Result<()> {
        files::make_dir(&self.images_dir)?;
        if let Some(spec) = self.process.network.take() {
            let has_lanes = !self.node.links.all().is_empty();
            self.network = Some(Network::make(spec, self.freezer.dir().to_owned(), has_lanes).await?);
        }
        let node = &self.node;
        let supply = match &self.precopy {
            None => Supply::Images,
            Some(precopy) => {
                let stores = make_stores(&self.images_dir)?;
                self.takes_pages = true;
                match precopy {
                    Precopy::Patched { kerndat, .. } => Supply::Waiting { kerndat: kerndat.to_string_lossy().into_owned() },
                    Precopy::Plain { .. } => Supply::Store { dir: stores.to_string_lossy().into_owned() },
                }
            }
        };
        let setup = self.setup(supply, None);
        self.own_files = if setup.served.is_empty() { OwnFiles::new() } else { mosix_home::own_files(&self.host.home, self.stamp).await };
        let (events, shortcut, loans) = (self.events.clone(), self.shortcut.clone(), self.loans.clone());
        let trees = Trees { folders: self.trees.clone(), is_root: self.process.uid == 0 };
        let criu_installs_filter = node.criu.features().is_ok_and(|features| features.filter());
        let site = Some(Site { is_home: self.home == node.identity.name(), criu_installs_filter });
        let (agent, files) = Agent::start_at(site, &node.agent_program, setup, trees, &self.own_files, async move |news| match news {
            Some(FromAgent::Lends(loan)) => loans.begin(loan, &shortcut).await,
            Some(FromAgent::Recalls) => loans.give_back(),
            news => {
                if let Some(event) = from_agent(&shortcut, news) {
                    let _ = events.send(event).await;
                }
            }
        })?;
        if let Some(files) = files {
            let (connection, events) = (connect(self.host.clone(), self.home.clone(), self.stamp, files), self.events.clone());
            tokio::task::spawn_local(async move {
                if let Err(error) = connection.await {
                    let _ = events.send(Event::LinkLost(format!("{error:#}"))).await;
                }
            });
        }
        tokio::task::spawn_local(forward_heartbeats(agent.sender().downgrade(), self.lease, self.heard.clone()));
        self.info.borrow_mut().agent_pid = Some(agent.pid());
        self.begin_return(agent.pid()).await;
        self.agent = Some(agent);
        Ok(())
    }

    /// Starts the agent of a group that was split off another guest here. It has nothing to restore.
    pub(crate) fn join_guest(&mut self, part: PartSpec) -> anyhow::Result<()> {
        let events = self.events.clone();
        let setup = self.setup(Supply::Images, Some(part));
        let (agent, _) = Agent::start(&self.node.agent_program, setup, Trees::default(), &OwnFiles::new(), async move |news| {
            let _ = events.send(Event::Agent(news)).await;
        })?;
        self.agent = Some(agent);
        Ok(())
    }

    fn setup(&self, supply: Supply, part: Option<PartSpec>) -> Setup {
        let node = &self.node;
        let text = |paths: &[PathBuf]| paths.iter().map(|path| path.to_string_lossy().into_owned()).collect();
        Setup {
            pid: self.process.pid,
            ppid: self.process.ppid,
            pgid: self.process.pgid,
            sid: self.process.sid,
            hostname: self.process.hostname.clone(),
            channels: self.process.channels.clone(),
            served: self.process.served.clone(),
            listeners: self.process.listeners.clone(),
            datagrams: self.process.datagrams.clone(),
            tty: self.process.tty.clone(),
            criu: node.criu.path().to_string_lossy().into_owned(),
            cgroups: text(&node.config.node.guest_cgroups),
            freezer: self.freezer.dir().to_string_lossy().into_owned(),
            dump_cgroups: text(&node.config.node.dump_cgroups),
            // `guest_cpus` does not apply to a process that has returned home.
            cpus: if self.home == node.identity.name() { Vec::new() } else { node.config.node.guest_cpus.clone() },
            criu_deadline_ms: node.config.timing.move_ms,
            silence_ms: u64::try_from(self.lease.agent().as_millis()).unwrap_or(u64::MAX),
            images_dir: self.images_dir.to_string_lossy().into_owned(),
            clocks: self.clocks,
            numbers: self.process.numbers,
            supply,
            network: self.network.as_ref().map(Network::path),
            names: self.process.names.clone(),
            part,
        }
    }

    /// Starts the thread that receives the body. Its requests and its result arrive as events.
    pub(crate) fn receive_body(&mut self, stream: Stream) -> anyhow::Result<()> {
        if self.receiving.is_some() {
            anyhow::bail!("it came a second time");
        }
        let (events, dir, clocks) = (self.events.clone(), self.images_dir.clone(), self.clocks);
        // Images may contain a second copy of the memory, so free memory is their limit.
        let mut limit_bytes = memory_bytes("MemAvailable").max(64 << 20);
        if self.takes() != MemoryMode::Patched {
            limit_bytes = limit_bytes.min(room::usable_bytes(&self.node.config.state_dir));
        }
        let mut patience = self.node.config.move_timeout();
        if self.checkpoint_dir.is_some() {
            patience += self.node.config.copy_timeout();
        }
        let (has_init, checkpoint_dir) = (self.process.ppid <= 1, self.checkpoint_dir.clone());
        let page_target = self.page_target();
        let stream = BlockingStream::new(stream, patience)?;
        let (alive, end) = std::sync::mpsc::channel();
        self.receiving = Some(Receiving { breaker: stream.breaker()?, end });
        let receiving = in_thread(move || {
            let _alive = alive;
            if let Some(saved) = checkpoint_dir {
                // Not recursively: the checkpoint may have been given up.
                std::fs::DirBuilder::new().mode(0o700).create(&saved)?;
                let carried = receive(stream, &saved, None, room::usable_bytes(&saved))?;
                return Err(checkpoint::keep(&saved, &saved, &carried));
            }
            let carried = receive(stream, &dir, page_target, limit_bytes)?;
            mosix_criu::images::fpu::fit(&dir, mosix_criu::images::fpu::Cpu::own())?;
            clock::settle(&dir, clocks)?;
            mosix_criu::images::tcp::put_forward(&dir, TCP_TIMESTAMP_ADVANCE_MS)?;
            mosix_criu::images::calls::repeat_waits(&dir)?;
            mosix_criu::images::stubs::prepare(&dir, &carried.placeholders)?;
            if has_init {
                mosix_criu::images::orphans::outlive_parent(&dir)?;
            }
            Ok(carried)
        });
        tokio::task::spawn_local(async move {
            let result = receiving.await.map_err(anyhow::Error::from).and_then(|result| result);
            let _ = events.send(Event::Body(result.map_err(|error| format!("{error:#}")))).await;
        });
        Ok(())
    }

    /// Destination of the pages that arrive before the images.
    pub(crate) fn page_target(&self) -> Option<PageTarget> {
        let orders = self.events.clone();
        let windows = match self.precopy.as_ref()? {
            Precopy::Plain { lazy, .. } => Windows::Refused { lazy: *lazy },
            Precopy::Patched { shared, .. } => Windows::Made {
                waiting_pid: self.waiting_pid?,
                shared: *shared,
                order: Box::new(move |order, answer| orders.blocking_send(Event::Memory(order, answer)).is_ok()),
            },
        };
        Some(PageTarget::new(&self.images_dir, windows))
    }
}

/// Sends heartbeats to the agent while home's lease is valid, even if the guest task is blocked.
async fn forward_heartbeats(agent: mpsc::WeakSender<ToAgent>, lease: Lease, heard: Rc<Cell<Instant>>) {
    // The sender is dropped before the sleep: an agent lives as long as a sender to it exists.
    while let Some(agent) = agent.upgrade() {
        if heard.get().elapsed() < lease.guest() {
            // If the queue is full, the waiting orders serve as heartbeats.
            let _ = agent.try_send(ToAgent::Beat);
        }
        drop(agent);
        tokio::time::sleep(lease.beat()).await;
    }
}
