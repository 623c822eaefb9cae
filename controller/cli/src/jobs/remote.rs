//! Finds a job in the cluster, and follows it when it changes its home.

use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use anyhow::{Result, anyhow, bail};
use mosix_api::control::{Reply, Request};
use mosix_api::jobs::{Action, Answer, Call, JobRow, JobState};
use mosix_api::procedure::Procedure;

use crate::client::{Client, Declined};
use crate::unexpected;

/// Between attempts to reach a job.
pub(super) const PAUSE: Duration = Duration::from_millis(500);

/// `None`: to this node.
pub(crate) fn call(client: &Client, node: Option<&str>, call: &Call) -> Result<Answer> {
    match client.ask(&Request::Jobs { node: node.map(str::to_owned), call: call.clone() })? {
        Reply::Jobs { answer } => Ok(answer),
        other => bail!(unexpected(&other)),
    }
}

pub(crate) fn misfit(answer: Answer) -> anyhow::Error {
    anyhow!(unexpected(&Reply::Jobs { answer }))
}

pub(crate) fn row(answer: Answer) -> Result<JobRow> {
    match answer {
        Answer::Job(row) | Answer::Output { job: row, .. } => Ok(*row),
        other => Err(misfit(other)),
    }
}

pub(crate) fn list(client: &Client, node: Option<&str>) -> Result<Vec<JobRow>> {
    match call(client, node, &Call::List)? {
        Answer::Jobs(rows) => Ok(rows),
        other => Err(misfit(other)),
    }
}

/// The lists of all nodes, as they arrive.
pub(super) fn list_all(client: &Client) -> Result<Receiver<Result<Vec<JobRow>>>> {
    let (sender, answers) = channel();
    let nodes = match client.ask(&Request::Status)? {
        Reply::Status(status) => status.nodes,
        other => bail!(unexpected(&other)),
    };
    for node in nodes {
        let (client, sender) = (client.clone(), sender.clone());
        std::thread::Builder::new().spawn(move || drop(sender.send(list(&client, Some(&node.name)))))?;
    }
    Ok(answers)
}

/// All nodes have answered, and none has the job.
#[derive(Debug, thiserror::Error)]
#[error("you have no job {0}: `mosixctl jobs` lists them")]
struct NoSuchJob(String);

/// A job, wherever it is.
#[derive(Debug, Clone)]
pub(super) struct Remote {
    client: Client,
    pub(super) name: String,
    /// Where it was last found; at first this node is asked.
    home: Option<String>,
    /// It is known to exist, so a silent node or daemon is worth waiting for.
    pub(super) exists: bool,
}

impl Remote {
    /// The name of the node on which this command runs.
    pub(super) fn local_node(&self) -> Result<String> {
        match self.client.ask(&Request::Status)? {
            Reply::Status(status) => Ok(status.this_node),
            other => bail!(unexpected(&other)),
        }
    }

    pub(super) fn new(client: &Client, name: String) -> Self {
        Self { client: client.clone(), name, home: None, exists: false }
    }

    /// Returns whether it was found. A node that is handing it over counts last.
    fn locate(&mut self) -> Result<bool> {
        let mut result = Ok(false);
        for answer in list_all(&self.client)? {
            match answer.map(|rows| rows.into_iter().find(|row| row.job.as_ref() == Some(&self.name))) {
                Ok(Some(row)) => {
                    (self.home, result) = (Some(row.home), Ok(true));
                    if row.state != JobState::Moving {
                        break;
                    }
                }
                Err(error) if matches!(result, Ok(false)) => result = Err(error.context(format!("job {} was not found", self.name))),
                _ => {}
            }
        }
        result
    }

    pub(super) fn call(&mut self, what: &Call) -> Result<Answer> {
        // A search can miss a job that changes its home meanwhile.
        const SEARCHES: usize = 4;
        for _ in 0..SEARCHES {
            match call(&self.client, self.home.as_deref(), what).inspect_err(|_| self.home = None)? {
                Answer::Absent => self.exists |= self.locate()?,
                answer => {
                    self.exists = true;
                    return Ok(answer);
                }
            }
        }
        Err(NoSuchJob(self.name.clone()).into())
    }

    pub(super) fn act(&mut self, action: &Action) -> Result<Answer> {
        self.call(&Call::About { job: self.name.clone(), action: action.clone() })
    }

    /// The same for an action that may be repeated: waits for nodes and daemons that are down.
    pub(super) fn insist(&mut self, action: &Action) -> Result<Answer> {
        let is_final = |error: &anyhow::Error| error.is::<NoSuchJob>() || error.downcast_ref::<Declined>().is_some_and(|no| !no.passing);
        loop {
            match self.act(action) {
                Err(error) if self.exists && !is_final(&error) => std::thread::sleep(PAUSE),
                result => return result,
            }
        }
    }

    /// Runs a procedure on the node on which the last call has found the job.
    pub(super) fn invoke<P: Procedure>(&self, arguments: &P) -> Result<P::Output> {
        self.client.invoke(self.home.as_deref(), arguments)
    }

    pub(super) fn describe(&mut self) -> Result<JobRow> {
        row(self.insist(&Action::Read { from: Some(u64::MAX), waits: false, consumes: false })?)
    }

    /// Also returns when the job is lost.
    pub(super) fn wait_until(&mut self, is_done: impl Fn(&JobRow) -> bool) -> Result<JobRow> {
        let mut known = self.describe()?;
        while !is_done(&known) && known.state != JobState::Lost {
            known = row(self.insist(&Action::Wait)?)?;
        }
        Ok(known)
    }
}
