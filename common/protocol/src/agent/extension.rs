//! Messages between home and an agent for which the released enums have no variant. They travel as the data of a reserved channel, and so keep
//! their order with all others. They take no credit, and are sent only to a peer that has their capability.

use std::ops::{Add, Sub};

use mosix_model::MigrationId;
use mosix_wire::capabilities::Capability;
use serde::{Deserialize, Serialize};

use super::name_services::NameService;
use super::{FromAgent, ToAgent};

/// The reserved channel.
pub const CHANNEL: u16 = u16::MAX - 1;

/// A message on that channel.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Extension {
    /// To the agent: the sender of the [`ToAgent::Signal`] that follows.
    Sender {
        /// Its PID at home.
        pid: i32,
        /// Its real user.
        uid: u32,
    },
    /// To the agent: it is to send [`Self::Usage`].
    WantsUsage,
    /// Precedes the [`FromAgent::Exited`] of the root: its usage that home's kernel has not counted. The holder adds that of earlier nodes.
    Usage(Usage),
    /// To the agent: it is to freeze or thaw the guest.
    Freeze(bool),
    /// To the agent: it may send [`Self::Lookup`].
    ServesNames,
    /// Asks home for a [`ToAgent::Connect`] from this service.
    Lookup(NameService),
    /// This process, which has come with the root or was reported as stopped, is not stopped. Its stub is if it has left stopped, and then forwards no signals.
    Runs(i32),
    /// This descendant of the root is stopped.
    Stopped(i32),
    /// To the agent: the state of the served files after home has read the [`ToAgent::Data`] of this channel that follows.
    Stamp(u16, Stamp),
    /// To the agent: it is to keep its seat for another job.
    KeepsEnvironment,
    /// Precedes the [`FromAgent::Empty`] of an agent that does so. It then ignores all orders up to the next [`ToAgent::Site`].
    Idle,
    /// To the agent: a position among its signals and input, for which answers on the file stream wait.
    Mark(u64),
    /// To the agent of a seat in an environment, before the [`ToAgent::Site`] of each job: the move in which home has offered that.
    Joins(MigrationId),
}

/// A position in home's log of changes. No file that a guest caches has changed between two equal stamps.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stamp {
    log: u64,
    position: u64,
}

impl Stamp {
    /// Each holder of a group has a `log` with a number of its own.
    pub const fn new(log: u64, position: u64) -> Self {
        Self { log, position }
    }
}

impl Extension {
    /// What the receiving node must have.
    pub fn capability(self) -> Capability {
        match self {
            Self::Sender { .. } => Capability::SignalSenders,
            Self::WantsUsage | Self::Usage(_) => Capability::ResourceUsage,
            Self::Freeze(_) => Capability::Freezing,
            Self::ServesNames | Self::Lookup(_) => Capability::NameServices,
            Self::Runs(_) | Self::Stopped(_) => Capability::ChildStops,
            Self::Stamp(..) => Capability::Stamps,
            Self::KeepsEnvironment | Self::Idle => Capability::Placements,
            Self::Mark(_) => Capability::Marks,
            Self::Joins(_) => Capability::Environments,
        }
    }

    /// `None`: a newer release has sent it.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        postcard::from_bytes(bytes).ok()
    }

    /// `None` for any other order.
    pub fn of(order: &ToAgent) -> Option<Self> {
        if let ToAgent::Data { id: CHANNEL, bytes } = order { Self::decode(bytes) } else { None }
    }

    fn encode(self) -> Vec<u8> {
        postcard::to_extend(&self, Vec::new()).unwrap_or_default()
    }
}

impl From<Extension> for ToAgent {
    fn from(message: Extension) -> Self {
        Self::Data { id: CHANNEL, bytes: message.encode() }
    }
}

impl From<Extension> for FromAgent {
    fn from(message: Extension) -> Self {
        Self::Data { id: CHANNEL, bytes: message.encode() }
    }
}

/// CPU time, peak memory and event counts, as in getrusage(2). A sum has the higher peak, and a difference the first one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Usage {
    /// `ru_utime`.
    pub user_us: i64,
    /// `ru_stime`.
    pub system_us: i64,
    /// `ru_maxrss`.
    pub peak_kib: i64,
    /// `ru_minflt`, `ru_majflt`, `ru_inblock`, `ru_oublock`, `ru_nvcsw` and `ru_nivcsw`.
    #[serde(default)]
    pub events: [i64; 6],
}

impl Usage {
    /// Without events.
    pub const fn new(user_us: i64, system_us: i64, peak_kib: i64) -> Self {
        Self { user_us, system_us, peak_kib, events: [0; 6] }
    }

    /// The same with these [`Self::events`].
    #[must_use]
    pub const fn with_events(self, events: [i64; 6]) -> Self {
        Self { events, ..self }
    }

    fn combine(self, other: Self, operation: fn(i64, i64) -> i64, peak_kib: i64) -> Self {
        Self::new(operation(self.user_us, other.user_us), operation(self.system_us, other.system_us), peak_kib)
            .with_events(std::array::from_fn(|kind| operation(self.events[kind], other.events[kind])))
    }

    /// User and system time.
    pub fn cpu_us(self) -> i64 {
        self.user_us.saturating_add(self.system_us)
    }
}

impl Add for Usage {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        self.combine(other, i64::saturating_add, self.peak_kib.max(other.peak_kib))
    }
}

impl Sub for Usage {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        self.combine(other, i64::saturating_sub, self.peak_kib)
    }
}
