//! The jobs of this node as `status`, `doctor`, `guests` and `leave` report them.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use mosix_api::control::GuestRow;
use mosix_api::job_calls::Uncollected;
use mosix_api::stored::ledger::State;
use mosix_keeper::store::output::{Log, delivered};
use mosix_policy::Stance;
use mosix_sys::procfs;
use tokio::sync::Semaphore;

use super::condition::Condition;
use super::disk::{Disk, Job};
use super::{Caller, Jobs, blocking, directories, tasks};

/// Maximum wait for `jobs.dir`: `status` must answer even if that disk does not.
const DISK_TIMEOUT: Duration = Duration::from_secs(5);
/// Bounds the threads that wait for such a disk.
static READERS: Semaphore = Semaphore::const_new(4);

async fn read_disk<T: Send + 'static>(jobs: &Jobs, read: impl FnOnce(Disk) -> T + Send + 'static) -> Result<T> {
    let reading = async {
        let permit = READERS.acquire().await?;
        blocking(&jobs.disk, move |disk| {
            let _permit = permit;
            Ok(read(disk))
        })
        .await
    };
    tokio::time::timeout(DISK_TIMEOUT, reading).await.ok().context("the disk of `jobs.dir` does not answer")?
}

/// The names of the jobs in each condition, except those that are being saved or resumed.
pub(crate) async fn by_condition(jobs: &Jobs) -> Result<BTreeMap<Condition, Vec<String>>> {
    let limit = tasks::output_bytes(jobs);
    let were_busy = jobs.busy.borrow().clone();
    let found = read_disk(jobs, move |disk| {
        let (intact, damaged) = disk.scan_live();
        let condition = |job: &Job| Condition::read(job, limit).map_or(Condition::Damaged, |(condition, _)| condition);
        let intact = intact.into_iter().filter(Job::is_here).map(|job| (condition(&job), job.record.name));
        let ended = disk.ended_names().into_iter().map(|name| (Condition::Ended, name));
        intact.chain(ended).chain(damaged.into_iter().map(|job| (Condition::Damaged, job.name))).collect::<Vec<_>>()
    });
    let mut names = BTreeMap::<_, Vec<_>>::new();
    for (condition, name) in found.await? {
        // A job that cannot resume is tried again and again, and stays a trouble meanwhile.
        if condition == Condition::CannotResume || !(were_busy.contains(&name) || jobs.is_busy(&name)) {
            names.entry(condition).or_default().push(name);
        }
    }
    Ok(names)
}

/// The running jobs that were started on other nodes.
pub(crate) async fn guests(jobs: &Jobs) -> Result<Vec<GuestRow>> {
    let mut rows: Vec<GuestRow> = read_disk(jobs, |disk| disk.live().iter().filter_map(guest_row).collect()).await?;
    rows.retain(|row| row.home != jobs.node.config.name);
    Ok(rows)
}

fn guest_row(job: &Job) -> Option<GuestRow> {
    let (origin, _) = job.record.name.rsplit_once('-').filter(|_| *job.state() == State::Running)?;
    let pid = super::disk::first_process(&job.folder)?;
    let resumed = job.folder.with_socket(std::fs::metadata).and_then(|socket| socket.modified()).ok()?;
    Some(GuestRow {
        pid,
        home: origin.to_owned(),
        home_pid: procfs::innermost_pid(pid)?,
        command: format!("{} (job {})", procfs::text(pid, "comm").ok()?.trim_end(), job.record.name),
        uid: job.record.uid,
        since_s: resumed.elapsed().unwrap_or_default().as_secs_f64(),
        rss_bytes: procfs::resident_bytes(pid).unwrap_or(0),
    })
}

pub(crate) fn is_drained(jobs: &Jobs) -> bool {
    jobs.rules.ordered() != Stance::Open || jobs.shims.is_stopping.get()
}

pub(crate) async fn uncollected(jobs: &Jobs, caller: Caller) -> Result<Uncollected> {
    ensure!(caller.uid == 0, "only root may list the results of all users");
    let node = jobs.node.config.name.clone();
    blocking(&jobs.disk, move |disk| {
        let mut found = Uncollected::default();
        for job in disk.all() {
            let name = job.record.name.clone();
            if job.is_here() {
                found.directories.insert(name.clone(), directories::unfetched(&job));
                if delivered(&job.folder) < Log::open(&job.folder)?.end {
                    found.output.insert(name);
                }
            } else if job.record.taken.iter().any(|taken| taken.node == node) {
                found.taken_away.insert(name);
            }
        }
        Ok(found)
    })
    .await
}
