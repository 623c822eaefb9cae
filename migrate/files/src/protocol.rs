//! What the guest's end asks and home answers, over a stream of its own: frames of a length (`u32`, little-endian) and a postcard message.
//!
//! Many questions may be open at a time; an answer names its question. Home answers in any order, and all but [`What::Await`] at once: where a call would
//! have to wait the answer is `EAGAIN`, and the asker tries again. So a guest that is interrupted leaves nothing undone at home, and one that is frozen for
//! a hop has no question open.

use std::io::{self, Read, Write};

pub use mosix_protocol::agent::Placed;
use mosix_protocol::agent::{self, ProtocolError};
use mosix_protocol::local::MoveError;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::memory::MemoryCall;
use crate::node_cache::{Contents, Offer};
use crate::trees::protocol::{Call, Outcome, PUSHED, Space, User};

/// Most bytes that are read or written at a time.
pub const CHUNK_BYTES: u32 = 256 << 10;
/// Most descriptions that are cached in one guest: the versions of all of them fit into a message.
pub const MAX_CACHED: usize = 1000;
/// Most files of one guest whose locks are delegated at a time. Each takes one of the fanotify groups that the kernel allows a user.
pub const MAX_DELEGATIONS: usize = 4;
/// Stands for the description in questions that are about none.
pub const NO_FILE: u16 = u16::MAX;
/// Longest message.
pub const MAX_MESSAGE_BYTES: usize = CHUNK_BYTES as usize + 1024;

/// A question about one description.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ask {
    /// Its number, for the answer.
    pub id: u64,
    /// The description's number in the group.
    pub file: u16,
    /// See [`What`].
    pub what: What,
}

/// What is to be done at home.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum What {
    /// [`Done::Bytes`].
    Read {
        /// From there.
        at: Place,
        /// At most so many; at most [`CHUNK_BYTES`].
        bytes: u32,
    },
    /// [`Done::Count`].
    Write {
        /// To there.
        at: Place,
        /// At most [`CHUNK_BYTES`], unless it is sent in fragments.
        #[serde(with = "serde_bytes")]
        bytes: Vec<u8>,
    },
    /// The guest has moved its position and then let go of the file, or will be frozen. Answered with [`Done::Offset`].
    Move(Jump),
    /// [`Done::Stat`].
    Stat,
    /// ftruncate(2).
    Truncate {
        /// The new size.
        bytes: u64,
    },
    /// fsync(2).
    Sync {
        /// Or fdatasync(2).
        data_only: bool,
    },
    /// lseek(2) with SEEK_DATA or SEEK_HOLE, without moving the position: [`Done::Offset`].
    Find {
        /// From there.
        offset: u64,
        /// A hole, not data.
        hole: bool,
    },
    /// Takes, changes or gives back a lock. `EAGAIN` if another has it.
    Lock(Lock),
    /// Who has a lock that conflicts with this one: [`Done::Holder`].
    TestLock(Lock),
    /// What poll(2) says: [`Done::Events`].
    Poll,
    /// Answered with [`Done::Events`] when one of these events has come, or after a while.
    Await {
        /// For poll(2).
        events: i16,
    },
    /// Nobody of the guest has it open any more.
    Close,
    /// Like [`What::Lock`], but a lock that is granted is answered with [`Done::Versions`], which are looked up after it was taken.
    LockAndCheck(Lock),
    /// [`Done::Versions`] of all cached files. Like [`What::AwaitChange`] it is about no description.
    Check,
    /// The same when somebody has changed a cached file after the change `newest`, or after a while.
    AwaitChange {
        /// The last change that is known.
        newest: u64,
    },
    /// A call of this user on home's folder trees, about no description: [`Done::Tree`], or that of a lock. Only for a home that has offered them.
    Tree(User, Box<Call>),
    /// About the description, or about the file that this user has open in a folder tree by this handle.
    Delegation(Option<(User, u64)>, Delegation),
    /// About shared memory, and no description. Only for a home that has let a process with such memory leave.
    Memory(Box<MemoryCall>),
    /// fallocate(2).
    Allocate {
        /// Its flags.
        mode: u32,
        /// Start of the range.
        offset: u64,
        /// Length of the range.
        bytes: u64,
    },
    /// fstatvfs(3): [`Done::Space`]. For a pipe, the number of blocks is that of its unread bytes.
    Space,
    /// A part of a request that exceeds a frame; only the whole one is answered. See [`Fragments`](crate::Fragments).
    Fragment {
        /// At most [`CHUNK_BYTES`] of its encoding.
        #[serde(with = "serde_bytes")]
        bytes: Vec<u8>,
        /// The request is complete.
        is_last: bool,
    },
    /// A call with the credentials of this user.
    As(User, UserCall),
    /// As [`Self::Tree`], but the answer may be [`Done::Cached`].
    Cached(Offer, User, Box<Call>),
    /// All later questions concern the job to which home has offered this stream's seat. About no description.
    NextJob,
    /// As the first question: the stream is that of an [environment](crate::environment). There is no answer.
    Environment,
}

