//! What `mosixd` mirrors of a shim's state.

use std::time::Duration;

use mosix_model::{Features, NodeId};
use nix::time::ClockId;
use serde::{Deserialize, Serialize};

use crate::clock::read_ns;

/// A point in time that both processes read alike: CLOCK_MONOTONIC in nanoseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Moment(u64);

impl Moment {
    /// Now.
    pub fn now() -> Self {
        Self(u64::try_from(read_ns(ClockId::CLOCK_MONOTONIC)).unwrap_or(0))
    }

    /// So long ago, but not before the boot.
    pub fn ago(time: Duration) -> Self {
        Self(Self::now().0.saturating_sub(u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)))
    }

    /// Time since then.
    pub fn elapsed(self) -> Duration {
        Duration::from_nanos(Self::now().0.saturating_sub(self.0))
    }
}

/// A process of this home that has a stub, or is just being moved.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Process {
    /// Processes of one group move together.
    pub group: u64,
    /// First process of the group. Memory is that of this one.
    pub root: i32,
    /// Node that runs the group.
    pub node: NodeId,
    /// The process at home is a stub: the group runs at `node`, which may be this one.
    pub is_stub: bool,
    /// When it came there.
    pub since: Moment,
    /// Work since its start: CPU seconds times speed.
    pub work_s: f64,
    /// Work of its tracer on `node`.
    #[serde(default)]
    pub traced_s: f64,
    /// Questions of the group to its home, as of the same time.
    #[serde(default)]
    pub calls: u64,
    /// What most of the last ones were about: a path, or `pipe:[5]`. A [library](super::is_library) stands for all that the group loads.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub busiest: Option<String>,
    /// Resident memory.
    pub rss_bytes: u64,
    /// CPU features in use.
    pub needs: Features,
    /// Completed moves.
    pub moves: u32,
    /// A move is under way.
    pub moving: bool,
    /// Stopped by job control.
    pub stopped: bool,
    /// Why it is a guest of its own home, and not an ordinary process.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub not_rebuilt: Option<String>,
    /// Program name.
    pub comm: String,
    /// Owner.
    pub uid: u32,
}

impl Process {
    /// It runs elsewhere, or as a guest of its own home. A move is committed a moment before the process at home has become a stub.
    pub fn has_left(&self, home: NodeId) -> bool {
        self.is_stub || self.node != home
    }
}

/// A group that this node runs, or shall run: for another home, or for this one after a move back.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Guest {
    /// Name of its home.
    pub home: String,
    /// Its first process in this node's numbers, once it runs.
    pub outer_pid: Option<i32>,
    /// When it came.
    pub since: Moment,
    /// Work that it had done before.
    pub work_before_s: f64,
    /// Its age when it came.
    pub age_before_s: f64,
    /// Its lag behind its fair share when it came.
    pub lag_before_s: f64,
    /// Decayed count of its moves.
    pub restless: f64,
    /// Memory that it was announced with.
    pub memory_bytes: u64,
    /// CPU features in use.
    pub needs: Features,
    /// Its first process runs.
    pub running: bool,
    /// Set while this node is one end of its post-copy.
    #[serde(default)]
    pub postcopy: Option<PostCopyEnd>,
}

/// The part that a node has in the post-copy of a guest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum PostCopyEnd {
    /// The guest's memory fills with pages from the source.
    Fetching,
    /// The guest runs elsewhere, and needs pages from here.
    Supplying {
        /// The shim that has them.
        shim_pid: i32,
        /// The guest's PID at home.
        home_pid: i32,
        /// Its program.
        command: String,
        /// Its user.
        uid: u32,
    },
}
