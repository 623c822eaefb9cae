//! Attributes of processes, which checkpoints and detached jobs keep, and which home and holder mirror. `mosix-attributes` reads and sets them.

use mosix_sys::Cpus;
use serde::{Deserialize, Serialize};

/// An attribute of a thread, or of its whole process.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Attribute {
    /// CPUs on which it may run; `None`: on all.
    Cpus(Option<Cpus>),
    /// I/O priority, as for ioprio_set(2).
    IoPriority(i32),
    /// See there.
    Scheduling(Scheduling),
    /// A limit of the process.
    Limit(Limit),
    /// Timer slack in nanoseconds.
    TimerSlack(u64),
    /// What a core file of the process has.
    CoredumpFilter(u32),
    /// See personality(2).
    Personality(u32),
    /// Policy for new memory, as for set_mempolicy(2).
    MemoryPolicy {
        /// Mode with its flags.
        mode: u32,
        /// NUMA nodes.
        nodes: Cpus,
    },
    /// Whether the process may make memory executable that was writable: flags of `PR_SET_MDWE`.
    ExecGain(u32),
    /// Protection against speculative execution, as for `PR_SET_SPECULATION_CTRL`.
    Speculation {
        /// `PR_SPEC_STORE_BYPASS` or `PR_SPEC_INDIRECT_BRANCH`.
        misfeature: u32,
        /// `PR_SPEC_DISABLE` or `PR_SPEC_FORCE_DISABLE`.
        control: u32,
    },
}

/// How a thread is scheduled.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Scheduling {
    /// `SCHED_*`.
    pub policy: u32,
    /// `SCHED_FLAG_*`.
    pub flags: u64,
    /// Nice value.
    pub nice: i32,
    /// Real-time priority.
    pub priority: u32,
}

/// A limit of setrlimit(2).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Limit {
    /// `RLIMIT_*`.
    pub resource: u32,
    /// Soft limit.
    pub soft: u64,
    /// Hard limit.
    pub hard: u64,
}

impl Attribute {
    /// Whether both are values of the same attribute.
    #[must_use]
    pub fn is_same_kind(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Limit(own), Self::Limit(other)) => own.resource == other.resource,
            (Self::Speculation { misfeature: own, .. }, Self::Speculation { misfeature: other, .. }) => own == other,
            _ => std::mem::discriminant(self) == std::mem::discriminant(other),
        }
    }

    /// Whether only the thread itself can set it.
    #[must_use]
    pub fn is_own(&self) -> bool {
        matches!(self, Self::Personality(_) | Self::MemoryPolicy { .. } | Self::ExecGain(_) | Self::Speculation { .. })
    }

    /// Whether a stub may have it. Home must be able to signal a stub and to have it fork, whatever limits the guest has set for itself.
    #[must_use]
    pub fn is_for_stubs(&self) -> bool {
        !matches!(self, Self::Limit(limit) if [libc::RLIMIT_NPROC, libc::RLIMIT_SIGPENDING].contains(&limit.resource))
    }
}
