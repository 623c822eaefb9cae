//! Sections of the configuration file, with their defaults.

use std::net::SocketAddr;
use std::path::PathBuf;

use ipnet::IpNet;
use mosix_model::Goal;
use mosix_model::TrackKind;
use mosix_model::{Balancing, Objective};
use serde::{Deserialize, Serialize};

/// Properties of this node, and resources available to guests.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct NodeConfig {
    /// Speed of one running CPU; 1.0 is the cluster's unit. Absent: measured at start, and reduced by hypervisor steal time and lowered
    /// clock rates.
    pub speed: Option<f64>,
    /// Fraction of each CPU available to processes here, if a cgroup quota limits it; 1.0 without a quota.
    pub cpu_share: f64,
    /// Number of CPUs; absent: all that are online.
    pub cpus: Option<u16>,
    /// Flags of `/proc/cpuinfo` to be ignored: programs here are told not to use these features.
    pub cpu_without: Vec<String>,
    /// CPU numbers available to guests; empty: all.
    pub guest_cpus: Vec<u32>,
    /// Cgroups that guests join before they run; not in the hierarchy of the freezers.
    pub guest_cgroups: Vec<PathBuf>,
    /// Cgroups without a quota, joined while a process is dumped; not in the hierarchy of the freezers.
    pub dump_cgroups: Vec<PathBuf>,
    /// Cgroup-v2 directory for guests of other homes; absent: `mosix` in the cgroup-v2 mount. Shims and this home's processes use a
    /// sibling whose name ends in `-home`.
    pub freezer_root: Option<PathBuf>,
    /// `cpu.weight` of `freezer_root`. Other cgroups have 100 by default.
    pub guest_cpu_weight: u16,
    /// Accept processes of other homes.
    pub accept_guests: bool,
}

impl Default for NodeConfig {
    fn default() -> Self {
        Self {
            speed: None,
            cpu_share: 1.0,
            cpus: None,
            cpu_without: Vec::new(),
            guest_cpus: Vec::new(),
            guest_cgroups: Vec::new(),
            dump_cgroups: Vec::new(),
            freezer_root: None,
            guest_cpu_weight: 10,
            accept_guests: true,
        }
    }
}

/// Periods and time limits.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Timing {
    /// Period of gossip and decisions. Minimum age and residency scale with it.
    pub period_ms: u64,
    /// Time limit for connecting to a node and receiving its first answer.
    pub connect_ms: u64,
    /// Time limit for each phase of a move: preparation, dump with transfer and restore, confirmation of the start.
    pub move_ms: u64,
    /// Time limit for copying memory while the process runs.
    pub copy_ms: u64,
    /// A guest is ended after this time without a message from home. Home waits half as long again.
    pub lease_ms: u64,
    /// Time limit for a clean stop to wait for processes whose home this is. Guests get four times the duration of earlier moves of
    /// their size, but at least this. Afterwards `mosixd` exits within 22 s, even if a file server hangs.
    pub stop_ms: u64,
}

impl Default for Timing {
    fn default() -> Self {
        Self { period_ms: 1000, connect_ms: 5000, move_ms: 60_000, copy_ms: 600_000, lease_ms: 60_000, stop_ms: 30_000 }
    }
}

/// Measurement of communication between processes.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Measuring {
    /// When to measure.
    pub ipc: Watch,
    /// Length of a measuring window.
    pub window_ms: u64,
    /// Time from the start of one window to the start of the next.
    pub every_ms: u64,
    /// Assumed cost of a call to home for a process that is away.
    pub home_call_us: f64,
    /// `top` and `ps` show CPU time and memory of processes that are away, by mounts on their files in `/proc`.
    pub overlays: bool,
}

/// When communication is measured, see `mosix_probe::IpcMode`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Watch {
    /// Never.
    Off,
    /// For a short window in each interval.
    Windows,
    /// Permanently.
    Always,
}

