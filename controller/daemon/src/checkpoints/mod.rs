//! Processes that are saved again and again, so that they go on when their node or their home is lost.
//!
//! * [`jobs`] knows what is wanted, also after a restart of the daemon, and when the next checkpoint is due.
//! * [`folder`] numbers checkpoints and removes old ones.
//! * [`copies`] sends them to another node, and takes those of others.
//! * [`restart`] has a lost process go on.
//! * [`schedules`] lets them continue after a job was parked or handed over.
//!
//! One process of each user is saved at a time: the disk would be slower for two, but no user must wait for another.

mod copies;
mod folder;
mod jobs;
mod restart;
mod schedules;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, bail};
pub(crate) use copies::take;
use folder::Bounds;
use jobs::left_for;
use mosix_api::checkpoint::{CRIU_LINK, Checkpoint, Last, Plan, newest};
use mosix_api::control::Reply;
use mosix_api::stored::node::PeriodicJob;
use mosix_config::Config;
use mosix_scheduler::{Node, Scheduler, moves, process};
use mosix_sys::procfs::innermost_pid;
pub(crate) use restart::lost;
use tokio::sync::Notify;
use tokio::task::{spawn_blocking, spawn_local};

use crate::shims::Shims;
use crate::{service, state_file};

const FILE: &str = "checkpoints.json";
const FOLDER: &str = "checkpoints";
/// Maximum number of one user's periodic checkpoints. Root may have any number.
const MAX_JOBS: usize = 1000;
/// How often it is noticed that one has ended: it must not go on after the machine was restarted.
const LOOK: Duration = Duration::from_secs(2);
/// Between the end of a process and its reason.
const SETTLING: Duration = Duration::from_millis(500);
/// Longest wait for the sample that shows how a process has ended.
const STATUS_WAIT: Duration = Duration::from_secs(5);
/// The checkpoints of a process that was killed or could not be restored are kept so long.
const KEPT_DAYS: u64 = 7;
/// How often these, and folders that nobody uses, are looked at.
const SWEEP: Duration = Duration::from_secs(3600);
/// The rule under which failures are told.
const RULE: &str = "checkpoint";

/// All about them that the daemon knows.
pub(crate) struct Checkpoints {
    node: Rc<Node>,
    scheduler: Rc<Scheduler>,
    shims: Rc<Shims>,
    path: PathBuf,
    /// Has the folders of those for whom none was named.
    base: PathBuf,
    jobs: RefCell<Vec<PeriodicJob>>,
    /// The process that is being saved, by user.
    saving: RefCell<BTreeMap<u32, i32>>,
    /// Names of the jobs whose checkpoints could not continue, and since when.
    discontinued: RefCell<BTreeMap<String, Instant>>,
    /// Why the file could not be read. It is not written then.
    damage: Option<String>,
    /// One who writes it at a time.
    writing: tokio::sync::Mutex<()>,
    changed: Notify,
}

impl Checkpoints {
    /// The owners of the processes that are restarted after a loss. From then on those belong to no login session.
    pub(crate) fn users_with_restarts(&self) -> Vec<u32> {
        let jobs = self.jobs.borrow();
        jobs.iter().filter(|job| job.plan.restart && job.is_active()).filter_map(|job| self.shims.owner(job.plan.pid)).collect()
    }

    /// Those that the daemon before has left.
    pub(crate) fn open(scheduler: &Rc<Scheduler>, shims: &Rc<Shims>) -> Self {
        let (node, scheduler) = (scheduler.node.clone(), scheduler.clone());
        let config = &node.config;
        let path = service::folder(config).join(FILE);
        let (jobs, damage) = match jobs::load(&path, &state_file::boot_id()) {
            Ok(jobs) => (jobs, None),
            Err(error) => {
                let why = format!("{} cannot be used: {error:#}. Repair or delete it, then run `mosixctl renew`", path.display());
                tracing::error!("periodic checkpoints are disabled: {why}");
                (Vec::new(), Some(why))
            }
        };
        let base = service::folder(config).join(FOLDER);
        Self {
            node,
            scheduler,
            shims: shims.clone(),
            path,
            base,
            jobs: RefCell::new(jobs),
            saving: RefCell::default(),
            discontinued: RefCell::default(),
            damage,
            writing: tokio::sync::Mutex::default(),
            changed: Notify::new(),
        }
    }

