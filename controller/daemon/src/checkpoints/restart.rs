//! A process that was lost with its node goes on at home, from its last checkpoint.
//!
//! `mosixctl restore` does that, and stays its parent. It is no part of the daemon, and lives on when that ends.

use std::io::{BufRead, BufReader};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use mosix_api::checkpoint::Plan;
use mosix_scheduler::process;
use nix::errno::Errno;
use nix::sys::signal::kill;
use nix::unistd::Pid;
use serde::Deserialize;
use tokio::sync::oneshot;
use tokio::task::spawn_local;

use super::{Checkpoints, PeriodicJob, keep, now_ms, saved_pid};

/// The rule under which it is told.
const RESTORED: &str = "restored";
/// Until the parent of the lost process has taken notice.
const PATIENCE: Duration = Duration::from_secs(10);
const PAUSE: Duration = Duration::from_millis(50);

/// A process has ended with the node where it was, or will within that time.
pub(crate) fn lost(own: &Rc<Checkpoints>, key: u64, within: Duration) {
    let mut jobs = own.jobs.borrow_mut();
    let is_meant = |plan: &Plan| plan.restart && plan.pid as u64 == key;
    if let Some(job) = jobs.iter_mut().find(|job| job.is_active() && is_meant(&job.plan)) {
        job.is_lost = true;
        spawn_local(go_on(own.clone(), job.plan.clone(), within));
    }
}

/// The machine has been started again. What has run elsewhere for it may do so for a while.
pub(super) fn after_boot(own: &Rc<Checkpoints>) {
    for job in own.jobs.borrow().iter().filter(|job| job.is_lost) {
        spawn_local(go_on(own.clone(), job.plan.clone(), own.node.config.lease().home()));
    }
}

async fn go_on(own: Rc<Checkpoints>, plan: Plan, within: Duration) {
    let pid = plan.pid;
    tokio::time::sleep(within).await;
    let Some((before, uid)) = own.jobs.borrow().iter().find(|job| job.plan.pid == pid).map(|job| (job.process.clone(), job.uid)) else {
        return;
    };
    // The stand-in of a job may have this PID, and exits after the job.
    let needed = saved_pid(&plan).await;
    for _ in 0..PATIENCE.as_millis() / PAUSE.as_millis() {
        if [pid, needed].iter().all(|pid| kill(Pid::from_raw(*pid), None) == Err(Errno::ESRCH)) {
            break;
        }
        tokio::time::sleep(PAUSE).await;
    }
    if process::lives(&before) {
        // It had not left home, and has been let go.
        return own.update(pid, |job| job.is_lost = false).await;
    }
    match restore(&plan, &own.node.config.control_socket).await {
        Ok(Restored { pid: new_pid, own_pids, from, mut notes }) => {
            notes.extend(own_pids.then(|| "its PID is in use, so its periodic checkpoints end".to_owned()));
            let what = notes.iter().fold(format!("the process was lost, and resumes from {from}"), |all, note| format!("{all}; {note}"));
            tracing::warn!(pid, "{what}");
            own.scheduler.remember_for(own.shims.owner(new_pid).filter(|_| !own_pids).or(Some(uid)), RESTORED, Some(pid as u64), what);
            match process::with_pid(new_pid).filter(|_| !own_pids) {
                Some(process) => {
                    let change = |job: &mut PeriodicJob| {
                        job.plan.pid = new_pid;
                        (job.process, job.is_lost, job.status, job.tried_ms) = (process, false, None, now_ms());
                    };
                    own.update(pid, change).await;
                }
                // It has its number in a namespace only.
                None => drop(own.remove(pid).await),
            }
        }
        Err(error) => keep(&own, &plan, RESTORED, &format!("the process was lost, and cannot be restored: {error:#}")).await,
    }
}

/// The line that `mosixctl --json restore` prints, in part.
#[derive(Deserialize)]
struct Restored {
    pid: i32,
    /// It has that PID only in a new namespace.
    own_pids: bool,
    /// The checkpoint that was used.
    from: String,
    /// What has become of its files.
    #[serde(default)]
    notes: Vec<String>,
}

/// Has it made again, from its newest checkpoint that is not damaged.
async fn restore(plan: &Plan, socket: &Path) -> Result<Restored> {
    let mut command = Command::new(crate::service::mosixctl());
    command
        .arg("--socket")
        .arg(socket)
        .args(["--json", "restore", "--own-pids"])
        .args(plan.cut_files.then_some("--cut-files"))
        .arg(&plan.dir);
    // What is sent to the daemon's group is not meant for it.
    command.process_group(0).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let (told, answer) = oneshot::channel();
    let waiting = move || {
        let result = command.spawn().with_context(|| format!("cannot start {}", command.get_program().display())).and_then(|mut child| {
            let (stdout, stderr) = (child.stdout.take().context("no output")?, child.stderr.take().context("no output")?);
            let mut line = String::new();
            BufReader::new(stdout).read_line(&mut line)?;
            if line.is_empty() {
                let said: Vec<String> = BufReader::new(stderr).lines().map_while(Result::ok).collect();
                child.wait()?;
                bail!("{}", said.last().map_or("mosixctl has ended", |line| line.trim_start_matches("mosixctl: ")));
            }
            // It may still have something to say.
            Ok((child, stderr, line))
        });
        match result {
            Ok((mut child, _stderr, line)) => {
                let _ = told.send(Ok(line));
                // It stays a child of this process as long as that lives.
                let _ = child.wait();
            }
            Err(error) => drop(told.send(Err(error))),
        }
    };
    std::thread::Builder::new().name("restored".into()).spawn(waiting).context("cannot start a thread")?;
    Ok(serde_json::from_str(&answer.await??)?)
}
