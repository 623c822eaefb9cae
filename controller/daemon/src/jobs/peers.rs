//! The stream of [`Purpose::Jobs`]: one [`Message`], then its answer, both JSON. A node that is still working says so, which tells it from a dead one.
//!
//! An [`Offer`] is answered three times: when its files may follow, when the job is restored and held, and, after the commit `true`, when it runs.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use mosix_api::jobs::Call;
use mosix_api::procedure::Invocation;
use mosix_api::stored::job::Record;
use mosix_api::stored::layout::Layout;
use mosix_protocol::local::MoveError;
use mosix_protocol::unnumbered::{self, Purpose};
use mosix_scheduler::Node;
use mosix_wire::tls::Stream;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::net::UnixStream;
use tokio::time::timeout;

use crate::peer_stream::{ListedFile, hear, say};

const HEARTBEAT: Duration = Duration::from_secs(3);
const SILENCE: Duration = Duration::from_secs(20);

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Message {
    /// Of this user's `mosixctl`.
    Call {
        uid: u32,
        call: Call,
    },
    /// The same for a procedure.
    Invoke {
        uid: u32,
        invocation: Invocation,
    },
    /// Would the node accept this job? Answered by whether its PIDs are free there.
    Check {
        layout: Box<Layout>,
        take: Vec<PathBuf>,
        /// The directories of `take` that were taken from that node.
        #[serde(default)]
        originals: Vec<PathBuf>,
    },
    Offer(Box<Offer>),
    Keys(crate::keys::Call),
    /// What has become of the job that was committed in this epoch?
    Verdict {
        job: String,
        epoch: u32,
    },
}

/// A saved job.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Offer {
    /// As it will be after the commit.
    pub(super) record: Record,
    /// Relative to its directory.
    pub(super) files: Vec<ListedFile>,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Response<T> {
    Working,
    Done(T),
    Failed { why: String, is_transient: bool },
}

/// Whether another attempt may succeed.
pub(crate) fn is_transient(error: &anyhow::Error) -> bool {
    error.downcast_ref::<MoveError>().is_some_and(|error| error.is_transient)
}

fn silent(to: &str) -> MoveError {
    MoveError::transient(format!("{to} does not answer"))
}

pub(crate) async fn open(node: &Node, to: &str, message: &Message) -> Result<Stream> {
    ensure!(node.id_of(to).is_some(), "there is no node {to}: `mosixctl status` lists them");
    let opening = async {
        let mut stream = unnumbered::open(&node.tls, to, node.config.connect_timeout(), &Purpose::Jobs).await?;
        timeout(SILENCE, say(&mut stream, message)).await??;
        anyhow::Ok(stream)
    };
    opening.await.with_context(|| silent(to))
}

pub(crate) async fn answer<T: DeserializeOwned>(stream: &mut Stream, from: &str) -> Result<T> {
    loop {
        match timeout(SILENCE, hear(stream)).await.ok().and_then(Result::ok).ok_or_else(|| silent(from))? {
            Response::Working => {}
            Response::Done(value) => return Ok(value),
            Response::Failed { why, is_transient } => {
                return Err(if is_transient { MoveError::transient(why) } else { MoveError::failed(why) }.into());
            }
        }
    }
}

pub(crate) async fn ask<T: DeserializeOwned>(node: &Node, to: &str, message: &Message) -> Result<T> {
    answer(&mut open(node, to, message).await?, to).await
}

/// Sends heartbeats during `work`, which is completed even if the peer has gone.
pub(super) async fn working<T>(stream: &mut UnixStream, work: impl Future<Output = T>) -> T {
    tokio::pin!(work);
    loop {
        match timeout(HEARTBEAT, &mut work).await {
            Ok(result) => return result,
            Err(_) => drop(say(stream, &Response::<()>::Working).await),
        }
    }
}

/// Answers with the result of `work`.
pub(crate) async fn reply<T: Serialize>(stream: &mut UnixStream, work: impl Future<Output = Result<T>>) -> Result<()> {
    let failed = |error| Response::Failed { why: format!("{error:#}"), is_transient: is_transient(&error) };
    let response = working(stream, work).await.map_or_else(failed, Response::Done);
    timeout(SILENCE, say(stream, &response)).await?
}
