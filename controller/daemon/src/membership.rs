//! Who is a member, while the daemon runs.
//!
//! `members.toml` in the cluster folder is the truth. [`watch`] applies each change of it to the running daemon, whoever made it: `mosixctl cluster`, a
//! new bundle, or [`spread`]. That passes signed lists between the nodes: the node that holds the authority sends a new list to all members,
//! old and new; every other one asks a random member now and then, and so catches up after it was down. No process is concerned by either.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use mosix_policy::NodeId;
use mosix_protocol::pace;
use mosix_protocol::unnumbered::{self, Notice, Purpose};
use mosix_scheduler::{Node, Scheduler};
use mosix_wire::cluster::{self, ClusterError, MEMBERS, Members, SignedMembers, keys};
use mosix_wire::frame;
use mosix_wire::tls::PeerName;
use rand::seq::SliceRandom;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio::sync::Notify;
use tokio::task::{JoinSet, spawn_blocking};

use crate::shims::Shims;

/// Between two looks at the file.
const LOOK: Duration = Duration::from_secs(1);
/// Between two questions for a newer list.
const ASK: Duration = Duration::from_secs(30);
/// Members that are asked if others do not answer.
const MAX_ASKED: usize = 4;
/// Members that are told of a list at a time.
const MAX_CALLS: usize = 32;
/// Longest answer: a list of 50,000 members.
const MAX_ANSWER_BYTES: usize = 4 << 20;

/// The list of members, as far as this daemon has to do with it.
pub(crate) struct Membership {
    pub(crate) node: Rc<Node>,
    pub(crate) scheduler: Rc<Scheduler>,
    shims: Rc<Shims>,
    /// The list on the disk is a new one.
    written: Notify,
    /// It holds for this daemon now.
    applied: Notify,
    /// This node has left the cluster.
    pub(crate) left: Notify,
}

impl Membership {
    /// As loaded at the start.
    pub(crate) fn new(scheduler: &Rc<Scheduler>, shims: &Rc<Shims>) -> Self {
        let (node, scheduler) = (scheduler.node.clone(), scheduler.clone());
        Self { node, scheduler, shims: shims.clone(), written: Notify::new(), applied: Notify::new(), left: Notify::new() }
    }

    /// Somebody has written a new list.
    pub(crate) fn is_written(&self) {
        self.written.notify_one();
    }
}

/// Applies changes of the file for as long as the daemon lives, also after it was replaced.
pub(crate) async fn watch(own: Rc<Membership>) {
    let [list, key] = [MEMBERS, keys::SIGNED_GOSSIP_KEY].map(|name| own.node.config.cluster_dir.join(name));
    let look = |path| std::fs::metadata(path).ok().map(|file| (file.ino(), file.mtime(), file.mtime_nsec()));
    // Whatever changed before this is found by the first comparison.
    let (mut seen, mut seen_key) = (None, None);
    loop {
        let (now, key_now) = (look(&list), look(&key));
        if now.is_some() && now != seen {
            seen = now;
            apply(&own);
        }
        if std::mem::replace(&mut seen_key, key_now) != key_now {
            match keys::signed_gossip_key(&own.node.config.cluster_dir) {
                Ok(key) => key.into_iter().for_each(|key| own.scheduler.set_gossip_key(key.key())),
                Err(error) => tracing::error!("the gossip key is unchanged: {error}"),
            }
        }
        tokio::select! { () = pace::sleep(LOOK) => {}, () = own.written.notified() => {} }
    }
}

fn apply(own: &Membership) {
    let old = own.node.identity.members();
    let new = match cluster::members(&own.node.config.cluster_dir) {
        Ok(members) => members,
        Err(error) => return tracing::error!("the member list is unchanged: {error}"),
    };
    let is_member = new.get(own.node.identity.name()).is_some();
    if !is_member && own.scheduler.is_member() {
        tracing::warn!("this node is no longer a member: it takes no guests, and its daemon would not start again");
    }
    own.scheduler.set_member(is_member);
    // Processes that this node still has to do with elsewhere are reached by the old list.
    if !is_member || new == *old {
        return;
    }
    for gone in old.iter().filter(|member| new.get(&member.name).is_none()) {
        tracing::info!(name = gone.name, "node is no longer a member");
        own.scheduler.forget_member(&gone.name, NodeId(gone.id));
    }
    for member in new.iter().filter(|member| old.get(&member.name).is_none()) {
        tracing::info!(name = member.name, address = %member.address, "node is a new member");
    }
    own.node.identity.roster().replace(new);
    own.shims.tell_of_members();
    own.applied.notify_one();
    own.scheduler.wake();
}

/// Passes lists on: a duty.
pub(crate) async fn spread(own: Rc<Membership>) -> Result<()> {
    let mut told = own.node.identity.members();
    loop {
        let result =
            if cluster::holds_authority(&own.node.config.cluster_dir) { publish(&own, &mut told).await } else { catch_up(&own).await };
        if let Err(error) = result {
            tracing::debug!("list of members: {error:#}");
        }
        if let Err(error) = crate::keys::shut_out_removed(&own).await {
            tracing::warn!("a removed member keeps the gossip key: {error:#}");
        }
        tokio::select! { () = tokio::time::sleep(ASK) => {}, () = own.applied.notified() => {} }
    }
}

