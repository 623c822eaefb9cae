//! Messages in both directions.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::named_file::NamedFile;
use mosix_api::checkpoint::Checkpoint;
use mosix_api::control::{Check, Downtime, MemoryMode, Moved};
use mosix_api::events::Event;
use mosix_model::{NodeId, Record, Request, Urgency};
use serde::{Deserialize, Serialize};

use super::{Guest, MoveError, Process};

/// From `mosixd` to a shim.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ToShim {
    /// First message.
    Hello {
        /// Socket for connections of other nodes, see [`Introduction`].
        socket: PathBuf,
    },
    /// Move a process of this home. [`FromShim::Moved`] or [`FromShim::Stayed`] with the same `id` is the answer.
    Migrate {
        /// Of this request.
        id: u64,
        /// At home.
        pid: i32,
        /// Where to.
        target: NodeId,
        /// For the target's admission control.
        request: Request,
        /// Work that a process without a stub has done.
        work_s: f64,
        /// Its lag behind its fair share.
        lag_s: f64,
    },
    /// Save a process of this home in a new folder. [`FromShim::Saved`] with the same `id` is the answer.
    Checkpoint {
        /// Of this request.
        id: u64,
        /// At home.
        pid: i32,
        /// The folder.
        dir: PathBuf,
        /// For this node's admission control: the images need room.
        request: Request,
    },
    /// A guest here should run elsewhere: its home is asked.
    Wish {
        /// Which.
        group: u64,
        /// Where to.
        target: NodeId,
        /// For the target's admission control.
        request: Request,
    },
    /// The same for one process of a guest with several.
    WishPart {
        /// Which.
        group: u64,
        /// Policy key of the process; also its number on this node.
        key: u64,
        /// Where to.
        target: NodeId,
        /// For the target's admission control.
        request: Request,
    },
    /// Guests go home: one, or all of other homes.
    Evict {
        /// Which; `None`: all.
        group: Option<u64>,
        /// For the log at home.
        why: String,
    },
    /// What was measured of a guest, for its home.
    Figures {
        /// Which.
        group: u64,
        /// Work since its start.
        work_s: f64,
        /// Work of its tracer on this node, if that is known.
        traced_s: Option<f64>,
        /// Resident memory.
        rss_bytes: u64,
        /// Lag behind its fair share.
        lag_s: f64,
    },
    /// Answer to [`FromShim::Admit`]: room is reserved.
    Admitted {
        /// Of the question.
        id: u64,
        /// This node's fresh record.
        record: Record,
    },
    /// Answer to [`FromShim::Admit`].
    Refused {
        /// Of the question.
        id: u64,
        /// The reason.
        error: MoveError,
        /// This node's fresh record.
        record: Record,
    },
    /// The list of members in the cluster folder has changed.
    Members,
    /// The node has slept. [`FromShim::Confirmed`] follows when the home of each guest has been heard again, or the guest is gone.
    Confirm {
        /// Of the question.
        id: u64,
    },
    /// What can be moved here, and how well? [`FromShim::Examined`] is the answer.
    Examine {
        /// Of the question.
        id: u64,
    },
    /// Start a shim for the processes of a login session. [`FromShim::SessionStarted`] with the same `id` is the answer.
    StartSession {
        /// Of the request.
        id: u64,
        /// Process number of its leader.
        session: i32,
    },
    /// Memory is short: moves from this node are to hurry. Repeated as long as it is so.
    Hurry {
        /// How much.
        urgency: Urgency,
    },
    /// The copy of a process is to be given up if its downtime would be longer. Repeated while the copy lasts.
    LimitDowntime {
        /// The first process of the group, on this node.
        pid: i32,
        /// With zero it is given up at once.
        limit: Duration,
    },
    /// A newer shim takes the node's port. Guests go home, and the shim ends with its last process.
    Retire,
    /// Guests go home, processes of this home have `timing.stop_ms` to end, and the shim ends.
    Stop {
        /// How long guests may take; 0: nobody is waited for.
        guests_ms: u64,
    },
}

