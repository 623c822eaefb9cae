//! Requests about the process of a job, from a user on another node.

use std::rc::Rc;

use anyhow::{Result, bail};
use mosix_api::control::{Reply, Request};

use crate::checkpoints;
use crate::daemon::Daemon;

/// A path of another node may mean something else here, so requests with paths are refused.
pub(super) async fn answer(daemon: &Rc<Daemon>, uid: u32, request: Request) -> Result<Reply> {
    match request {
        Request::Explain { pid, cases } => super::explain(daemon, uid, pid, cases).await,
        Request::Migrate { pid, target } => super::migrate(daemon, uid, pid, &target, &mut tokio::io::sink()).await,
        Request::SetCheckpoints(plan) if plan.dir.as_os_str().is_empty() => {
            checkpoints::begin(&daemon.checkpoints, uid, plan).await.inspect(|_| daemon.jobs.watch())
        }
        Request::EndCheckpoints { pid } => checkpoints::end(&daemon.checkpoints, uid, pid).await,
        _ => bail!("the job's home is {}: run this command there", daemon.node.config.name),
    }
}
