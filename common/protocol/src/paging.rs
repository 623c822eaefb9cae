//! Orders to the processes of the memory server (`mosix-paging`), as JSON lines. Each order has one [`Answer`].

use std::path::{Path, PathBuf};

use mosix_wire::frame::PROTOCOL_VERSION;
use serde::{Deserialize, Serialize};

/// The [subject](mosix_wire::subject) of a pager's streams to a lender.
pub const SUBJECT: &str = "mosix-memory";
/// Maximum size of an [`Order::Read`].
pub const MAX_READ_BYTES: u64 = 1 << 20;

/// A process of the memory server. It removes its socket when it exits in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    /// Keeps pages of other nodes.
    Lender,
    /// Takes pages out of the processes of this user, and brings them back.
    Pager(u32),
}

impl Role {
    /// The socket for its orders.
    pub fn socket(self, state_dir: &Path) -> PathBuf {
        dir(state_dir).join(match self {
            Self::Lender => lender(),
            Self::Pager(uid) => format!("pager-{uid}"),
        })
    }

    /// The roles that have a socket.
    pub fn existing(state_dir: &Path) -> Vec<Self> {
        let parse =
            |name: &str| if name == lender() { Some(Self::Lender) } else { name.strip_prefix("pager-")?.parse().ok().map(Self::Pager) };
        std::fs::read_dir(dir(state_dir)).into_iter().flatten().flatten().filter_map(|entry| parse(entry.file_name().to_str()?)).collect()
    }
}

/// The socket by which the node's shim passes connections to the lender.
pub fn lender_port(state_dir: &Path) -> PathBuf {
    dir(state_dir).join(format!("port-{PROTOCOL_VERSION}"))
}

/// A lender outlives an upgrade while it has pages. It gets no new connections then, and another one starts beside it.
fn lender() -> String {
    format!("lender-{PROTOCOL_VERSION}")
}

fn dir(state_dir: &Path) -> PathBuf {
    state_dir.join("paging")
}

/// An order. All but [`Self::Lend`] are for a pager.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Order {
    /// Sets the most that the lender may keep. With 0 it hands all pages on, and exits. Answered with a report.
    Lend {
        /// The limit.
        limit_bytes: u64,
    },
    /// Names the nodes that offer memory, the best first. Answered with a report.
    Lenders(Vec<String>),
    /// Lets a process and its descendants borrow memory.
    Cover {
        /// The process.
        pid: i32,
        /// Only until the node has had free memory for a while.
        is_temporary: bool,
    },
    /// Makes a process and its descendants ready for a dump, for as long as this connection is open. Their far pages return if they fit.
    Hold {
        /// The process.
        pid: i32,
    },
    /// Lists the far pages of a held process.
    List {
        /// The process.
        pid: i32,
    },
    /// Reads memory of a held process.
    Read {
        /// The process.
        pid: i32,
        /// Start and end of each range.
        ranges: Vec<[u64; 2]>,
    },
}

/// The answer to an [`Order`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Answer {
    /// To [`Order::Cover`].
    Done,
    /// The present state.
    Report(Report),
    /// To [`Order::Hold`].
    Held {
        /// The memory that has not returned.
        far_bytes: u64,
    },
    /// To [`Order::List`]: start, end and version of each range.
    Far(Vec<[u64; 3]>),
    /// To [`Order::Read`]. The contents follow the line.
    Pages,
    /// The order has failed, for this reason.
    Failed(String),
}

/// The state of a pager or of the lender.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Report {
    /// What the lender keeps.
    pub lent_bytes: u64,
    /// What it would take in addition.
    pub offered_bytes: u64,
    /// The pager's processes that have far pages.
    pub processes: Vec<Borrower>,
    /// Far pages that have only one copy.
    pub single_bytes: u64,
    /// The pager has no place for more pages.
    pub is_full: bool,
    /// Processes that have needed a lost page since the last report.
    pub lost: Vec<i32>,
    /// Lenders that have lost pages since the last report.
    pub failed_lenders: Vec<String>,
}

/// A process with far pages.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct Borrower {
    /// Its PID; for a new child, that of its parent.
    pub pid: i32,
    /// Their size.
    pub far_bytes: u64,
    /// Faults on them.
    pub faults_per_s: f64,
}
