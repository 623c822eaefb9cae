//! Calls about jobs: passes those for other nodes on, and answers those for this one.

use std::rc::Rc;

use anyhow::{Result, ensure};
use mosix_api::control::Reply;
use mosix_api::jobs::{Answer, Call};
use mosix_api::procedure::Invocation;
use mosix_protocol::local::MoveError;
use serde_json::Value;
use tokio::net::UnixStream;
use tokio::net::unix::UCred;
use tokio::sync::SemaphorePermit;
use tokio::time::timeout;

use super::procedures::dispatch;
use super::quota::Quota;
use crate::daemon::Daemon;
use crate::jobs::peers::{self, Message};
use crate::jobs::{Caller, actions, arrival, departure, directories, list};
use crate::peer_stream::{STALL, hear};

fn admit(quota: &Quota) -> Result<SemaphorePermit<'_>> {
    quota.calls.try_acquire().map_err(|_| MoveError::transient("too many of your commands wait for jobs on this node").into())
}

pub(super) fn failure(error: anyhow::Error) -> Reply {
    Reply::Error { message: format!("{error:#}"), refused: false, passing: Some(peers::is_transient(&error)), about_process: Some(false) }
}

pub(super) async fn answer_client(daemon: &Daemon, client: UCred, quota: &Quota, node: Option<String>, call: Call) -> Reply {
    let answering = async {
        let (uid, _permit) = (client.uid(), admit(quota)?);
        match node.filter(|node| *node != daemon.node.identity.name()) {
            Some(node) => peers::ask(&daemon.node, &node, &Message::Call { uid, call }).await,
            None => answer(daemon, Caller { uid, pid: client.pid() }, call).await,
        }
    };
    answering.await.map_or_else(failure, |answer| Reply::Jobs { answer })
}

pub(super) async fn invoke(daemon: &Rc<Daemon>, client: UCred, quota: &Quota, mut invocation: Invocation) -> Result<Value> {
    let (uid, _permit) = (client.uid(), admit(quota)?);
    match invocation.node.take().filter(|node| *node != daemon.node.identity.name()) {
        Some(node) => peers::ask(&daemon.node, &node, &Message::Invoke { uid, invocation }).await,
        None => dispatch(daemon, Caller { uid, pid: client.pid() }, invocation).await,
    }
}

fn expect_takes_orders(daemon: &Daemon) -> Result<()> {
    let config = &daemon.node.config;
    ensure!(config.node.accept_guests, "{} takes no orders from other nodes (`node.accept_guests`): run this there", config.name);
    Ok(())
}

/// Serves a connection of another node.
pub(crate) async fn answer_peer(daemon: &Rc<Daemon>, peer: &str, mut stream: UnixStream) -> Result<()> {
    match timeout(STALL, hear(&mut stream)).await?? {
        Message::Call { uid, call } => {
            let answering = async {
                daemon.node.identity.members().permit_sender(peer, uid)?;
                if call != Call::List {
                    expect_takes_orders(daemon)?;
                }
                answer(daemon, Caller { uid, pid: None }, call).await
            };
            peers::reply(&mut stream, answering).await
        }
        Message::Invoke { uid, invocation } => {
            let answering = async {
                if !mosix_api::users::PUBLIC.contains(&invocation.procedure.as_str()) {
                    daemon.node.identity.members().permit_sender(peer, uid)?;
                    expect_takes_orders(daemon)?;
                }
                dispatch(daemon, Caller { uid, pid: None }, invocation).await
            };
            peers::reply(&mut stream, answering).await
        }
        Message::Check { layout, take, originals } => {
            let checking = async {
                daemon.node.identity.members().permit(peer, &daemon.node.config.name, layout.uid)?;
                let are_pids_free = arrival::check(&daemon.jobs, *layout, take.clone()).await?;
                directories::expect_room(&daemon.jobs, take, &originals).await.map(|()| are_pids_free)
            };
            peers::reply(&mut stream, checking).await
        }
        Message::Offer(offer) => arrival::receive(&daemon.jobs, peer, *offer, &mut stream).await,
        Message::Keys(call) => peers::reply(&mut stream, crate::keys::answer(&daemon.membership, peer, call)).await,
        Message::Verdict { job, epoch } => peers::reply(&mut stream, arrival::verdict(&daemon.jobs, &job, epoch)).await,
    }
}

async fn answer(daemon: &Daemon, caller: Caller, call: Call) -> Result<Answer> {
    match call {
        Call::List => list::list(&daemon.jobs, caller).await,
        Call::Survey => list::survey(&daemon.jobs, caller, daemon.memory.lent_bytes().await).await,
        Call::Stance { stance } => super::set_stance(daemon, caller.uid, stance).map(|()| Answer::Done),
        Call::Save { subject, goal, dry_run } => departure::save(&daemon.jobs, caller, subject, goal, dry_run).await,
        Call::About { job, action } => actions::act(&daemon.jobs, caller, &job, action).await,
    }
}
