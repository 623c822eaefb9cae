//! What becomes of jobs when the machine shuts down. They belong to no unit, so systemd would end them only after NFS and the network.

use std::time::Duration;

use anyhow::Result;
use mosix_api::jobs::Stream;
use mosix_api::stored::ledger::State;
use mosix_keeper::links::Examination;
use mosix_keeper::results;
use mosix_keeper::scope::Table;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::actions::signal_processes;
use super::disk::{Disk, Job};
use super::{Jobs, blocking};

/// How long a job may take to exit, as a login session may by default.
pub(crate) const STOP_TIMEOUT: Duration = Duration::from_secs(90);
const KILL_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Terminates the running jobs, and waits for them. Those with retries start again after the boot.
pub(crate) async fn stop_running(jobs: &Jobs) {
    jobs.shims.is_stopping.set(true);
    for (signal, timeout) in [(Signal::SIGTERM, STOP_TIMEOUT), (Signal::SIGKILL, KILL_TIMEOUT)] {
        let stopping = async {
            let running = blocking(&jobs.disk, move |disk| signal_all(&disk, signal)).await?;
            while running.iter().any(|job| job.folder.has_keeper()) {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            anyhow::Ok(())
        };
        if let Ok(result) = tokio::time::timeout(timeout, stopping).await {
            return result.unwrap_or_else(|error| tracing::warn!("cannot stop the jobs: {error:#}"));
        }
    }
}

fn signal_all(disk: &Disk, signal: Signal) -> Result<Vec<Job>> {
    let (table, mut running) = (Table::read(None)?, disk.live());
    running.retain(|job| {
        let is_told = job.keeper().is_some_and(|keeper| kill(Pid::from_raw(keeper), Signal::SIGTERM).is_ok());
        // An interactive shell ignores SIGTERM.
        let hangup = job.record.streams.contains(&Stream::Terminal).then_some(Signal::SIGHUP);
        is_told && [signal].into_iter().chain(hangup).all(|signal| signal_processes(job, &table, signal, None).is_ok())
    });
    Ok(running)
}

/// Keeps the files that users have deleted from the saved directories of parked and ended jobs from returning after the boot.
pub(crate) async fn forget_deleted(jobs: &Jobs) {
    let forgetting = blocking(&jobs.disk, |disk| {
        for job in disk.live() {
            forget_deleted_of(&disk, &job).unwrap_or_else(|error| tracing::warn!("job {}: {error:#}", job.record.name));
        }
        Ok(())
    });
    let _ = tokio::time::timeout(STOP_TIMEOUT, forgetting).await;
}

fn forget_deleted_of(disk: &Disk, job: &Job) -> Result<()> {
    if *job.state() == State::Parked {
        return Examination::load(&job.folder)?.forget_deleted(&job.folder, disk.room(0)?);
    }
    results::load(&job.folder)?.map_or(Ok(()), |results| results::forget_deleted(&results, &job.folder, &job.record, disk.room(0)?))
}
