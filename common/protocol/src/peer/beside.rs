//! Messages on the other streams that a guest has: peer channels, settings, home's processes, and its body.

use mosix_api::stored::attribute::Attribute;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

use crate::agent::{Carried, SentSignal};

/// Message on a peer channel between two holders.
#[derive(Debug, Serialize, Deserialize)]
pub enum OnBridge {
    /// To the reader's holder: data of one write by the guest.
    Part(ByteBuf),
    /// To the writer's holder: total number of parts delivered to the reader.
    Given(u64),
    /// Keepalive.
    Beat,
}

/// Settings of processes, by PID at home. From home on a settings stream: those that somebody has changed there.
pub type Settings = Vec<(i32, Vec<Attribute>)>;

/// From the holder on a settings stream.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SettingsNews {
    /// Answer to home's last message. `Some(false)`: the guest is being copied, and its copy may lack the changes.
    pub has_taken: Option<bool>,
    /// All settings of the processes of which any has changed since the last message.
    pub now: Settings,
}

/// From the holder on a process stream.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub enum ProcessReply {
    /// The last report takes effect before any later order for the guest.
    Taken,
    /// A signal to a process at home.
    Signal(SentSignal),
}

/// From the holder on a used files stream: the targets of the links in `/proc/PID` of one process.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct UsedFiles {
    /// PID at home.
    pub pid: i32,
    /// The program.
    pub program: ByteBuf,
    /// The working directory.
    pub directory: ByteBuf,
    /// The open files.
    pub open: Vec<ByteBuf>,
}

/// Message on a body stream, for the image files.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum ImageFrame {
    /// Header of a file, whose contents follow in raw frames.
    File {
        /// File name in the image folder.
        name: String,
        /// File size.
        bytes: u64,
    },
    /// All files have been sent.
    End {
        /// State that is not in the images.
        carried: Carried,
        /// Memory that CRIU did not scan.
        trusted: Vec<Trusted>,
    },
}

/// Private memory that CRIU did not scan. The list of its pages is taken from the page stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trusted {
    /// PID in the guest's namespace.
    pub pid: i32,
    /// Start address.
    pub start: u64,
    /// End address.
    pub end: u64,
}

/// From the destination on a page stream of a post-copy: asks for memory of a process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PageRequest {
    /// PID in the guest's namespace.
    pub pid: i32,
    /// Start address at the time of the dump.
    pub start: u64,
    /// End address.
    pub end: u64,
}
