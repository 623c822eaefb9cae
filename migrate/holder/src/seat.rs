//! A *seat* is an agent with its namespaces. It runs one job at a time, and is in an [environment](crate::environment) unless that job needs a file
//! server of its own.
//!
//! That of a placed job is kept when the job has exited, and the next job of the burst starts in it. A job that is killed by home, recalled or moved
//! on takes its seat with it.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use anyhow::Result;
use mosix_commit::MigrationId;
use mosix_protocol::agent::{FromAgent, Setup, Site, Trees};
use mosix_runtime::agent::{Agent, OwnFiles};
use tokio::sync::mpsc;
use tokio::task::{spawn_blocking, spawn_local};

use crate::Host;
use crate::channels::data_path::{DataPath, from_agent};
use crate::environment::{Environment, Kind};
use crate::files::relay;
use crate::task::Event;

/// A seat without a job ends after this time.
const IDLE_LIMIT: Duration = Duration::from_secs(5);

/// The task of a seat's present job.
#[derive(Clone)]
pub(crate) struct Job {
    pub(crate) events: mpsc::Sender<Event>,
    pub(crate) shortcut: Rc<DataPath>,
}

pub(crate) struct Seat {
    /// The group number of its first job.
    id: u64,
    trees: Trees,
    /// `None` also once the agent has been dismissed.
    environment: RefCell<Option<Rc<Environment>>>,
    job: RefCell<Option<Job>>,
    /// Number of jobs that it has begun.
    jobs: Cell<u64>,
    /// The agent has announced that it stays.
    is_idle: Cell<bool>,
    has_ended: Cell<bool>,
}

impl Seat {
    /// Starts an agent for `job`, and connects it to the files of `home`. With a `key` it joins an environment.
    pub(crate) fn start(
        (host, home, stamp): (&Rc<Host>, &str, MigrationId),
        (site, setup, trees): (Site, Setup, Trees),
        (own_files, key): (&OwnFiles, Option<u64>),
        job: Job,
    ) -> Result<(Rc<Self>, Agent)> {
        let environment =
            key.map(|key| host.environments.find_or_start((host, home, stamp), Kind { key, trees: trees.clone() })).transpose()?;
        let (is_idle, has_ended) = Default::default();
        let (own_trees, job, jobs) = (trees.clone(), Some(job).into(), 1.into());
        let seat =
            Rc::new(Self { id: stamp.group, trees: own_trees, environment: environment.clone().into(), job, jobs, is_idle, has_ended });
        let (own, program) = (seat.clone(), &host.node.programs.agent());
        let on_news = async move |news| own.pass_on(news).await;
        let (agent, files) = match environment {
            Some(environment) => {
                let (agent, files) = Agent::start_in(environment.add(&seat)?, program, on_news)?;
                seat.begin(&agent, stamp, (site, setup, trees)).map(|()| (agent, files))?
            }
            None => Agent::start(Some(site), program, setup, trees, own_files, on_news)?,
        };
        if let Some(files) = files {
            let (connection, own) = (relay::connect(host.clone(), home.to_owned(), stamp, files), seat.clone());
            spawn_local(async move { own.lose_files(&connection.await).await });
        }
        Ok((seat, agent))
    }

    /// Gives the agent a job.
    pub(crate) fn begin(&self, agent: &Agent, stamp: MigrationId, (site, setup, trees): (Site, Setup, Trees)) -> Result<()> {
        if self.environment.borrow().is_some() {
            agent.join(stamp)?;
        }
        agent.begin(Some(site), setup, trees)
    }

    /// One of its streams for files has ended: by an error, or because its server has.
    pub(crate) async fn lose_files(&self, result: &Result<()>) {
        self.has_ended.set(true);
        let job = self.job.borrow().clone();
        if let (Err(error), Some(job)) = (result, job) {
            let _ = job.events.send(Event::LinkLost(format!("{error:#}"))).await;
        }
    }

    /// The agent has been dismissed. It may be waiting for a lost home, which only the end of its environment stops.
    pub(crate) fn leave_environment(&self) {
        self.environment.take();
    }

    /// The agent has ended before its job could start. If the environment is the cause, the next job must get another one.
    pub(crate) fn close_environment(&self) {
        self.environment.borrow().iter().for_each(|environment| environment.close());
    }

    /// Whether another job has started its environment.
    pub(crate) fn has_joined(&self) -> bool {
        self.environment.borrow().as_ref().is_some_and(|environment| environment.id != self.id)
    }