    /// The directory of a process for which none was named. Another home's process with that PID may have a copy here.
    fn default_dir(&self, pid: i32) -> PathBuf {
        self.base.join(format!("{}-{pid}", self.node.identity.name()))
    }

    /// Keeps what is wanted now.
    async fn save(&self) -> Result<()> {
        if let Some(why) = &self.damage {
            bail!("{why}");
        }
        let _turn = self.writing.lock().await;
        let (kept, path) = (jobs::to_store(&state_file::boot_id(), &self.jobs.borrow()), self.path.clone());
        spawn_blocking(move || state_file::save(&path, &kept)).await?
    }

    /// Changes what is known of one, if that is still there, and keeps it.
    async fn update(&self, pid: i32, change: impl FnOnce(&mut PeriodicJob)) {
        if let Some(job) = self.jobs.borrow_mut().iter_mut().find(|job| job.plan.pid == pid) {
            change(job);
        }
        self.changed.notify_one();
        if let Err(error) = self.save().await {
            tracing::warn!("a restart of mosixd will forget when process {pid} was saved: {error:#}");
        }
    }

    async fn remove(&self, pid: i32) -> Result<()> {
        self.jobs.borrow_mut().retain(|job| job.plan.pid != pid);
        self.changed.notify_one();
        self.save().await
    }
}

pub(crate) fn now_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
}

/// Saves whoever is due, as long as the daemon lives.
pub(crate) async fn run(own: Rc<Checkpoints>) {
    restart::after_boot(&own);
    link_criu(&own.node.config);
    let mut swept = None::<Instant>;
    loop {
        if swept.is_none_or(|at| at.elapsed() >= SWEEP) {
            swept = Some(Instant::now());
            sweep(&own).await;
        }
        drop_ended(&own).await;
        let now = now_ms();
        // A process that is being parked is frozen, or is about to be.
        let earliest = |job: &PeriodicJob| if own.shims.is_pinned(job.plan.pid) { now + LOOK.as_millis() as u64 } else { 0 };
        let is_ready = |job: &&PeriodicJob| job.is_active() && !own.saving.borrow().contains_key(&job.uid);
        let next = own.jobs.borrow().iter().filter(is_ready).map(|job| (job.due_ms(now).max(earliest(job)), job.plan.pid, job.uid)).min();
        let pause = match next {
            Some((due, pid, uid)) if due <= now => {
                own.saving.borrow_mut().insert(uid, pid);
                let own = own.clone();
                spawn_local(async move {
                    save_again(&own, pid).await;
                    own.saving.borrow_mut().remove(&uid);
                    own.changed.notify_one();
                });
                continue;
            }
            // Also earlier, for one that has ended.
            Some((due, ..)) => Duration::from_millis(due - now).min(LOOK),
            None => SWEEP,
        };
        let _ = tokio::time::timeout(pause, own.changed.notified()).await;
    }
}

/// Tells `mosixctl restore` which CRIU this node has.
fn link_criu(config: &Config) {
    let link = config.control_socket.with_file_name(CRIU_LINK);
    if link.is_symlink() {
        let _ = std::fs::remove_file(&link);
    }
    if let Err(error) = config.criu().and_then(|criu| Ok(std::os::unix::fs::symlink(std::path::absolute(criu)?, &link)?)) {
        tracing::warn!("cannot create the link {}: {error:#}", link.display());
    }
}

