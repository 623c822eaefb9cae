//! A process that was lost with its node goes on at home, from its last checkpoint.
//!
//! `mosixctl restore` does that, and stays its parent. It is no part of the daemon, and lives on when that ends.

use std::io::{BufRead, BufReader};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use mosix_scheduler::process::Process;
use mosix_wire::checkpoint::{Checkpoint, Plan, newest};
use mosix_wire::words::files;
use nix::errno::Errno;
use nix::sys::signal::kill;
use nix::unistd::Pid;
use tokio::sync::oneshot;
use tokio::task::{spawn_blocking, spawn_local};

use super::{Checkpoints, now_ms};

/// The rule under which it is told.
const RESTORED: &str = "restored";
/// Until the parent of the lost process has taken notice.
const PATIENCE: Duration = Duration::from_secs(10);
const PAUSE: Duration = Duration::from_millis(50);

/// A process has ended with the node where it was, or will within that time.
pub(crate) fn lost(own: &Rc<Checkpoints>, key: u64, within: Duration) {
    let mut jobs = own.jobs.borrow_mut();
    let is_meant = |plan: &Plan| plan.restart && plan.pid as u64 == key;
    if let Some(job) = jobs.iter_mut().find(|job| !job.is_lost && is_meant(&job.plan)) {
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
    let Some(before) = own.jobs.borrow().iter().find(|job| job.plan.pid == pid).map(|job| job.process.clone()) else { return };
    for _ in 0..PATIENCE.as_millis() / PAUSE.as_millis() {
        if kill(Pid::from_raw(pid), None) == Err(Errno::ESRCH) {
            break;
        }
        tokio::time::sleep(PAUSE).await;
    }
    if before.lives() {
        // It had not left home, and has been let go.
        return own.update(pid, |job| job.is_lost = false).await;
    }
    let from = newest(&plan.dir);
    match restore(&plan, &from, &own.node.config.control_socket).await {
        Ok(changed) => {
            let what = format!("it was lost, and goes on from {}{changed}", from.display());
            tracing::warn!(pid, "{what}");
            own.scheduler.remember(RESTORED, Some(pid as u64), what);
            match Process::with_pid(pid) {
                Some(process) => own.update(pid, |job| (job.process, job.is_lost, job.tried_ms) = (process, false, now_ms())).await,
                // It has its number in a namespace only.
                None => drop(own.remove(pid).await),
            }
        }
        Err(error) => {
            let what = format!("it was lost, and does not go on: {error:#}. Try `mosixctl restore {}`", plan.dir.display());
            tracing::error!(pid, "{what}");
            own.scheduler.remember(RESTORED, Some(pid as u64), what);
            drop(own.remove(pid).await);
        }
    }
}

/// Has it made again. Returns the files that it had written since, in words.
async fn restore(plan: &Plan, from: &Path, socket: &Path) -> Result<String> {
    let saved = from.to_owned();
    let changed = spawn_blocking(move || {
        let saved = Checkpoint::read(&saved)?;
        anyhow::Ok(files(saved.changed_files()))
    });
    let changed = match changed.await?? {
        names if names.is_empty() => names,
        names if plan.cut_files => format!(". Cut to their size at that time: {names}"),
        names => format!(". Written since, and now again: {names}"),
    };
    let mut command = Command::new(program());
    command.arg("--socket").arg(socket).args(["--json", "restore", "--own-pids"]).args(plan.cut_files.then_some("--cut-files")).arg(from);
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
            Ok((child, stderr))
        });
        match result {
            Ok((mut child, _stderr)) => {
                let _ = told.send(Ok(()));
                // It stays a child of this process as long as that lives.
                let _ = child.wait();
            }
            Err(error) => drop(told.send(Err(error))),
        }
    };
    std::thread::Builder::new().name("restored".into()).spawn(waiting).context("no thread can be had")?;
    answer.await??;
    Ok(changed)
}

/// Beside this one, or where the packages have it.
fn program() -> PathBuf {
    let beside = std::env::current_exe().ok().and_then(|own| Some(own.parent()?.join("mosixctl")));
    beside.filter(|path| path.is_file()).unwrap_or_else(|| "mosixctl".into())
}