    /// Gives a message of the agent to the job. For that, the end of its last process is the end of the agent.
    async fn pass_on(&self, news: Option<FromAgent>) {
        self.has_ended.update(|has_ended| has_ended || news.is_none());
        let Some(job) = self.job.borrow().clone() else { return };
        if news == Some(FromAgent::Idle) {
            self.is_idle.set(true);
        }
        let is_last = self.is_idle.get() && news == Some(FromAgent::Empty);
        if is_last {
            self.job.take();
        }
        for event in from_agent(&job.shortcut, news).into_iter().chain(is_last.then_some(Event::Agent(None))) {
            let _ = job.events.send(event).await;
        }
    }

    /// Whether the job has ended, and the agent waits for another one.
    pub(crate) fn is_idle(&self) -> bool {
        self.is_idle.get() && self.job.borrow().is_none() && !self.has_ended.get()
    }

    pub(crate) fn is_reused(&self) -> bool {
        self.jobs.get() > 1
    }
}

/// Whether a job mounts nothing in home's directories, and has no description that its kernel caches.
pub(crate) fn may_share(setup: &Setup, trees: &Trees) -> bool {
    let has_datagrams = !setup.datagrams.sockets.is_empty() || !setup.datagrams.others.is_empty();
    let has_names = has_datagrams || !setup.listeners.is_empty() || setup.channels.iter().any(|one| one.place.is_some());
    let has_locks = setup.served.iter().any(|file| file.cached);
    !trees.folders.is_empty() && setup.network.is_none() && !has_names && !has_locks
}

/// Whether a job neither needs nor leaves anything in its seat that differs between jobs, such as mounts and a network namespace.
pub(crate) fn is_plain(setup: &Setup, trees: &Trees) -> bool {
    // Other cgroups are bound into the namespace for the first job.
    let is_in_sys = setup.freezer.starts_with("/sys/");
    // Init would take the terminal, or become the parent.
    let has_ancestors = setup.ppid > 1 && (setup.sid > 1 || setup.tty.is_none());
    may_share(setup, trees) && is_in_sys && has_ancestors
}

/// The idle seats of a shim, by their numbers. There is at most one for each job that it has taken.
#[derive(Default)]
pub(crate) struct Seats(RefCell<BTreeMap<u64, (Rc<Seat>, Agent)>>);

impl Seats {
    /// Keeps an idle seat for [`IDLE_LIMIT`].
    pub(crate) fn park(host: &Rc<Host>, seat: Rc<Seat>, mut agent: Agent) {
        agent.disconnect_senders();
        let (host, id, jobs, needed) = (host.clone(), seat.id, seat.jobs.get(), host.node.needed.clone());
        host.seats.0.borrow_mut().insert(id, (seat, agent));
        spawn_local(async move {
            tokio::time::sleep(IDLE_LIMIT).await;
            let unused = host.seats.remove_if(id, |seat| seat.jobs.get() == jobs);
            if let Some((seat, agent)) = unused {
                let (ending, state_dir) = (agent.end(), host.node.config.state_dir.clone());
                seat.leave_environment();
                let end = move || {
                    ending.join();
                    mosix_files::node_cache::Store::remove_if_unused(&state_dir);
                };
                let _ = spawn_blocking(end).await;
            }
            drop(needed);
        });
    }

    /// Gives the seat `id` to `job`, if it is idle, and has these trees and the environment for this `key`.
    pub(crate) fn take(&self, id: u64, (trees, key): (&Trees, Option<u64>), job: &Job) -> Option<(Rc<Seat>, Agent)> {
        let key_of = |seat: &Seat| seat.environment.borrow().as_ref().map(|environment| environment.kind.key);
        let (seat, agent) = self.remove_if(id, |seat| seat.is_idle() && seat.trees == *trees && key_of(seat) == key)?;
        seat.job.replace(Some(job.clone()));
        seat.jobs.update(|jobs| jobs + 1);
        seat.is_idle.set(false);
        Some((seat, agent))
    }

    fn remove_if(&self, id: u64, is_wanted: impl Fn(&Seat) -> bool) -> Option<(Rc<Seat>, Agent)> {
        self.0.borrow_mut().extract_if(id..=id, |_, (seat, _)| is_wanted(seat)).next().map(|(_, idle)| idle)
    }
}