/// Removes the checkpoints that have been kept long enough.
async fn sweep(own: &Checkpoints) {
    let is_over = |job: &&PeriodicJob| job.kept_until_ms.is_some_and(|until| until <= now_ms());
    let over: Vec<Plan> = own.jobs.borrow().iter().filter(is_over).map(|job| job.plan.clone()).collect();
    for plan in over {
        forget(own, &plan).await;
    }
    let (base, used) = (own.base.clone(), own.jobs.borrow().iter().map(|job| job.plan.dir.clone()).collect::<Vec<_>>());
    drop(spawn_blocking(move || folder::remove_forgotten(&base, &used)));
}

/// Notes how saved processes have ended; to be called with each sample.
pub(crate) fn take_sample(own: &Checkpoints) {
    let sample = own.scheduler.sample();
    for job in own.jobs.borrow_mut().iter_mut() {
        let ended = sample.ended.iter().find(|ended| job.process.is(ended.pid, ended.start_time_ns));
        job.status = ended.map(|ended| ended.exit_code).or(job.status);
    }
}

/// Who has ended is saved no more.
async fn drop_ended(own: &Checkpoints) {
    let has_ended =
        |job: &&PeriodicJob| job.is_active() && !process::lives(&job.process) && own.saving.borrow().get(&job.uid) != Some(&job.plan.pid);
    let ended = || -> Vec<PeriodicJob> { own.jobs.borrow().iter().filter(has_ended).cloned().collect() };
    let began = Instant::now();
    // The shim may be about to say that one is lost.
    let must_wait =
        |job: &PeriodicJob| job.plan.restart && began.elapsed() < SETTLING || job.status.is_none() && began.elapsed() < STATUS_WAIT;
    while ended().iter().any(must_wait) {
        tokio::time::sleep(SETTLING).await;
    }
    for job in ended() {
        // Those that end because the machine is stopped go on after its start.
        if job.plan.restart && service::is_one() && service::is_shutdown().await {
            return std::future::pending().await;
        }
        match job.bad_end() {
            Some(why) => keep(own, &job.plan, RULE, &why).await,
            None => forget(own, &job.plan).await,
        }
    }
}

/// A process has ended for this reason, and its work may still be wanted. The event has this rule.
async fn keep(own: &Checkpoints, plan: &Plan, rule: &str, why: &str) {
    let is_own = plan.dir.starts_with(&own.base);
    let time = if is_own { format!(" for {KEPT_DAYS} days") } else { String::new() };
    let text = format!("{why}. Its checkpoints are kept{time}: root can run `mosixctl restore {}`", plan.dir.display());
    tracing::warn!(pid = plan.pid, "{text}");
    let uid = own.jobs.borrow().iter().find(|job| job.plan.pid == plan.pid).map(|job| job.uid);
    own.scheduler.remember_for(uid, rule, Some(plan.pid as u64), text.clone());
    if !is_own {
        return forget(own, plan).await;
    }
    let until_ms = now_ms() + KEPT_DAYS * 24 * 3_600_000;
    own.update(plan.pid, |job| (job.is_lost, job.kept_until_ms, job.error) = (false, Some(until_ms), Some(text))).await;
}

async fn forget(own: &Checkpoints, plan: &Plan) {
    if let Err(error) = own.remove(plan.pid).await {
        tracing::warn!("process {} has exited, but mosixd cannot record that on disk: {error:#}", plan.pid);
    }
    remove_own(own, plan).await;
}

/// The processes whose last checkpoint, or its copy, has failed.
pub(crate) fn failing(own: &Checkpoints) -> Vec<i32> {
    let fails = |job: &&PeriodicJob| job.is_active() && (job.error.is_some() || job.not_copied.is_some());
    own.jobs.borrow().iter().filter(fails).map(|job| job.plan.pid).collect()
}

/// Nobody needs its checkpoints any more. A folder that somebody has named stays.
async fn remove_own(own: &Checkpoints, plan: &Plan) {
    if !plan.dir.starts_with(&own.base) {
        return;
    }
    let pid = saved_pid(plan).await;
    let dir = plan.dir.clone();
    if let Ok(Err(error)) = spawn_blocking(move || std::fs::remove_dir_all(dir)).await {
        tracing::warn!("cannot remove {}: {error}", plan.dir.display());
    }
    if let Some(other) = &plan.copy_to
        && let Err(error) = copies::forget(&own.node, other, plan.dir.clone(), pid).await
    {
        tracing::info!("{other} keeps {} for some weeks: {error:#}", plan.dir.display());
    }
}