/// A call on a served description for which the kernel checks the caller.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum UserCall {
    /// getxattr(2) of this name: [`Done::Bytes`].
    GetAttribute(Vec<u8>),
    /// listxattr(2): [`Done::Bytes`].
    ListAttributes,
    /// setxattr(2), or removexattr(2) without a value.
    SetAttribute {
        /// Name of the attribute.
        name: Vec<u8>,
        /// Its new value.
        value: Option<Vec<u8>>,
        /// `XATTR_CREATE` or `XATTR_REPLACE`.
        flags: i32,
    },
    /// `F_SETPIPE_SZ`, or `F_GETPIPE_SZ` without a size: [`Done::Count`].
    PipeSize(Option<u32>),
    /// Checks that the user can open the file with this access mode.
    Reopen(i32),
    /// pread(2) through a new description: [`Done::Bytes`].
    Read {
        /// Start of the range.
        offset: u64,
        /// At most [`CHUNK_BYTES`].
        bytes: u32,
    },
    /// pwrite(2) through a new description: [`Done::Count`].
    Write {
        /// `None`: the end of the file.
        offset: Option<u64>,
        /// At most [`CHUNK_BYTES`].
        #[serde(with = "serde_bytes")]
        bytes: Vec<u8>,
    },
}

impl What {
    /// Whether the guest must have all earlier effects before it gets the answer.
    #[must_use]
    pub fn may_reveal_change(&self) -> bool {
        match self {
            Self::Tree(_, call) | Self::Cached(_, _, call) => {
                call.may_reveal_change() || matches!(**call, Call::LockAndCheck { .. } | Call::TestLock { .. })
            }
            Self::Lock(lock) => i32::from(lock.kind) != libc::F_UNLCK,
            Self::Read { .. } | Self::Stat | Self::TestLock(_) | Self::LockAndCheck(_) | Self::Poll => true,
            _ => false,
        }
    }

    /// Whether home has read the pending changes when it has the answer.
    #[must_use]
    pub fn collects_changes(&self) -> bool {
        matches!(self, Self::Tree(_, call) if !matches!(**call, Call::LockAndCheck { .. } | Call::TestLock { .. }))
    }

    /// Whether it must be sent as [`What::Fragment`]s.
    pub(crate) fn exceeds_frame(&self) -> bool {
        match self {
            Self::Write { bytes, .. } => bytes.len() > CHUNK_BYTES as usize,
            Self::Tree(_, call) => matches!(&**call, Call::Write { bytes, .. } if bytes.len() > CHUNK_BYTES as usize),
            _ => false,
        }
    }
}

/// A step in the life of a lock delegation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Delegation {
    /// For this owner, who has no lock on the file: [`Done::Delegated`]. `EAGAIN` if somebody else has the file open.
    Take(Owner),
    /// Answered when somebody waits to open the file, or the delegation has ended.
    AwaitRecall,
    /// The guest's node has answered so many more calls.
    Used(u32),
    /// Ends it with these calls, which reduce the lock on the whole file to those that the owner has.
    Return(Vec<Lock>),
}

/// Where in the file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Place {
    /// Where the description stands, after this jump, and it goes on from there.
    Here(Option<Jump>),
    /// There; the description's position stays.
    At(u64),
    /// At the end of the file; the description's position stays. For writes.
    End,
}

/// What the guest did to the position by lseek(2).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Jump {
    /// From the beginning.
    To(u64),
    /// From where it was.
    By(i64),
    /// To the end of the file, in one step with a write.
    End,
}

/// Whose a lock is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Owner {
    /// The process's (F_SETLK).
    Process(i32),
    /// The description's (F_OFD_SETLK).
    Description,
    /// The description's, of the other kind (flock(2)).
    Flock,
}

/// A lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lock {
    /// See [`Owner`].
    pub owner: Owner,
    /// F_RDLCK, F_WRLCK or F_UNLCK.
    pub kind: i16,
    /// First byte.
    pub start: i64,
    /// Length; 0: to the end.
    pub length: i64,
}

impl Lock {
    /// What gives back all that a process has.
    pub fn none_of(pid: i32) -> Self {
        Self { owner: Owner::Process(pid), kind: libc::F_UNLCK as i16, start: 0, length: 0 }
    }

    /// Whether it gives back all that its owner has.
    pub(crate) fn releases_all(&self) -> bool {
        (i32::from(self.kind), self.start, self.length) == (libc::F_UNLCK, 0, 0)
    }
}

/// How it went: the kernel's error number if it did not.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Answer {
    /// Of the question.
    pub id: u64,
    /// See [`Done`].
    pub result: Result<Done, i32>,
}

impl Answer {
    /// Makes later answers wait until the guest has got the signals and input up to a [mark](agent::ToAgent::Mark).
    #[must_use]
    pub fn mark(mark: u64) -> Self {
        Self { id: PUSHED, result: Ok(Done::Offset(mark)) }
    }

