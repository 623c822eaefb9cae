//! Replaces the gossip key and this node's TLS key while the daemon runs. [`mosix_wire::cluster::keys`] has the steps.
//!
//! A new gossip key is not sent out: a node that gets a datagram which it cannot open asks the sender for a newer list and key.

use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use mosix_wire::cluster::keys::{self, NewKey, SignedKey};
use mosix_wire::cluster::{self, ClusterError};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::jobs::Caller;
use crate::jobs::peers::{self, Message};
use crate::membership::{self, Membership, in_folder};

/// Minimum time between two questions for a key. Anybody can send datagrams that cannot be opened.
const PAUSE: Duration = Duration::from_millis(500);

/// A question of one daemon to another.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Call {
    /// Answered by an `Option<SignedKey>`.
    GossipKey,
    /// To the authority, which answers with a certificate for the caller.
    Certify(Vec<u8>),
    /// To the authority: the caller's certificates below this serial number are void.
    Revoke(u64),
}

/// Answers the member `peer`.
pub(crate) async fn answer(own: &Membership, peer: &str, call: Call) -> Result<Value> {
    let (peer, is_change) = (peer.to_owned(), !matches!(call, Call::GossipKey));
    let answer = move |dir: &Path| match call {
        // In this order: the list on disk is at least as new as the key, and the shim's may be older.
        Call::GossipKey => {
            let key = keys::signed_gossip_key(dir)?;
            cluster::members(dir).map(|members| json!(key.filter(|_| members.get(&peer).is_some())))
        }
        Call::Certify(request) => keys::certify(dir, &peer, &request).map(Value::from),
        Call::Revoke(lowest) => keys::revoke_older(dir, &peer, lowest).map(|()| Value::Null),
    };
    let answer = in_folder(own.node.config.cluster_dir.clone(), answer).await?;
    if is_change {
        own.is_written();
    }
    Ok(answer)
}

async fn ask<T: DeserializeOwned>(own: &Membership, member: &str, call: Call) -> Result<T> {
    if member == own.node.identity.name() {
        return Ok(serde_json::from_value(answer(own, member, call).await?)?);
    }
    peers::ask(&own.node, member, &Message::Keys(call)).await
}

/// Fetches newer gossip keys, for as long as the daemon lives.
pub(crate) async fn follow(own: Rc<Membership>) {
    loop {
        let sender = own.node.name_of(own.scheduler.datagrams.foreign_sender().await);
        if let Err(error) = fetch(&own, &sender).await {
            tracing::debug!("no gossip key from {sender}: {error:#}");
        }
        tokio::time::sleep(PAUSE).await;
    }
}

async fn fetch(own: &Membership, member: &str) -> Result<()> {
    let Some(key) = ask::<Option<SignedKey>>(own, member, Call::GossipKey).await? else { return Ok(()) };
    membership::catch_up_with(own, member).await?;
    in_folder(own.node.config.cluster_dir.clone(), move |dir| keys::accept_gossip_key(dir, &key)).await?;
    own.is_written();
    Ok(())
}

/// On the authority: makes a new gossip key if a member has been removed.
pub(crate) async fn shut_out_removed(own: &Rc<Membership>) -> Result<()> {
    let dir = own.node.config.cluster_dir.clone();
    if !keys::is_gossip_key_stale(&dir) {
        return Ok(());
    }
    in_folder(dir, keys::replace_gossip_key).await?;
    tracing::info!("the gossip key was replaced, because a member was removed");
    own.is_written();
    Ok(())
}

/// Gives this node a new TLS key.
pub(crate) async fn replace_own(own: &Rc<Membership>, caller: Caller) -> Result<()> {
    ensure!(caller.uid == 0 && caller.pid.is_some(), "only root of a node may replace its key");
    let (dir, name) = (own.node.config.cluster_dir.clone(), own.node.identity.name());
    let authority = if cluster::holds_authority(&dir) { name.to_owned() } else { membership::find_authority(own).await? };
    let key = NewKey::generate(name)?;
    let certificate: String = ask(own, &authority, Call::Certify(key.request())).await.context("the key is unchanged")?;
    let serial = in_folder(dir, move |dir: &Path| -> Result<u64, ClusterError> { key.store(dir, &certificate) }).await?;
    ask(own, &authority, Call::Revoke(serial)).await.context("this node has a new key, but the old one is still valid: repeat the command")
}
