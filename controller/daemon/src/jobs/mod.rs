//! Jobs that have left their shells. The daemon alone writes their records, and keeps nothing in memory that a crash could lose. [`mosix_keeper`]
//! does the work on processes.
//!
//! | module | subject |
//! |---|---|
//! | [`list`], [`actions`] | `mosixctl jobs`, `logs`, `attach`, `wait`, `kill` and `fetch` |
//! | [`condition`], [`overview`] | which jobs are stuck, guests, or tied to this node |
//! | [`departure`], [`handover`] | parks a job or hands it over, after [`gather`] has brought it home |
//! | [`drain`] | does that with all jobs at once |
//! | [`saving`], [`resumption`] | the steps into and out of images, for one job or several |
//! | [`start`] | a job that begins under a keeper |
//! | [`arrival`] | accepts a job of another node |
//! | [`directories`] | the directories that it takes along |
//! | [`protection`] | continues its periodic checkpoints |
//! | [`upkeep`] | completes what a crash or a reboot has interrupted |
//! | [`peers`], [`tasks`], [`disk`] | other nodes, helper processes, `jobs.dir` |

pub(crate) mod actions;
pub(crate) mod arrival;
pub(crate) mod condition;
pub(crate) mod departure;
pub(crate) mod directories;
mod disk;
pub(crate) mod drain;
mod gather;
mod handover;
mod interrupts;
pub(crate) mod list;
pub(crate) mod overview;
pub(crate) mod peers;
pub(crate) mod protection;
mod resumption;
mod saving;
mod sessions;
pub(crate) mod shutdown;
pub(crate) mod start;
mod tasks;
pub(crate) mod upkeep;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use disk::Disk;
use mosix_api::stored::job::Record;
use mosix_protocol::local::MoveError;
use mosix_scheduler::{Node, Scheduler};
use tokio::sync::{Mutex, Notify};

use crate::checkpoints::Checkpoints;
use crate::recorder::Recorder;
use crate::rules::Rules;
use crate::shims::Shims;

/// The jobs of this node.
pub(crate) struct Jobs {
    node: Rc<Node>,
    scheduler: Rc<Scheduler>,
    shims: Rc<Shims>,
    rules: Rc<Rules>,
    recorder: Rc<Recorder>,
    checkpoints: Rc<Checkpoints>,
    disk: Disk,
    /// Only the holder of a job's [`Claim`] changes its record.
    busy: RefCell<BTreeSet<String>>,
    /// PID and start time of the living processes that were brought home to be saved. They stay jobs for a drain, whoever owns them.
    gathered: RefCell<BTreeSet<(i32, u64)>>,
    /// By user: held by an offer that brings directories, because a failed one empties them.
    unpacking: RefCell<BTreeMap<u32, Arc<Mutex<()>>>>,
    /// Held by a drain.
    draining: Mutex<()>,
    /// A claim has ended.
    changed: Notify,
    /// There may be work for [`upkeep`].
    due: Notify,
    /// Since the last round of [`upkeep`].
    has_opened: Cell<bool>,
    /// [`upkeep`] has rounds every few seconds, because jobs run.
    is_watching: Cell<bool>,
    /// Begins those rounds.
    has_started: Notify,
    sessions: sessions::Sessions,
    interrupts: RefCell<interrupts::Interrupts>,
}

/// Who asks.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Caller {
    pub(crate) uid: u32,
    /// `None` on another node.
    pub(crate) pid: Option<i32>,
}

impl Caller {
    fn may_use(self, owner: u32) -> bool {
        [0, owner].contains(&self.uid)
    }

    fn expect_owner(self, owner: u32) -> Result<()> {
        ensure!(self.may_use(owner), "the job belongs to user {owner}: only that user and root may use it");
        Ok(())
    }
}

impl Jobs {
    pub(crate) fn new(
        scheduler: &Rc<Scheduler>,
        shims: &Rc<Shims>,
        rules: &Rc<Rules>,
        checkpoints: &Rc<Checkpoints>,
        recorder: &Rc<Recorder>,
    ) -> Self {
        Self {
            node: scheduler.node.clone(),
            scheduler: scheduler.clone(),
            shims: shims.clone(),
            rules: rules.clone(),
            recorder: recorder.clone(),
            checkpoints: checkpoints.clone(),
            disk: Disk::new(&scheduler.node.config),
            busy: RefCell::default(),
            gathered: RefCell::default(),
            unpacking: RefCell::default(),
            draining: Mutex::default(),
            changed: Notify::new(),
            due: Notify::new(),
            has_opened: Cell::new(false),
            is_watching: Cell::new(false),
            has_started: Notify::new(),
            sessions: sessions::Sessions::default(),
            interrupts: RefCell::default(),
        }
    }

    /// Resumes the jobs that a drain has parked.
    pub(crate) fn node_has_opened(&self) {
        self.has_opened.set(true);
        self.due.notify_one();
    }

    /// A job has begun to run.
    pub(crate) fn watch(&self) {
        if !self.is_watching.replace(true) {
            self.has_started.notify_one();
        }
    }

    fn claim(&self, name: &str) -> Result<Claim<'_>> {
        let is_free = self.busy.borrow_mut().insert(name.to_owned());
        ensure!(is_free, MoveError::transient(format!("job {name} is being saved or resumed: try again")));
        Ok(Claim { jobs: self, name: name.to_owned() })
    }

    async fn claim_within(&self, name: &str, patience: Duration) -> Result<Claim<'_>> {
        let freed = async {
            while self.is_busy(name) {
                self.changed.notified().await;
            }
        };
        let _ = tokio::time::timeout(patience, freed).await;
        self.claim(name)
    }

    fn is_busy(&self, name: &str) -> bool {
        self.busy.borrow().contains(name)
    }

    /// For the log and `mosixctl events`.
    fn note(&self, job: &Record, what: &str) {
        let text = format!("job {} {}", job.name, mosix_api::format::clean(what));
        tracing::info!("{text}");
        self.scheduler.remember_for(Some(job.uid), "job", None, text);
    }
}

/// The right to change a job.
struct Claim<'a> {
    jobs: &'a Jobs,
    name: String,
}

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        self.jobs.busy.borrow_mut().remove(&self.name);
        self.jobs.changed.notify_waiters();
    }
}

/// Runs `work` with a copy of `value` on a helper thread.
async fn blocking<V: Clone + Send + 'static, T: Send + 'static>(
    value: &V,
    work: impl FnOnce(V) -> Result<T> + Send + 'static,
) -> Result<T> {
    let value = value.clone();
    tokio::task::spawn_blocking(|| work(value)).await?
}