impl Default for Measuring {
    fn default() -> Self {
        Self { ipc: Watch::Windows, window_ms: 50, every_ms: 5000, home_call_us: 100.0, overlays: true }
    }
}

/// Transfer of memory while the process runs, and network of moved processes.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Moving {
    /// Copy memory before the freeze. Otherwise all memory is sent in the blackout.
    pub precopy: bool,
    /// Target time for the last pages in the blackout.
    pub rest_ms: u64,
    /// A process that would be frozen for longer resumes before all its memory has arrived (post-copy). 0: never.
    pub max_freeze_ms: u64,
    /// Maximum number of rounds.
    pub rounds: usize,
    /// Maximum amount of data sent, as a multiple of the memory size.
    pub factor: f64,
    /// Bandwidth limit for the pages of one move, in MiB/s; absent: unlimited.
    pub limit_mib_per_s: Option<u64>,
    /// How changed pages are detected.
    pub track: Track,
    /// Fraction of the time that the first copy may use while the process waits for a CPU, above 0 and at most 1. See
    /// `mosix_pages::Options::share`.
    pub share: f64,
    /// Move processes without sockets with home's network, too. Sockets that they open while away then belong to home.
    pub home_network: bool,
    /// Guests communicate with other members of the cluster directly, not through their home.
    pub direct: bool,
    /// Links on which guest traffic is unencrypted: it uses the kernel's own tunnel, without TLS.
    pub trusted: Vec<Trusted>,
    /// Datagram sockets whose paths lead a guest to home's socket, not to that of its node.
    pub sockets: Vec<PathBuf>,
    /// CPU clocks continue after a move from this node. For this the C library is patched in the memory of the moved process.
    pub cpu_clocks: bool,
    /// A process that comes home is rebuilt inside its stub. Otherwise it is a guest of its home.
    pub rebuild: bool,
}

/// Methods of detecting changed pages, see `mosix_pages::track`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Track {
    /// The fastest method that is safe for any program: soft-dirty bits, else [`Track::Mixed`], else [`Track::Content`].
    Auto,
    /// Soft-dirty bits in the page tables.
    SoftDirty,
    /// Write protection for large mappings of large processes, comparison of contents for the rest.
    Mixed,
    /// Reads and hashes all memory in each round.
    Content,
    /// Write protection for all memory. An mremap(2) across a new and an old mapping fails, which may end the program.
    WriteProtect,
}

impl Track {
    /// `None`: the best method available.
    pub fn kind(self) -> Option<TrackKind> {
        match self {
            Self::Auto => None,
            Self::SoftDirty => Some(TrackKind::SoftDirty),
            Self::Mixed => Some(TrackKind::Mixed),
            Self::Content => Some(TrackKind::Content),
            Self::WriteProtect => Some(TrackKind::WriteProtect),
        }
    }
}

impl Default for Moving {
    fn default() -> Self {
        let goal = Goal::default();
        Self {
            precopy: true,
            rest_ms: u64::try_from(goal.rest.as_millis()).unwrap_or(5),
            max_freeze_ms: 200,
            rounds: goal.max_rounds,
            factor: goal.max_factor,
            limit_mib_per_s: None,
            track: Track::Auto,
            share: 0.05,
            home_network: false,
            direct: true,
            trusted: Vec::new(),
            sockets: vec!["/dev/log".into()],
            cpu_clocks: true,
            rebuild: true,
        }
    }
}

/// Folders whose files moved processes find at the same paths.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Files {
    /// Folders of this node that its processes see wherever they run. A node that has the same file system there uses its own; others are served.
    /// The entry `"/*"` stands for all that are not the system's own.
    pub home_trees: Vec<PathBuf>,
    /// Those of them that are the same on all nodes, though these cannot find that out.
    pub shared: Vec<PathBuf>,
}

impl Default for Files {
    fn default() -> Self {
        Self { home_trees: vec![Self::ALL.into()], shared: Vec::new() }
    }
}

