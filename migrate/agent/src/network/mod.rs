//! The guest's network namespace, its [`resolver`], and its named Unix sockets.
//!
//! The real named sockets stay at home. The guest gets private copies: a [`listener`] for connections, and [`datagrams`] with [`peer_sockets`]
//! that represent the senders and receivers at home. IP traffic does not pass through the agent.

pub(crate) mod datagrams;
pub(crate) mod listener;
pub(crate) mod lookups;
mod mount_point;
mod peer_sockets;
pub(crate) mod resolver;
pub(crate) mod unix_address;

use std::fs::File;

use anyhow::{Context, Result};
use mosix_protocol::agent::Setup;
use nix::sched::{CloneFlags, setns};

/// The guest's sockets are made again where its home's addresses are.
pub(crate) fn enter_namespace(setup: &Setup) -> Result<()> {
    let Some(path) = &setup.network else { return Ok(()) };
    let namespace = File::open(path).with_context(|| format!("cannot open the guest's network namespace {path}"))?;
    setns(namespace, CloneFlags::CLONE_NEWNET).context("cannot enter the guest's network namespace")
}
