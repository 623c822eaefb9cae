//! Configuration, cluster identity and clock of this node.

use std::cell::RefCell;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use anyhow::Result;
use mosix_config::Config;
use mosix_policy::NodeId;
use mosix_protocol::keepalive;
use mosix_wire::cluster::Identity;
use mosix_wire::tls::Tls;
use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;

/// This node.
pub struct Node {
    /// The daemon's configuration.
    pub config: Config,
    /// Name and keys of this node, and the member list.
    pub identity: Identity,
    /// Opens connections to other members.
    pub tls: Tls,
    /// Start time of this daemon.
    pub started: Instant,
    /// Random numbers for decisions, gossip and request IDs.
    pub rng: RefCell<ChaCha8Rng>,
}

impl Node {
    /// Creates the node from its configuration and identity.
    ///
    /// # Errors
    /// TLS cannot be set up with the identity's certificate and key.
    pub fn new(config: Config, identity: Identity) -> Result<Self> {
        let lease = config.lease();
        let tls = Tls::new(&identity)?.preparing(move |socket| drop(keepalive::enable(socket, lease)));
        let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let seed = since_epoch.as_nanos() as u64 ^ u64::from(identity.id());
        Ok(Self { config, identity, tls, started: Instant::now(), rng: RefCell::new(ChaCha8Rng::seed_from_u64(seed)) })
    }

    /// ID of this node.
    pub fn id(&self) -> NodeId {
        NodeId(self.identity.id())
    }

    /// Seconds since this daemon started.
    pub fn now_s(&self) -> f64 {
        self.started.elapsed().as_secs_f64()
    }

    /// Name of a member, or its ID as text if it is unknown.
    pub fn name_of(&self, id: NodeId) -> String {
        self.identity.members().by_id(id.0).map_or_else(|| id.to_string(), |member| member.name.clone())
    }

    /// ID of a member.
    pub fn id_of(&self, name: &str) -> Option<NodeId> {
        self.identity.members().get(name).map(|member| NodeId(member.id))
    }
}