/// From a shim to `mosixd`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FromShim {
    /// First message.
    Hello(Hello),
    /// A process of this home as it is now; `None`: it has no stub and is not being moved.
    Process {
        /// At home.
        pid: i32,
        /// Its state.
        state: Option<Box<Process>>,
    },
    /// A guest as it is now; `None`: it is not here.
    Guest {
        /// Which.
        group: u64,
        /// Its state.
        state: Option<Box<Guest>>,
    },
    /// The state is complete.
    Ready,
    /// How this shim handles the memory of processes that move.
    Memory {
        /// In general.
        way: MemoryMode,
    },
    /// A move has reached a [`ToShim::Migrate`]'s next stage.
    Progress {
        /// Of the request.
        id: u64,
        /// In words.
        stage: String,
    },
    /// A process was moved as requested.
    Moved {
        /// Of the request.
        id: u64,
        /// Figures of the move.
        moved: Box<Moved>,
    },
    /// A process was not moved.
    Stayed {
        /// Of the request.
        id: u64,
        /// Reason.
        error: MoveError,
    },
    /// Answer to [`ToShim::Checkpoint`].
    Saved {
        /// Of the request.
        id: u64,
        /// What was saved, or why not.
        result: Result<Checkpoint, MoveError>,
    },
    /// May a guest come?
    Admit {
        /// Of this question.
        id: u64,
        /// What the source asks for.
        request: Request,
        /// The process in words, for `explain`.
        what: String,
        /// How long it may take to come, in seconds.
        lease_s: f64,
    },
    /// A guest that was admitted by an earlier `mosixd` and is still to come.
    Expected {
        /// What the source asked for.
        request: Request,
        /// How long it may take to come, in seconds.
        lease_s: f64,
    },
    /// An admitted guest runs.
    Arrived {
        /// Node number of its home.
        home: NodeId,
        /// Of the request.
        id: u64,
        /// Its memory.
        memory_bytes: u64,
        /// Time since its offer.
        whole_s: f64,
    },
    /// An admitted guest does not come.
    Abandoned {
        /// Node number of its home.
        home: NodeId,
        /// Of the request.
        id: u64,
    },
    /// The target has accepted a process of this node: it counts there from now on.
    Departing {
        /// Policy key.
        key: u64,
        /// Its first process in this node's numbers.
        pid: i32,
        /// CPUs that it can use; `None`: as measured.
        cpus: Option<u16>,
        /// Its memory.
        memory_bytes: u64,
    },
    /// It runs there.
    Departed {
        /// Policy key.
        key: u64,
    },
    /// It continues here.
    Remains {
        /// Policy key.
        key: u64,
    },
    /// The node's wish to move a guest, or a part of one, has been dealt with.
    Answered {
        /// Policy key.
        key: u64,
    },
    /// That wish came to nothing.
    Declined {
        /// Policy key.
        key: u64,
        /// The wanted target.
        target: NodeId,
        /// One process of a guest with several.
        is_part: bool,
        /// Reason.
        error: MoveError,
    },
    /// A move is complete whose process this node sent.
    Sent {
        /// Memory of the process.
        memory_bytes: u64,
        /// Where to.
        target: NodeId,
        /// What it took.
        took: Took,
    },
    /// A move of this home is complete: counters and `explain`.
    Completed {
        /// Policy key.
        key: u64,
        /// Figures of the move.
        moved: Box<Moved>,
    },
    /// A move of this home was given up; the process continues where it was.
    GivenUp,
    /// A target was asked for the files of a process.
    Files {
        /// Policy key of the process.
        key: u64,
        /// The target.
        target: NodeId,
        /// Files that it lacks.
        missing: Vec<NamedFile>,
        /// Files that it has.
        present: Vec<NamedFile>,
    },
    /// A process can move with its parent only.
    Bound {
        /// In this node's numbers.
        pid: i32,
        /// The program that was looked at; `None`: any.
        program: Option<String>,
    },
    /// A group of this home comes home for a call that cannot run elsewhere.
    Recalled {
        /// Its first process.
        pid: i32,
        /// Of the admission request for its move.
        request: u64,
        /// The call, in words.
        call: String,
        /// How long balancing is to leave it here.
        stay: super::Stay,
    },
    /// For `explain`.
    Note {
        /// The user who may read it, if the process may be gone.
        #[serde(default)]
        uid: Option<u32>,
        /// Kind of event.
        rule: String,
        /// Policy key.
        key: u64,
        /// In words.
        text: String,
    },
    /// For the record of events.
    Event {
        /// Of the admission request for the move.
        request: u64,
        /// Without a number.
        event: Box<Event>,
    },
    /// Another node's record that came with an answer.
    Heard {
        /// That node's record.
        record: Record,
    },
    /// Another node could not be reached.
    Unreachable {
        /// Its name.
        name: String,
    },
    /// Answer to [`ToShim::Confirm`].
    Confirmed {
        /// Of the question.
        id: u64,
    },
    /// Answer to [`ToShim::Examine`].
    Examined {
        /// Of the question.
        id: u64,
        /// Findings.
        checks: Vec<Check>,
    },
    /// Answer to [`ToShim::Retire`].
    Retired {
        /// Why the shim keeps the port; `None`: it is free.
        error: Option<String>,
    },
    /// The list of members in the cluster folder has changed.
    Members,
    /// This shim has started another one for a guest. It listens, and needs `mosixd` to admit the guest.
    Started {
        /// Its process number.
        pid: i32,
    },
    /// Answer to [`ToShim::StartSession`].
    SessionStarted {
        /// Of the request.
        id: u64,
        /// The shim's process number; `None`: there can be no other one, and this one carries the processes.
        pid: Option<i32>,
    },
    /// The processes of this shim's session have ended. It ends when it has got [`ToShim::Retire`], after which `mosixd` has no orders for it.
    Idle,
}

