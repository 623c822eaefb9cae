//! First messages of streams.

use std::net::IpAddr;

use crate::agent::Tree;
use crate::named_file::NamedFile;
use mosix_model::MigrationId;
use mosix_model::{Affinity, NodeId};
use serde::{Deserialize, Serialize};

use super::{Lease, Offer};

/// First message of a stream.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Opening {
    /// A group stream.
    Offer(Box<Offer>),
    /// A body stream.
    Body {
        /// ID from the offer.
        stamp: MigrationId,
    },
    /// A tunnel.
    Tunnel {
        /// Group and epoch.
        stamp: MigrationId,
    },
    /// A direct connection for a guest.
    Direct {
        /// The guest's group and epoch.
        stamp: MigrationId,
        /// Home of the guest.
        home: String,
        /// The other end.
        to: Whom,
    },
    /// A peer channel: data written by one guest and read by another guest of the same home.
    Bridge {
        /// Home of both guests.
        home: String,
        /// The reading end.
        to: Inlet,
        /// Number of home's attempt.
        number: u32,
    },
    /// Asks for the node's load record.
    Record,
    /// Makes a part of a group held there a group of its own.
    Part(PartOrder),
    /// From home, after the link broke during the commit: was the copy dropped before it ran? The answer is `true`; otherwise the stream is
    /// closed.
    NeverRan {
        /// Group and epoch of the copy.
        stamp: MigrationId,
    },
    /// To home: asks whether this node holds the group.
    Vouch {
        /// Group and epoch.
        stamp: MigrationId,
        /// The node that claims to hold it.
        holder: String,
    },
    /// A file stream.
    Files {
        /// ID from the offer.
        stamp: MigrationId,
    },
    /// Compatibility check of the two nodes.
    Pair,
    /// A settings stream.
    Settings {
        /// The guest's group.
        group: u64,
    },
    /// Affinities of the sender's guests there, by group. Its other guests have none.
    Affinities(Vec<(u64, Affinity)>),
    /// A process stream.
    Processes {
        /// ID from the offer.
        stamp: MigrationId,
    },
    /// A tree comparison, of these absolute paths. [`AfterTrees`] follow.
    Trees(Vec<String>),
    /// An open files stream.
    OpenFiles {
        /// The guest's group.
        group: u64,
        /// Process at home and descriptor; [`super::MAX_WATCHED_FILES`] at most.
        files: Vec<(i32, i32)>,
    },
    /// To home: a guest waits in a call that only home can run. The answer, a `Result<(), String>`, comes when it is at home or must stay.
    Recall {
        /// The guest's group and epoch.
        stamp: MigrationId,
        /// The call.
        call: crate::agent::HeldCall,
    },
    /// Asks whether the offered group will find these files, and compares the contents of those that are mapped.
    CompareFiles {
        /// ID from the offer.
        stamp: MigrationId,
        /// Its files, with the sender's version of those that are mapped.
        files: Vec<(NamedFile, Option<FileVersion>)>,
    },
    /// To home: a kill stream.
    Kills {
        /// The guest's group.
        group: u64,
    },
    /// To a holder, which answers `true`: a recall of this guest is overdue for as long as the stream is open.
    OverdueRecall {
        /// The guest's group.
        group: u64,
    },
    /// To home: the guest's root has exited, and an orphan of any session can succeed it. The answer is a `Result<(), String>`.
    NeedsRoot {
        /// The guest's group and epoch.
        stamp: MigrationId,
    },
    /// A [measurement of the link](crate::bandwidth).
    Bandwidth,
    /// A page stream of a post-copy.
    PostCopy {
        /// ID from the offer.
        stamp: MigrationId,
        /// It is the stream for page faults, and not the one for the rest.
        is_urgent: bool,
    },
    /// To a guest shim, which answers `true`: the connection then carries the streams of a burst's jobs, by yamux.
    Shared,
    /// On such a connection. If the shim takes another job, it answers `true`, and [`Self::Trees`] or [`Self::Offer`] follows.
    SharedOffer {
        /// The job's group.
        group: u64,
    },
}

/// Identifies a file and its state on all nodes that have it from the same file system.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileVersion {
    /// Inode number.
    pub inode: u64,
    /// Size.
    pub bytes: u64,
    /// Modification time: seconds and nanoseconds.
    pub modified: (i64, i64),
    /// Status change time, which no user can set.
    pub changed: (i64, i64),
}

/// What home says after the answer to an [`Opening::Trees`].
#[derive(Debug, Serialize, Deserialize)]
pub enum AfterTrees {
    /// Do guests need home's `/usr`? The target answers a `bool`. `None`: home could not compute this digest.
    Software(Digest, Option<String>),
    /// The stream is from now on the group stream of a group that is to see these folders of its home.
    Offer(Box<Offer>, Vec<Tree>),
}

/// What a digest of a node's software covers.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub enum Digest {
    /// The installed packages.
    Packages,
    /// The names in `/usr`.
    Names,
}

/// What a node has at the path of a folder tree.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum TreeMark {
    /// No folder that could be replaced by home's: it does not exist.
    Unusable,
    /// A folder.
    Folder {
        /// Boot ID of the kernel: two nodes can share one.
        boot: String,
        /// Device of the file system.
        device: u64,
        /// Inode of the folder.
        inode: u64,
    },
    /// The root directory. The node can give its guests that of their home.
    Root {
        /// The node's mount points: a tree that both nodes have may differ there.
        mounts: Vec<String>,
    },
}

/// The process that is to become a group of its own.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct PartOrder {
    /// ID of the new group.
    pub stamp: MigrationId,
    /// ID of the group to which it belongs.
    pub whole: MigrationId,
    /// Its first process, by its PID at home.
    pub pid: i32,
    /// Lease of the new group.
    pub lease: Lease,
}

/// Remote end of a direct connection.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub enum Whom {
    /// A guest of the same home.
    Guest(MigrationId),
    /// The node's own processes, for packets between these two addresses.
    Node {
        /// Address of home.
        home: IpAddr,
        /// Address of the node.
        own: IpAddr,
    },
}

/// Reading end of a pipe or Unix socket between two guests of the same home.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Inlet {
    /// Node of the reader.
    pub node: NodeId,
    /// Group of the reader.
    pub group: u64,
    /// Channel of the reader.
    pub channel: u16,
}
