//! The connections to the [shims](crate::shims) of this node: [`connect`] finds or starts them, and [`messages`] hands what they tell to those whom it concerns.

mod connect;
mod messages;

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::rc::Rc;

pub(crate) use connect::{find_or_start, keep, retire_all, stop_all};
use mosix_config::Config;

use crate::daemon::Daemon;

/// All connections.
pub(crate) struct Link {
    daemon: Rc<Daemon>,
    /// Process numbers of shims of guests that are being connected.
    meeting: RefCell<BTreeSet<i32>>,
    /// One of them listens for other nodes.
    has_port: Cell<bool>,
}

impl Link {
    /// None yet.
    pub(crate) fn new(daemon: Rc<Daemon>) -> Self {
        Self { daemon, meeting: RefCell::default(), has_port: Cell::default() }
    }
}

/// Where shims pass on connections of other nodes.
pub(crate) fn socket(config: &Config) -> PathBuf {
    config.state_dir.join("mosixd.sock")
}