/// The PID of a process in its checkpoints, which is another one than on this node if its job has a PID namespace.
async fn saved_pid(plan: &Plan) -> i32 {
    let dir = plan.dir.clone();
    let saved = spawn_blocking(move || Checkpoint::read(&newest(&dir)).ok()).await;
    saved.ok().flatten().map_or(plan.pid, |saved| saved.pid)
}

async fn save_again(own: &Rc<Checkpoints>, pid: i32) {
    let Some(job) = own.jobs.borrow().iter().find(|job| job.plan.pid == pid).cloned() else { return };
    let result = save(own, job.uid, &job.plan).await;
    let tried_ms = now_ms();
    let (last, error, not_copied) = match result {
        Ok((last, copied)) => (Some(last), None, copied.err()),
        Err(error) => (job.last, Some(format!("{error:#}")), job.not_copied.clone()),
    };
    // It ends just now, or is lost.
    if !process::lives(&job.process) || own.jobs.borrow().iter().any(|job| job.plan.pid == pid && job.is_lost) {
        return;
    }
    for (what, why, before) in
        [("the process was not saved", &error, &job.error), ("its checkpoint was not copied", &not_copied, &job.not_copied)]
    {
        // Once for each reason.
        if let Some(why) = why.as_ref().filter(|_| why != before) {
            tracing::warn!(pid, "{what}: {why}");
            own.scheduler.remember(RULE, Some(pid as u64), format!("{what}: {why}"));
        }
    }
    let change = |job: &mut PeriodicJob| (job.tried_ms, job.last, job.error, job.not_copied) = (tried_ms, last, error, not_copied);
    own.update(pid, change).await;
}

/// Makes the next checkpoint. Inside: what became of its copy.
async fn save(own: &Rc<Checkpoints>, uid: u32, plan: &Plan) -> Result<(Last, Result<(), String>)> {
    let request = moves::copy(&own.scheduler, plan.pid);
    let left = left_for(&own.jobs.borrow(), uid, plan.pid, own.node.config.checkpoints.user_mib << 20);
    let (dir, bounds, needed) = (plan.dir.clone(), Bounds::of(plan).at_most(left), request.memory_bytes);
    let home = own.node.identity.name().to_owned();
    let pid = innermost_pid(plan.pid).context("the process has exited")?;
    let number = spawn_blocking(move || {
        folder::expect_of(&dir, &home, pid)?;
        folder::make_room(&dir, bounds, needed)
    });
    let number = number.await??;
    let saved = own.shims.checkpoint(plan.pid, plan.dir.join(number.to_string()), request).await?;
    let dir = plan.dir.clone();
    spawn_blocking(move || folder::remove_old(&dir, bounds, 0)).await??;
    let copied = match &plan.copy_to {
        Some(other) => copies::send(&own.node, other, plan, number, bounds)
            .await
            .map_err(|error| format!("{other} has no copy of the last checkpoint: {error:#}")),
        None => Ok(()),
    };
    Ok((Last { number, time_ms: saved.time_ms, bytes: saved.bytes }, copied))
}

