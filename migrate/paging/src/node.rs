//! What the pager and the lender share: the cluster's members, and local sockets.

use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use anyhow::{Context, Result};
use mosix_config::Config;
use mosix_wire::cluster::{self, Identity};
use mosix_wire::tls::Tls;
use tokio::net::UnixListener;
use tokio::runtime::{Builder, LocalOptions, LocalRuntime};

/// This node.
pub(crate) struct Node {
    pub(crate) config: Config,
    identity: Identity,
    tls: Tls,
}

impl Node {
    pub(crate) fn new(config: Config, identity: Identity) -> Result<Self> {
        Ok(Self { tls: mosix_runtime::resuming_tls(&identity, config.lease())?, config, identity })
    }

    /// For a new connection, with the present list of members.
    pub(crate) fn tls(&self) -> Tls {
        match cluster::members(&self.config.cluster_dir) {
            Ok(members) => self.identity.roster().replace(members),
            Err(error) => tracing::warn!("the member list is unchanged: {error}"),
        }
        self.tls.clone()
    }
}

pub(crate) fn runtime() -> Result<LocalRuntime> {
    Ok(Builder::new_current_thread().enable_all().build_local(LocalOptions::default())?)
}

/// Creates a socket that only root can use. Fails if the path exists.
pub(crate) fn listen(path: &Path) -> Result<UnixListener> {
    let directory = std::fs::DirBuilder::new().recursive(true).mode(0o700).create(path.parent().unwrap_or(path));
    directory.and_then(|()| UnixListener::bind(path)).with_context(|| format!("cannot create the socket {}", path.display()))
}
