//! Calls about jobs: passes those for other nodes on, and answers those for this one.

use anyhow::{Result, ensure};
use mosix_protocol::local::MoveError;
use mosix_wire::control::Reply;
use mosix_wire::jobs::{Answer, Call};
use tokio::net::UnixStream;
use tokio::net::unix::UCred;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::daemon::Daemon;
use crate::jobs::peers::{self, Message};
use crate::jobs::{Caller, actions, arrival, departure, list};
use crate::peer_stream::{STALL, hear};

/// Bounds the simultaneous calls of users other than root.
static CALLS: Semaphore = Semaphore::const_new(512);

pub(super) async fn answer_client(daemon: &Daemon, client: UCred, node: Option<String>, call: Call) -> Reply {
    let (uid, permit) = (client.uid(), CALLS.try_acquire());
    let result = match node.filter(|node| *node != daemon.node.identity.name()) {
        _ if permit.is_err() && uid != 0 => Err(MoveError::transient("too many commands wait for jobs on this node").into()),
        Some(node) => peers::ask(&daemon.node, &node, &Message::Call { uid, call }).await,
        None => answer(daemon, Caller { uid, pid: client.pid() }, call).await,
    };
    let failure = |error: anyhow::Error| Reply::Error {
        message: format!("{error:#}"),
        refused: false,
        passing: Some(peers::is_transient(&error)),
        about_process: None,
    };
    result.map_or_else(failure, |answer| Reply::Jobs { answer })
}

/// Serves a connection of another node.
pub(crate) async fn answer_peer(daemon: &Daemon, peer: &str, mut stream: UnixStream) -> Result<()> {
    match timeout(STALL, hear(&mut stream)).await?? {
        Message::Call { uid, call } => {
            let answering = async {
                let is_allowed = daemon.node.config.node.accept_guests || call == Call::List;
                ensure!(is_allowed, "{} takes no orders from other nodes (`node.accept_guests`): run this there", daemon.node.config.name);
                answer(daemon, Caller { uid, pid: None }, call).await
            };
            peers::reply(&mut stream, answering).await
        }
        Message::Check { layout, take } => peers::reply(&mut stream, arrival::check(&daemon.jobs, *layout, take)).await,
        Message::Offer(offer) => arrival::receive(&daemon.jobs, peer, *offer, &mut stream).await,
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