/// Saves a process now, and again and again if that works.
pub(crate) async fn begin(own: &Rc<Checkpoints>, uid: u32, mut plan: Plan) -> Result<Reply> {
    let pid = plan.pid;
    let owner = own.shims.owner(pid).with_context(|| format!("there is no process {pid} here"))?;
    if uid != 0 {
        if uid != owner {
            bail!("process {pid} belongs to user {owner}: only that user and root may checkpoint it");
        }
        if own.node.config.checkpoints.user_mib == 0 {
            bail!("only root may create checkpoints on this node (`checkpoints.user_mib`)");
        }
        if !plan.dir.as_os_str().is_empty() {
            bail!("only root may name a directory: a user who can modify a checkpoint could gain root privileges");
        }
        if own.jobs.borrow().iter().any(|job| job.plan.pid == pid && job.uid != uid && job.kept_until_ms.is_none()) {
            bail!("root already checkpoints process {pid}: see `mosixctl checkpoint`");
        }
        // Nobody else could restore it.
        plan.restart = true;
    }
    if plan.dir.as_os_str().is_empty() {
        plan.dir = own.default_dir(pid);
    }
    if !plan.dir.is_absolute() {
        bail!("{} is not an absolute path", plan.dir.display());
    }
    if let Some(why) = &own.damage {
        bail!("{why}");
    }
    if plan.every_s == 0 || plan.keep == 0 {
        bail!("--keep must be at least 1, and --every at least 1 s");
    }
    if let Some(name) = &plan.copy_to {
        own.node.id_of(name).with_context(|| format!("there is no node {name}: `mosixctl status` lists them"))?;
        if name == own.node.identity.name() {
            bail!("{name} is this node: --copy-to needs another node");
        }
    }
    let process = process::with_pid(pid).with_context(|| format!("there is no process {pid} here"))?;
    if own.jobs.borrow().iter().any(|job| job.plan.dir == plan.dir && job.plan.pid != pid) {
        bail!("another process is saved in {}: use another directory", plan.dir.display());
    }
    if uid != 0 && own.jobs.borrow().iter().filter(|job| job.uid == uid).count() >= MAX_JOBS {
        bail!("limit of {MAX_JOBS} periodic checkpoints reached: `mosixctl checkpoint` lists them");
    }
    let saved = save(own, uid, &plan).await;
    if saved.is_err() {
        // If it is empty, it was made just now.
        let _ = std::fs::remove_dir(&plan.dir);
    }
    let (last, copied) = saved.with_context(|| format!("process {pid} was not saved and runs on"))?;
    // A restart would be a second copy of a parked job.
    if own.shims.is_pinned(pid) || !process::lives(&process) {
        bail!("process {pid} was saved once, but has exited, runs another program, or is being parked: try again");
    }
    let job = PeriodicJob { last: Some(last), not_copied: copied.err(), tried_ms: now_ms(), ..PeriodicJob::new(plan, process, uid) };
    let row = job.row();
    {
        let mut jobs = own.jobs.borrow_mut();
        jobs.retain(|job| job.plan.pid != pid);
        jobs.push(job);
    }
    own.changed.notify_one();
    own.save().await.context("the periodic checkpoint lasts only until mosixd is restarted")?;
    Ok(Reply::Checkpoints { plans: vec![row] })
}

/// All, by pid. User `uid` sees the directories and errors only of their own.
pub(crate) fn list(own: &Checkpoints, uid: u32) -> Reply {
    let row = |job: &PeriodicJob| {
        let mut row = job.row();
        if ![0, job.uid].contains(&uid) && own.shims.owner(job.plan.pid).filter(|_| process::lives(&job.process)) != Some(uid) {
            (row.plan.dir, row.error) = (PathBuf::new(), row.error.map(|_| "only its user and root can see the error".into()));
        }
        row
    };
    let mut plans: Vec<_> = own.jobs.borrow().iter().map(row).collect();
    plans.sort_by_key(|row| row.plan.pid);
    Reply::Checkpoints { plans }
}

/// Saves a process no more.
pub(crate) async fn end(own: &Checkpoints, uid: u32, pid: i32) -> Result<Reply> {
    let job = own.jobs.borrow().iter().find(|job| job.plan.pid == pid).cloned();
    let job = job.with_context(|| format!("process {pid} has no periodic checkpoint: `mosixctl checkpoint` lists them"))?;
    if uid != 0 && uid != job.uid {
        bail!("user {} started this periodic checkpoint: only that user and root may stop it", job.uid);
    }
    own.remove(pid).await?;
    remove_own(own, &job.plan).await;
    Ok(Reply::Done)
}