/// Sends a changed list to all who are or were members.
async fn publish(own: &Rc<Membership>, told: &mut Arc<Members>) -> Result<()> {
    let dir = own.node.config.cluster_dir.clone();
    let list = in_folder(dir, |dir| {
        cluster::sign(dir)?;
        cluster::signed(dir)
    });
    let Some(list) = list.await? else { return Ok(()) };
    let current = own.node.identity.members();
    if current == *told {
        return Ok(());
    }
    let all: BTreeSet<String> = told.iter().chain(current.iter()).map(|member| member.name.clone()).collect();
    *told = current;
    let mut calls = JoinSet::new();
    for name in all.into_iter().filter(|name| name != own.node.identity.name()) {
        if calls.len() >= MAX_CALLS {
            calls.join_next().await;
        }
        let (own, list) = (own.clone(), list.clone());
        calls.spawn_local(async move {
            if let Err(error) = say::<bool>(&own, &name, Notice::News(list)).await {
                tracing::debug!("{name} does not take the new list of members, and will ask for it: {error:#}");
            }
        });
    }
    while calls.join_next().await.is_some() {}
    Ok(())
}

/// Asks a random member for a newer list, and others if it does not answer: it may be one that has gone meanwhile.
async fn catch_up(own: &Rc<Membership>) -> Result<()> {
    let members = own.node.identity.members();
    let mut others: Vec<&str> =
        members.iter().map(|member| member.name.as_str()).filter(|name| *name != own.node.identity.name()).collect();
    others.shuffle(&mut *own.node.rng.borrow_mut());
    let mut result = Ok(());
    for name in others.into_iter().take(MAX_ASKED) {
        result = catch_up_with(own, name).await;
        if result.is_ok() {
            break;
        }
    }
    result
}

pub(crate) async fn catch_up_with(own: &Membership, member: &str) -> Result<()> {
    let version = in_folder(own.node.config.cluster_dir.clone(), cluster::version).await?;
    match say::<Option<SignedMembers>>(own, member, Notice::Since(version)).await? {
        Some(list) => take(own, list).await,
        None => Ok(()),
    }
}

async fn take(own: &Membership, list: SignedMembers) -> Result<()> {
    if in_folder(own.node.config.cluster_dir.clone(), move |dir| cluster::accept(dir, &list)).await? {
        own.is_written();
    }
    Ok(())
}

/// Answers another member.
pub(crate) async fn hear(own: &Membership, peer: &PeerName, notice: Notice, mut stream: impl AsyncWrite + Unpin) -> Result<()> {
    let dir = own.node.config.cluster_dir.clone();
    match notice {
        Notice::News(list) => {
            take(own, list).await?;
            frame::write_json(&mut stream, &true).await?;
        }
        Notice::Since(version) => {
            let list = in_folder(dir, cluster::signed).await?;
            frame::write_json(&mut stream, &list.filter(|list| list.version() > version)).await?;
        }
        Notice::IsAuthority => frame::write_json(&mut stream, &cluster::holds_authority(&dir)).await?,
        Notice::Leave => {
            let holds = cluster::holds_authority(&dir);
            if holds {
                let name = peer.name.clone();
                in_folder(dir, move |dir| cluster::remove(dir, &name)).await?;
                own.is_written();
            }
            frame::write_json(&mut stream, &holds).await?;
        }
    }
    Ok(stream.shutdown().await?)
}

/// Finds the node that can take this one out of the list.
///
/// # Errors
/// There is none that answers, or it is this one.
pub(crate) async fn authority(own: &Rc<Membership>) -> Result<String> {
    let dir = &own.node.config.cluster_dir;
    if cluster::holds_authority(dir) {
        bail!(
            "this node holds the cluster's authority, without which no node can join or leave: first move {} to the same directory on another node",
            dir.join(cluster::CA_KEY).display()
        );
    }
    find_authority(own).await.context("cannot leave")
}

/// Finds the other node that holds the authority.
pub(crate) async fn find_authority(own: &Rc<Membership>) -> Result<String> {
    let members = own.node.identity.members();
    let mut calls = JoinSet::new();
    for member in members.iter().filter(|member| member.name != own.node.identity.name()) {
        let (own, name) = (own.clone(), member.name.clone());
        calls.spawn_local(async move { say::<bool>(&own, &name, Notice::IsAuthority).await.is_ok_and(|holds| holds).then_some(name) });
    }
    while let Some(answer) = calls.join_next().await {
        if let Ok(Some(name)) = answer {
            return Ok(name);
        }
    }
    bail!("the node that holds the cluster's authority (ca.key in its cluster directory) does not answer. Start its mosixd")
}

/// Has the authority take this node out of the list, and deletes its keys. The caller ends the duties.
///
/// # Errors
/// As [`authority`]; this node is a member then.
pub(crate) async fn leave(own: &Rc<Membership>) -> Result<()> {
    let authority = authority(own).await?;
    if !say::<bool>(own, &authority, Notice::Leave).await? {
        bail!("{authority} has just lost the cluster's authority: try again");
    }
    own.scheduler.set_member(false);
    let name = own.node.identity.name().to_owned();
    in_folder(own.node.config.cluster_dir.clone(), move |dir| cluster::forget(dir, &name)).await
}

async fn say<T: DeserializeOwned>(own: &Membership, member: &str, notice: Notice) -> Result<T> {
    let limit = own.node.config.connect_timeout();
    let asking = async {
        let mut stream = unnumbered::open(&own.node.tls, member, limit, &Purpose::Membership(Box::new(notice))).await?;
        anyhow::Ok(frame::read_json(&mut stream, MAX_ANSWER_BYTES).await?)
    };
    tokio::time::timeout(2 * limit, asking).await.with_context(|| format!("{member} does not answer"))?
}

/// The cluster folder is read and written by a helper thread: the disk may be slow.
pub(crate) async fn in_folder<T: Send + 'static>(
    dir: PathBuf,
    work: impl FnOnce(&std::path::Path) -> Result<T, ClusterError> + Send + 'static,
) -> Result<T> {
    Ok(spawn_blocking(move || work(&dir)).await??)
}
