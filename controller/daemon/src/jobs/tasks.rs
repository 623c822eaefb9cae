//! Runs the tasks of [`mosix_keeper`], each in a process of its own.

use std::io::Write;
use std::os::unix::process::CommandExt;
use std::process::{ChildStdin, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result};
use mosix_api::stored::ledger::State;
use mosix_keeper::joint::Step;
use mosix_keeper::{Place, Site, Task};
use mosix_protocol::local::MoveError;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncBufReadExt, BufReader, Lines};
use tokio::net::unix::pipe::Receiver;

use super::disk::Job;
use super::{Jobs, blocking};

/// A task that has been started.
pub(super) struct Running {
    input: Option<ChildStdin>,
    answers: Lines<BufReader<Receiver>>,
}

impl Running {
    pub(super) async fn start(place: Place, task: impl Serialize) -> Result<Self> {
        let (input, output) = blocking(&serde_json::to_string(&(place, task))?, |line| {
            let mut command = Command::new(crate::service::mosixctl());
            command.arg(mosix_keeper::ARGUMENT).env_remove("NOTIFY_SOCKET").current_dir("/").process_group(0);
            let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().context("cannot run mosixctl")?;
            let (mut input, output) = child.stdin.take().zip(child.stdout.take()).context("mosixctl has no pipes")?;
            writeln!(input, "{line}").and(child.wait())?;
            Ok((input, output))
        })
        .await?;
        Ok(Self { input: Some(input), answers: BufReader::new(Receiver::from_owned_fd(output.into())?).lines() })
    }

    pub(super) async fn answer<T: DeserializeOwned>(&mut self) -> Result<T> {
        let line = self.answers.next_line().await?.context("a helper process of mosixd has died: see its log")?;
        Ok(serde_json::from_str::<Result<T, MoveError>>(&line)??)
    }

    /// If the task has died, its next answer says so.
    pub(super) fn send(&mut self, step: Step) {
        if let Some(input) = &mut self.input {
            let _ = input.write_all(format!("{}\n", serde_json::json!(step)).as_bytes());
        }
    }

    pub(super) fn close_input(&mut self) {
        self.input = None;
    }
}

pub(super) async fn run<T: DeserializeOwned>(place: Place, task: impl Serialize) -> Result<T> {
    let mut running = Running::start(place, task).await?;
    running.close_input();
    running.answer().await
}

pub(super) fn site(jobs: &Jobs) -> Result<Site> {
    let (config, roots) = (&jobs.node.config, jobs.node.config.cgroup_roots()?);
    let mut keepers = roots.home.clone().into_os_string();
    keepers.push("-jobs");
    Ok(Site {
        name: config.name.clone(),
        criu: std::path::absolute(config.criu()?)?,
        socket: std::path::absolute(&config.control_socket)?,
        cgroups: [roots.guests, roots.home, keepers.into()],
        limits: config.node.guest_cgroups.clone(),
        features: jobs.scheduler.features,
        cpu_clocks: config.moving.cpu_clocks,
        output_bytes: output_bytes(jobs),
    })
}

pub(super) fn output_bytes(jobs: &Jobs) -> u64 {
    u64::from(jobs.node.config.jobs.output_mib.max(1)) << 20
}

/// Thaws or ends the frozen processes of a job, as its record on disk says.
pub(super) async fn settle(jobs: &Jobs, job: &Job) -> Result<()> {
    const POLLS: usize = 500;
    run::<()>(Place::Node, Task::Settle(site(jobs)?, job.folder.clone())).await?;
    // Their PIDs are in use until the keeper has reaped them.
    for _ in (0..POLLS).take_while(|_| *job.state() != State::Running && job.folder.has_keeper()) {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    Ok(())
}