    /// Makes later answers wait until the guest's [environment](crate::environment) has dropped what has changed so far.
    #[must_use]
    pub fn refresh() -> Self {
        Self { id: PUSHED, result: Ok(Done::Nothing) }
    }
}

/// What came of a question.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Done {
    /// Just done.
    Nothing,
    /// None at the end of the file.
    Bytes(#[serde(with = "serde_bytes")] Vec<u8>),
    /// Written.
    Count(u32),
    /// See [`Stat`].
    Stat(Stat),
    /// An offset.
    Offset(u64),
    /// For poll(2).
    Events(i16),
    /// The lock that is in the way, and the process that has it (-1: a description does).
    Holder(Option<(Lock, i32)>),
    /// See [`Versions`].
    Versions(Versions),
    /// What came of a [`What::Tree`].
    Tree(Outcome),
    /// The lock on the whole file that home holds during a delegation.
    Delegated(Lock),
    /// The contents of a cell of shared memory.
    Cell(u128),
    /// See [`Space`].
    Space(Space),
    /// As [`Self::Tree`], with contents for the [node's cache](crate::node_cache), or from it.
    Cached(Outcome, Contents),
    /// Why the guest's locks cannot be [handed over](crate::Orders::hand_over_locks).
    Unmovable(MoveError),
}

/// How often others have changed the cached files.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Versions {
    /// For each cached description the number of the last change of its file by somebody else than the guest. All files share one count.
    pub files: Vec<(u16, u64)>,
    /// Of the description that the question was about, if there was one. Not older than the versions.
    pub stat: Option<Stat>,
}

impl Versions {
    /// The last change of all.
    pub fn newest(&self) -> u64 {
        self.files.iter().map(|(_, version)| *version).max().unwrap_or(0)
    }
}

/// What fstat(2) says, as far as it means something elsewhere.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stat {
    /// Length.
    pub bytes: u64,
    /// Of 512 bytes.
    pub blocks: u64,
    /// Type and rights.
    pub mode: u32,
    /// Names.
    pub links: u32,
    /// Owner.
    pub uid: u32,
    /// Group.
    pub gid: u32,
    /// Seconds and nanoseconds of the last access, change of contents, change.
    pub times: [(i64, u32); 3],
}

/// Writes a message.
///
/// # Errors
/// From the stream.
pub fn send<T: Serialize>(to: &mut impl Write, message: &T) -> io::Result<()> {
    agent::send(to, message).map_err(io_error)
}

/// Reads a message.
///
/// # Errors
/// From the stream; it is longer than [`MAX_MESSAGE_BYTES`], or another one.
pub fn receive<T: DeserializeOwned>(from: &mut impl Read) -> io::Result<T> {
    agent::receive_within(from, MAX_MESSAGE_BYTES).map_err(io_error)
}

fn io_error(error: ProtocolError) -> io::Error {
    match error {
        ProtocolError::Io(error) => error,
        ProtocolError::TooLong(length) => io::Error::new(io::ErrorKind::InvalidData, format!("a message of {length} bytes is too long")),
        ProtocolError::Malformed(error) => io::Error::other(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_survive_and_lying_lengths_do_not() {
        let ask = Ask { id: 7, file: 3, what: What::Write { at: Place::Here(Some(Jump::By(-5))), bytes: vec![1; 9] } };
        let mut bytes = Vec::new();
        send(&mut bytes, &ask).unwrap();
        assert_eq!(receive::<Ask>(&mut bytes.as_slice()).unwrap(), ask);
        assert!(receive::<Ask>(&mut bytes.get(..9).unwrap()).is_err());
        assert!(receive::<Ask>(&mut [0xff; 8].as_slice()).is_err());
        let too_long = (MAX_MESSAGE_BYTES as u32 + 1).to_le_bytes();
        assert_eq!(receive::<Ask>(&mut too_long.as_slice()).unwrap_err().kind(), io::ErrorKind::InvalidData);
    }

    #[test]
    fn the_versions_of_all_cached_files_fit() {
        let files = (0..MAX_CACHED).map(|_| (u16::MAX, u64::MAX)).collect();
        let answer = Answer { id: u64::MAX, result: Ok(Done::Versions(Versions { files, stat: Some(Stat::default()) })) };
        let mut bytes = Vec::new();
        send(&mut bytes, &answer).unwrap();
        assert_eq!(receive::<Answer>(&mut bytes.as_slice()).unwrap(), answer);
    }

    #[test]
    fn the_largest_write_fits() {
        let ask =
            Ask { id: u64::MAX, file: u16::MAX, what: What::Write { at: Place::At(u64::MAX), bytes: vec![0xff; CHUNK_BYTES as usize] } };
        let mut bytes = Vec::new();
        send(&mut bytes, &ask).unwrap();
        assert!(receive::<Ask>(&mut bytes.as_slice()).is_ok());
    }
}
