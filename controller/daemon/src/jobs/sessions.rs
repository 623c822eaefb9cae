//! Keeps a login session open for each user who has jobs. Without one, logind deletes the user's semaphores, files in `/dev/shm` and
//! `/run/user/UID`. A job itself stays outside the session, so that nothing but its keeper ends it.
//!
//! The session belongs to a transient unit that runs an idle `mosixctl` with the PAM service `mosix`, and so outlives the daemon.

use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;

use crate::service;

const UNIT_PREFIX: &str = "mosix-jobs-";
/// A session stays open for so long after it was last needed. Its user's next job may be starting.
const LINGER: Duration = Duration::from_secs(20);
const TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub(super) struct Sessions {
    /// When each was last needed, by user. `None` until those of an earlier daemon have been listed.
    open: Mutex<Option<BTreeMap<u32, Instant>>>,
}

impl Sessions {
    /// Must precede the unpacking of a job's files, because logind mounts `/run/user/UID`. After a failure the job runs without a session.
    pub(super) async fn open(&self, uid: u32) {
        if uid == 0 || !service::is_one() {
            return;
        }
        let mut open = self.open.lock().await;
        if known(&mut open).await.insert(uid, Instant::now()).is_some() {
            return;
        }
        drop(open);
        let mut command = Command::new("systemd-run");
        command.args(["--quiet", "--collect", "--service-type=notify", "--description=Session for MOSIX jobs"]);
        command.args([format!("--unit={UNIT_PREFIX}{uid}"), format!("--uid={uid}")]);
        command.args(["PAMName=mosix", "Before=mosix-drain.service", "Restart=always"].map(|property| format!("--property={property}")));
        command.arg(service::mosixctl()).arg(mosix_keeper::IDLE_ARGUMENT);
        if let Err(error) = run(command).await {
            tracing::warn!("a logout of user {uid} may delete the semaphores of their jobs: run `loginctl enable-linger {uid}`: {error:#}");
        }
    }

    /// Opens the sessions of these users, and closes the others in time. Returns whether any is open.
    pub(super) async fn keep_only(&self, users: BTreeSet<u32>) -> bool {
        if !service::is_one() {
            return false;
        }
        for uid in users {
            self.open(uid).await;
        }
        let mut open = self.open.lock().await;
        let open = known(&mut open).await;
        for (uid, _) in open.extract_if(.., |_, needed| needed.elapsed() > LINGER).collect::<Vec<_>>() {
            let mut command = Command::new("systemctl");
            command.args(["--no-block", "stop", &format!("{UNIT_PREFIX}{uid}")]);
            // It may never have started.
            let _ = run(command).await;
        }
        !open.is_empty()
    }
}

async fn known(open: &mut Option<BTreeMap<u32, Instant>>) -> &mut BTreeMap<u32, Instant> {
    if open.is_none() {
        let mut command = Command::new("systemctl");
        command.args(["list-units", "--plain", "--no-legend", &format!("{UNIT_PREFIX}*")]);
        let units = run(command).await.unwrap_or_default();
        let users = units.lines().filter_map(|line| line.strip_prefix(UNIT_PREFIX)?.split('.').next()?.parse().ok());
        *open = Some(users.map(|uid| (uid, Instant::now())).collect());
    }
    open.get_or_insert_default()
}

async fn run(mut command: Command) -> Result<String> {
    let running = spawn_blocking(move || command.env_remove("NOTIFY_SOCKET").stdin(Stdio::null()).output());
    let output = tokio::time::timeout(TIMEOUT, running).await.context("systemd does not answer")???;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr).trim_end());
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
