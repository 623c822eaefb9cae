//! The name of a job in the place of a PID. It stands for the job's first process.

use std::str::FromStr;

use anyhow::{Result, bail, ensure};
use mosix_api::control::{Reply, Request};
use mosix_api::job_calls::AtHome;
use mosix_api::jobs::JobState;

use super::remote::Remote;
use crate::client::{Client, MOST_TRIES, PAUSE};

/// The node on which the job of this name was started; `None` if no job can have this name.
pub(super) fn origin(name: &str) -> Option<&str> {
    let (node, number) = name.rsplit_once('-')?;
    (!node.is_empty() && number.parse::<u64>().is_ok()).then_some(node)
}

/// An argument that names a process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum PidOrJob {
    Pid(i32),
    Job(String),
}

impl FromStr for PidOrJob {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let text = text.trim();
        match text.parse() {
            Ok(pid @ 1..) => Ok(Self::Pid(pid)),
            _ if origin(text).is_some() => Ok(Self::Job(text.to_ascii_lowercase())),
            _ => Err("expected a PID, or the name of a job such as ws1-7"),
        }
    }
}

impl PidOrJob {
    /// The PID of a stand-in means its job.
    pub(crate) fn find(&self, client: &Client) -> Result<Process> {
        match self {
            Self::Job(name) => Process::of_job(client, name),
            Self::Pid(pid) => match super::attach::job_of_stand_in(*pid) {
                Some(name) => Process::of_job(client, &name),
                None => Ok(Process { pid: *pid, other_home: None }),
            },
        }
    }
}

/// A process in the cluster.
#[derive(Debug)]
pub(crate) struct Process {
    /// The PID at its home.
    pub(crate) pid: i32,
    /// `None` if its home is this node.
    other_home: Option<String>,
}

impl Process {
    fn of_job(client: &Client, name: &str) -> Result<Self> {
        let mut job = Remote::new(client, name.to_owned());
        let row = job.describe()?;
        match (row.state, row.pid) {
            (JobState::Parked, _) => bail!("job {name} is parked on {}: `mosixctl resume {name}` continues it", row.home),
            (JobState::Moving, _) => bail!("job {name} is being saved or resumed: try again"),
            (_, None) => bail!("job {name} has ended: see `mosixctl jobs {name}`"),
            (_, Some(pid)) => Ok(Self { pid, other_home: (row.home != job.local_node()?).then_some(row.home) }),
        }
    }

    /// Fails if its home is another node.
    pub(crate) fn local_pid(&self) -> Result<i32> {
        match &self.other_home {
            Some(home) => bail!("the job's home is {home}: run this command there"),
            None => Ok(self.pid),
        }
    }

    /// Sends a request to its home, and repeats it after a transient refusal.
    pub(crate) fn ask(&self, client: &Client, request: &Request, progress: impl FnMut(&str)) -> Result<Reply> {
        let Some(home) = &self.other_home else { return client.ask_patiently(request, progress) };
        let mut attempt = 1;
        loop {
            match client.invoke(Some(home), &AtHome(request.clone()))? {
                Reply::Error { message, passing, .. } => ensure!(passing == Some(true) && attempt <= MOST_TRIES, message),
                reply => return Ok(reply),
            }
            std::thread::sleep(PAUSE * attempt);
            attempt += 1;
        }
    }
}

/// Replaces a job in a rule by its PID. `gcc-14` is a program, unless a node is called `gcc`.
pub(crate) fn in_rule(client: &Client, word: String) -> Result<String> {
    let Ok(process) = word.parse::<PidOrJob>() else { return Ok(word) };
    if let PidOrJob::Job(name) = &process
        && super::cluster_status(client)?.nodes.iter().all(|node| Some(node.name.as_str()) != origin(name))
    {
        return Ok(word);
    }
    Ok(process.find(client)?.local_pid()?.to_string())
}