impl Files {
    /// The entry of `home_trees` for all directories and mounts that are not the system's own.
    pub const ALL: &str = "/*";

    /// Whether this node's processes see its root directory wherever they run.
    #[must_use]
    pub fn serves_all(&self) -> bool {
        self.home_trees.iter().any(|tree| tree.as_os_str() == Self::ALL)
    }

    /// The directories below which other nodes may ask for files.
    #[must_use]
    pub fn served_roots(&self) -> Vec<PathBuf> {
        if self.serves_all() { vec!["/".into()] } else { self.home_trees.clone() }
    }
}

/// Selects links of this node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Trusted {
    /// All links within a network.
    Network(IpNet),
    /// The link to a member.
    Member(String),
}

/// Policy settings.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct PolicyConfig {
    /// Move processes automatically; `"observe"`: only say which ones would move.
    pub balance: Balancing,
    /// Move processes away before memory runs out, also with balancing off.
    pub usher: bool,
    /// With balancing on, place the surplus jobs of a burst as soon as they start.
    pub place: bool,
    /// Maximum number of concurrent incoming transfers.
    pub max_in: u16,
    /// Maximum number of concurrent outgoing transfers.
    pub max_out: u16,
    /// Equalize the CPU shares of processes that balancing leaves unequal, by moving them in turn. The processes of a gang then finish
    /// together and early, but the mean finish time of independent jobs is later.
    pub rotation: bool,
    /// Objective that a move must improve.
    pub objective: Objective,
    /// Target for the mean age of nodes' information about each other; absent: the window sizes that simulations found best for this number
    /// of nodes.
    pub news_age_ms: Option<u64>,
}

impl Default for PolicyConfig {
    fn default() -> Self {
        Self {
            balance: Balancing::On,
            usher: true,
            place: true,
            max_in: 2,
            max_out: 2,
            rotation: false,
            objective: Objective::Time,
            news_age_ms: None,
        }
    }
}

/// Record of events, see `mosixctl events`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Events {
    /// Maximum compressed size on the disk; 0: only the last 512 events are kept, in memory. On a full disk, events are dropped and
    /// counted.
    pub size_mib: u64,
    /// The same for what `mosixctl top --replay` plays; 0: nothing is kept.
    pub replay_mib: u64,
}

impl Default for Events {
    fn default() -> Self {
        Self { size_mib: 5, replay_mib: 4 }
    }
}

/// Processes that are saved again and again, see `mosixctl checkpoint`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Checkpoints {
    /// Disk space for the checkpoints of each user; 0: only root may save processes.
    pub user_mib: u64,
}

impl Default for Checkpoints {
    fn default() -> Self {
        Self { user_mib: 10 << 10 }
    }
}

/// Jobs that are parked or handed over.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Jobs {
    /// They are stored in its subdirectory with this node's name; absent: `jobs` in `$STATE_DIRECTORY` or `/var/lib/mosix`.
    pub dir: Option<PathBuf>,
    /// Accept handovers.
    pub accept: bool,
    /// A job waits when so much of its output has not been read.
    pub output_mib: u32,
    /// A job's output and status are kept for so long after its end.
    pub keep_days: u32,
}

impl Default for Jobs {
    fn default() -> Self {
        Self { dir: None, accept: true, output_mib: 256, keep_days: 30 }
    }
}

/// Counters and a page over HTTP.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Metrics {
    /// Address of this machine alone; absent: off.
    pub listen: Option<SocketAddr>,
    /// Also serve a page that shows the cluster.
    pub page: bool,
}

/// Paths of helper programs; absent: searched for in the folder of the running program, then in PATH.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Programs {
    /// CRIU; absent: first the one of `mosixctl build-criu`.
    pub criu: Option<PathBuf>,
    /// `mosix-agent`.
    pub agent: Option<PathBuf>,
    /// `mosix-shim`.
    pub shim: Option<PathBuf>,
}
