//! An *environment* is an agent with its namespaces, its mount of home's directories and their cache. It runs one job at a time.
//!
//! That of a placed job is kept when the job has exited, and the next job of the burst starts in it. A job that is killed by home, recalled or moved
//! on takes its environment with it, so it affects no other job.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use anyhow::Result;
use mosix_commit::MigrationId;
use mosix_files::protocol::CACHED;
use mosix_protocol::agent::extension::{self, Extension};
use mosix_protocol::agent::{FromAgent, Setup, Site, Trees};
use mosix_runtime::agent::{Agent, OwnFiles};
use tokio::sync::mpsc;
use tokio::task::{spawn_blocking, spawn_local};

use crate::Host;
use crate::channels::data_path::{DataPath, from_agent};
use crate::files::relay;
use crate::task::Event;

/// An environment without a job ends after this time.
const IDLE_LIMIT: Duration = Duration::from_secs(5);

/// The task of an environment's present job.
#[derive(Clone)]
pub(crate) struct Job {
    pub(crate) events: mpsc::Sender<Event>,
    pub(crate) shortcut: Rc<DataPath>,
}

pub(crate) struct Environment {
    /// The group number of its first job.
    id: u64,
    trees: Trees,
    job: RefCell<Option<Job>>,
    /// Number of jobs that it has begun.
    jobs: Cell<u64>,
    /// The agent has announced that it stays.
    is_idle: Cell<bool>,
    has_ended: Cell<bool>,
}

impl Environment {
    /// Starts an agent for `job`, and connects it to the files of `home`.
    pub(crate) fn start(
        (host, home, stamp): (&Rc<Host>, &str, MigrationId),
        (site, setup, trees): (Site, Setup, Trees),
        own_files: &OwnFiles,
        job: Job,
    ) -> Result<(Rc<Self>, Agent)> {
        let (is_idle, has_ended) = Default::default();
        let environment =
            Rc::new(Self { id: stamp.group, trees: trees.clone(), job: Some(job).into(), jobs: 1.into(), is_idle, has_ended });
        let own = environment.clone();
        let (agent, files) =
            Agent::start_at(Some(site), &host.node.agent_program, setup, trees, own_files, async move |news| own.pass_on(news).await)?;
        if let Some(files) = files {
            let (connection, own) = (relay::connect(host.clone(), home.to_owned(), stamp, files), environment.clone());
            spawn_local(async move {
                let result = connection.await;
                own.has_ended.set(true);
                let job = own.job.borrow().clone();
                if let (Err(error), Some(job)) = (result, job) {
                    let _ = job.events.send(Event::LinkLost(format!("{error:#}"))).await;
                }
            });
        }
        Ok((environment, agent))
    }

    /// Gives a message of the agent to the job. For that, the end of its last process is the end of the agent.
    async fn pass_on(&self, news: Option<FromAgent>) {
        self.has_ended.update(|has_ended| has_ended || news.is_none());
        let Some(job) = self.job.borrow().clone() else { return };
        if matches!(&news, Some(FromAgent::Data { id: extension::CHANNEL, bytes }) if Extension::decode(bytes) == Some(Extension::Idle)) {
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

/// Whether a job neither needs nor leaves anything in its environment that differs between jobs, such as mounts and a network namespace.
pub(crate) fn is_plain(setup: &Setup, trees: &Trees) -> bool {
    let has_datagrams = !setup.datagrams.sockets.is_empty() || !setup.datagrams.others.is_empty();
    let has_names = has_datagrams || !setup.listeners.is_empty() || setup.channels.iter().any(|one| one.place.is_some());
    // Other cgroups are bound into the namespace for the first job.
    let is_in_sys = setup.freezer.starts_with("/sys/");
    // Init would take the terminal, or become the parent.
    let has_ancestors = setup.ppid > 1 && (setup.sid > 1 || setup.tty.is_none());
    let has_locks = setup.served.iter().any(|file| file.access & CACHED != 0);
    !trees.folders.is_empty() && setup.network.is_none() && !has_names && is_in_sys && has_ancestors && !has_locks
}

/// The idle environments of a shim, by their numbers. There is at most one for each job that it has taken.
#[derive(Default)]
pub(crate) struct Environments(RefCell<BTreeMap<u64, (Rc<Environment>, Agent)>>);

impl Environments {
    /// Keeps an idle environment for [`IDLE_LIMIT`].
    pub(crate) fn park(host: &Rc<Host>, environment: Rc<Environment>, mut agent: Agent) {
        agent.disconnect_senders();
        let (host, id, jobs, needed) = (host.clone(), environment.id, environment.jobs.get(), host.node.needed.clone());
        host.environments.0.borrow_mut().insert(id, (environment, agent));
        spawn_local(async move {
            tokio::time::sleep(IDLE_LIMIT).await;
            let unused = host.environments.remove_if(id, |environment| environment.jobs.get() == jobs);
            if let Some((ending, state_dir)) = unused.map(|(_, agent)| (agent.end(), host.node.config.state_dir.clone())) {
                let end = move || {
                    ending.join();
                    mosix_files::node_cache::Store::remove_if_unused(&state_dir);
                };
                let _ = spawn_blocking(end).await;
            }
            drop(needed);
        });
    }

    /// Gives the environment `id` to `job`, if it is idle and has these trees.
    pub(crate) fn take(&self, id: u64, trees: &Trees, job: &Job) -> Option<(Rc<Environment>, Agent)> {
        let (environment, agent) = self.remove_if(id, |environment| environment.is_idle() && environment.trees == *trees)?;
        environment.job.replace(Some(job.clone()));
        environment.jobs.update(|jobs| jobs + 1);
        environment.is_idle.set(false);
        Some((environment, agent))
    }

    fn remove_if(&self, id: u64, is_wanted: impl Fn(&Environment) -> bool) -> Option<(Rc<Environment>, Agent)> {
        self.0.borrow_mut().extract_if(id..=id, |_, (environment, _)| is_wanted(environment)).next().map(|(_, idle)| idle)
    }
}