/// What a move cost, in seconds.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct Took {
    /// The process stood still.
    pub still_s: f64,
    /// Other work of the nodes, without copying.
    pub work_s: f64,
    /// Throughput of the copy, if there was one beforehand.
    pub link_bytes_per_s: Option<f64>,
}

impl Took {
    /// `whole` is the time from the order until the process ran at the target.
    pub fn new(whole: Duration, still_s: f64, record: &Downtime) -> Self {
        /// A smaller round says little about the link.
        const LEAST_ROUND_BYTES: u64 = 1 << 20;
        // Of all rounds the fastest shows the link best: a small one is mostly its scan.
        let worth = record.rounds.iter().filter(|round| round.bytes >= LEAST_ROUND_BYTES && round.ms > 0.0);
        let link_bytes_per_s = worth.map(|round| round.bytes as f64 / round.ms * 1000.0).max_by(f64::total_cmp);
        Self { still_s, work_s: (whole.as_secs_f64() - still_s - record.precopy_ms / 1000.0).max(0.0), link_bytes_per_s }
    }
}

/// What a shim is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    /// Its process number.
    pub pid: i32,
    /// Its program and configuration. A `mosixd` with others starts a new shim.
    pub edition: Edition,
    /// It is not the one for new processes: it has been replaced, see [`ToShim::Retire`], or is for one guest, one session, or network connections.
    pub is_retired: bool,
    /// It carries one guest of another home, with what is split off that.
    #[serde(default)]
    pub is_for_guest: bool,
    /// It takes new processes of this login session only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub session: Option<i32>,
    /// It steers the packets of processes that are away.
    #[serde(default)]
    pub is_for_network: bool,
    /// Its protocol number.
    #[serde(default)]
    pub protocol: u16,
    /// Why it can move no process: what the kernel or CRIU lacks.
    #[serde(default)]
    pub below_floor: Option<String>,
}

impl Hello {
    /// A shim that the node's has started, and that takes no new processes.
    #[must_use]
    pub fn beside_the_nodes(pid: i32, edition: Edition) -> Self {
        Self {
            pid,
            edition,
            is_retired: true,
            is_for_guest: false,
            session: None,
            is_for_network: false,
            protocol: mosix_wire::frame::PROTOCOL_VERSION,
            below_floor: None,
        }
    }
}

/// A program file and the configuration with which it was started.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Edition {
    /// Device, inode and time of change of the program file.
    pub program: (u64, u64, i64),
    /// The same for the agent and CRIU.
    #[serde(default)]
    pub helpers: [(u64, u64, i64); 2],
    /// The configuration file's text.
    pub config: String,
}

impl Edition {
    /// Of a shim with these files of the agent and of CRIU.
    ///
    /// # Errors
    /// One of the files cannot be read.
    pub fn of(program: &Path, [agent, criu]: [PathBuf; 2], config: &Path) -> io::Result<Self> {
        use std::os::unix::fs::MetadataExt;
        let identify = |path: &Path| std::fs::metadata(path).map(|file| (file.dev(), file.ino(), file.mtime()));
        Ok(Self { program: identify(program)?, helpers: [identify(&agent)?, identify(&criu)?], config: std::fs::read_to_string(config)? })
    }
}

/// Precedes a connection of another node that a shim passes on to `mosixd`, as a frame of JSON. The connection's first message follows.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Introduction {
    /// Name of the member that connected.
    pub name: String,
    /// Its number.
    pub id: u32,
    /// The protocol number of the connection.
    pub protocol: u16,
}
