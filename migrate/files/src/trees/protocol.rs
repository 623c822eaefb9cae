//! System calls on home's folder trees, as the guest's end sends them to home ([`What::Tree`](crate::What::Tree)), and their results.

use mosix_protocol::local::MoveError;
use serde::{Deserialize, Serialize};

use crate::protocol::Lock;

/// Most bytes of names and attributes in one [`Value::Listing`], and of names in one [`News`].
pub const MAX_LISTING_BYTES: usize = 192 << 10;

/// The kernel's flag (`__FMODE_EXEC`) of a file that is opened to be run.
pub const EXECUTES: i32 = 0x20;

/// Maximum number of handles that a holder keeps for one guest.
pub(crate) const MAX_DEFERRED: usize = 2048;

/// Largest [`Value::Opened::contents`].
pub const MAX_CONTENTS_BYTES: usize = 64 << 10;

/// The user who makes a call, as the guest's node sees it. Home decides what that means ([`Rights`](crate::trees::Rights)).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    /// User ID for file access.
    pub uid: u32,
    /// Group ID for file access.
    pub gid: u32,
}

/// An inode of home. Numbers are reused: the time of creation tells successors apart.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Inode {
    /// Device of the file system.
    pub device: u64,
    /// Inode number there.
    pub number: u64,
    /// Creation time in ns; 0 if the file system has none.
    pub born_ns: i64,
}

/// How home finds an inode again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Place {
    /// Which one it must be.
    pub inode: Inode,
    /// Its last known absolute path.
    #[serde(with = "serde_bytes")]
    pub path: Vec<u8>,
    /// An open file of it: valid whatever happened to the path.
    pub handle: Option<u64>,
}

/// A name in a folder.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// The folder.
    pub folder: Place,
    /// Without slashes.
    #[serde(with = "serde_bytes")]
    pub name: Vec<u8>,
}

/// A new time of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Time {
    /// Home's clock.
    Now,
    /// Seconds and nanoseconds.
    At(i64, u32),
}

/// Attributes to be set.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Changes {
    /// Permissions.
    pub mode: Option<u32>,
    /// Owner.
    pub uid: Option<u32>,
    /// Group.
    pub gid: Option<u32>,
    /// Length.
    pub size: Option<u64>,
    /// Last access.
    pub accessed: Option<Time>,
    /// Last change of contents.
    pub modified: Option<Time>,
}

impl Changes {
    /// The -1 of chown(2).
    pub(crate) const SAME_OWNER: u32 = u32::MAX;
}

/// Something to be made.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum New {
    /// mknod(2).
    Node {
        /// Type and permissions.
        mode: u32,
        /// For device files.
        device: u32,
    },
    /// mkdir(2).
    Folder {
        /// Permissions.
        mode: u32,
    },
    /// symlink(2).
    Symlink {
        /// Where it leads.
        #[serde(with = "serde_bytes")]
        target: Vec<u8>,
    },
}

/// Something that the guest has done to an open file, and goes on without waiting for home.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Step {
    /// pwrite(2) of all bytes.
    Write {
        /// To there.
        offset: u64,
        /// At most [`CHUNK_BYTES`](crate::protocol::CHUNK_BYTES).
        #[serde(with = "serde_bytes")]
        bytes: Vec<u8>,
    },
    /// As [`Call::Set`].
    Set(Changes),
    /// The same as `Write` to the end of the file.
    Append(#[serde(with = "serde_bytes")] Vec<u8>),
}

/// The ID of an answer without a question, which precedes the answers that may reveal its effects: [`News`], the
/// [`Versions`](crate::protocol::Versions) of cached descriptors, or a [mark](crate::Answer::mark).
pub(crate) const PUSHED: u64 = u64::MAX;

/// Maximum number of descriptors and locks in a [`Call::HandOver`], which must fit into a message.
pub const MAX_HANDED_LOCKS: usize = 8192;

/// Why locks cannot be handed to another node than home.
pub(crate) const ONLY_HOME: &str = "the process can move when it has released the file";

/// A system call. Handles are chosen by the guest's end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Call {
    /// Attributes of a tree's first folder, by its absolute path: [`Value::Attributes`].
    Root(#[serde(with = "serde_bytes")] Vec<u8>),
    /// Attributes of what a name leads to.
    Look(Entry),
    /// Names of a folder with the attributes of what they lead to: [`Value::Listing`].
    List {
        /// The folder.
        folder: Place,
        /// The [`Named::next`] of the last one that is known; 0: from the first.
        after: u64,
    },
    /// Attributes.
    Stat(Place),
    /// Changes attributes; returns all.
    Set {
        /// Of this file.
        file: Place,
        /// Which ones.
        changes: Changes,
    },
    /// readlink(2): [`Value::Bytes`].
    ReadLink(Place),
    /// access(2).
    Access {
        /// Of this file.
        file: Place,
        /// R_OK, W_OK, X_OK.
        mask: u32,
    },
    /// Returns attributes of what was made.
    Make {
        /// Where.
        entry: Entry,
        /// What.
        new: New,
        /// The process's umask.
        umask: u32,
    },
    /// unlink(2) or rmdir(2).
    Remove {
        /// What.
        entry: Entry,
        /// It is a folder.
        is_folder: bool,
    },
    /// renameat2(2).
    Rename {
        /// Old name.
        from: Entry,
        /// New name.
        to: Entry,
        /// RENAME_NOREPLACE and others.
        flags: u32,
    },
    /// link(2); returns attributes.
    Link {
        /// The file.
        file: Place,
        /// Its new name.
        entry: Entry,
    },
    /// open(2): [`Value::Opened`].
    Open {
        /// The file.
        file: Place,
        /// As for open(2).
        flags: i32,
        /// Its number from now on.
        handle: u64,
        /// The guest has nothing of what is in it.
        is_new: bool,
        /// The holder wants to keep the handle for later opens.
        defers_close: bool,
        /// The guest has not asked for the file, so home fails rather than recall a group that has mapped it.
        is_read_ahead: bool,
    },
    /// open(2) with O_CREAT: [`Value::Opened`].
    Create {
        /// Where.
        entry: Entry,
        /// As for open(2).
        flags: i32,
        /// Permissions.
        mode: u32,
        /// The process's umask.
        umask: u32,
        /// Its number from now on.
        handle: u64,
    },
    /// open(2) with O_TMPFILE: [`Value::Opened`].
    Unnamed {
        /// The folder.
        folder: Place,
        /// As for open(2).
        flags: i32,
        /// Permissions.
        mode: u32,
        /// The process's umask.
        umask: u32,
        /// Its number from now on.
        handle: u64,
    },
    /// The guest has closed it.
    Close(u64),
    /// pread(2), less only at the end of the file: [`Value::Bytes`].
    Read {
        /// From this file.
        handle: u64,
        /// From there.
        offset: u64,
        /// At most [`CHUNK_BYTES`](crate::protocol::CHUNK_BYTES).
        bytes: u32,
    },
    /// pwrite(2): [`Value::Written`].
    Write {
        /// To this file.
        handle: u64,
        /// To there; `None`: to the end of the file.
        offset: Option<u64>,
        /// At most [`CHUNK_BYTES`](crate::protocol::CHUNK_BYTES), unless it is sent in fragments.
        #[serde(with = "serde_bytes")]
        bytes: Vec<u8>,
    },
    /// copy_file_range(2): [`Value::Count`].
    Copy {
        /// File and offset.
        from: (u64, u64),
        /// File and offset.
        to: (u64, u64),
        /// At most so many.
        bytes: u64,
    },
    /// fsync(2), of a folder, too.
    Sync {
        /// The file.
        file: Place,
        /// Or fdatasync(2).
        data_only: bool,
    },
    /// lseek(2) with SEEK_DATA or SEEK_HOLE: [`Value::Offset`].
    Find {
        /// In this file.
        handle: u64,
        /// From there.
        offset: u64,
        /// A hole, not data.
        hole: bool,
    },
    /// fallocate(2).
    Allocate {
        /// For this file.
        handle: u64,
        /// FALLOC_FL_KEEP_SIZE and others.
        mode: u32,
        /// From there.
        offset: u64,
        /// So many.
        bytes: u64,
    },
    /// statvfs(3): [`Value::Space`].
    Space(Place),
    /// getxattr(2): [`Value::Bytes`].
    GetAttribute {
        /// Of this file.
        file: Place,
        /// Which.
        #[serde(with = "serde_bytes")]
        name: Vec<u8>,
    },
    /// listxattr(2): [`Value::Bytes`].
    ListAttributes(Place),
    /// setxattr(2), or removexattr(2) without a value.
    SetAttribute {
        /// Of this file.
        file: Place,
        /// Which.
        #[serde(with = "serde_bytes")]
        name: Vec<u8>,
        /// Its value.
        value: Option<serde_bytes::ByteBuf>,
        /// XATTR_CREATE or XATTR_REPLACE.
        flags: i32,
    },
    /// Takes, changes or gives back a lock. `EAGAIN` if another has it.
    Lock {
        /// On this file.
        handle: u64,
        /// Which.
        lock: Lock,
    },
    /// Who has a lock that conflicts with this one. The answers are those of [`What::Lock`](crate::What::Lock) and [`What::TestLock`](crate::What::TestLock).
    TestLock {
        /// On this file.
        handle: u64,
        /// Which.
        lock: Lock,
    },
    /// [`Value::News`]: all changes after this one that have happened by now.
    Check(u64),
    /// The same when there is one, or after a while.
    Await(u64),
    /// Like [`Call::Lock`], but a lock that is granted is answered with [`Value::News`], which are looked up after it was taken.
    LockAndCheck {
        /// On this file.
        handle: u64,
        /// Which.
        lock: Lock,
        /// The last change that is known.
        after: u64,
    },
    /// These in order, each by its open file, together at most [`CHUNK_BYTES`](crate::protocol::CHUNK_BYTES). After one has failed the others by the same open file
    /// are left out. Returns [`Value::Stored`].
    StoreAll(Vec<(u64, Step)>),
    /// Changes attributes of the served description that the [`Ask`](crate::Ask) names: [`Done::Nothing`](crate::protocol::Done::Nothing).
    SetServed(Changes),
    /// The guest is about to map a file shared. [`Value::News`] if home keeps others from opening it until the guest has closed it; else [`Value::Refused`].
    Claim {
        /// An open file of it.
        handle: u64,
        /// Readers must be kept out, too.
        is_writable: bool,
        /// The last change that is known.
        after: u64,
    },
    /// The guest is frozen for a move. [`Value::Nothing`] if its copy will get these locks; else [`Value::Unmovable`].
    HandOver(Vec<LockedDescriptor>),
    /// The present path of a file, as `/proc` shows it: [`Value::Bytes`].
    Path(Place),
    /// The [`Reference`] to a file, encoded: [`Value::Bytes`].
    Refer(Place),
    /// Opens a file that belongs to the user, or that the group has open: [`Value::Opened`].
    Reopen {
        /// A directory of the same mount.
        folder: Place,
        /// The file.
        reference: Reference,
        /// Its number from now on.
        handle: u64,
    },
    /// Supplementary groups for the user's later calls. They count only if a process of root has become that user.
    Groups(Vec<u32>),
    /// [`Done::Nothing`](crate::protocol::Done::Nothing) if the served description that the [`Ask`](crate::Ask) names is of this inode.
    IsServed(Inode),
    /// As [`Call::Close`], after the first open of a file whose contents the guest does not keep.
    CloseUncached(u64),
}

/// How the kernel that has a file finds it without a name, as long as it is open.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reference {
    pub(crate) boot_id: String,
    /// Device and inode number.
    pub(crate) id: (u64, u64),
    /// `struct file_handle`.
    #[serde(with = "serde_bytes")]
    pub(crate) handle: Vec<u8>,
}

/// A descriptor of a file on which the guest has locks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockedDescriptor {
    /// The process.
    pub pid: i32,
    /// The descriptor's number.
    pub fd: i32,
    /// Its description.
    pub handle: u64,
    /// Locks of that description, and of the process on the file.
    pub locks: Vec<Lock>,
}

impl Call {
    /// Whether the guest must see all earlier changes before it gets the result. Locks bring their own news. Writes, closes and changes of
    /// attributes are left out, because the kernel may need their answers to drop a file.
    pub(crate) fn may_reveal_change(&self) -> bool {
        match self {
            Self::Read { .. } | Self::Find { .. } => true,
            Self::Set { .. } => false,
            _ => self.inodes()[0].is_some(),
        }
    }

    /// Whether it changes a file or a lock, or leaves a file open.
    #[must_use]
    pub fn has_effect(&self) -> bool {
        let examines = matches!(self, Self::Root(_) | Self::Look(_) | Self::List { .. } | Self::Stat(_) | Self::Access { .. });
        let reads = matches!(self, Self::Read { .. } | Self::ReadLink(_) | Self::Path(_) | Self::GetAttribute { .. });
        !examines && !reads && !matches!(self, Self::Close(_) | Self::CloseUncached(_) | Self::Check(_))
    }

    /// The inodes that home must find for it.
    pub(crate) fn inodes(&self) -> [Option<Inode>; 2] {
        match self {
            Self::Rename { from, to, .. } => [Some(from.folder.inode), Some(to.folder.inode)],
            Self::Link { file, entry } => [Some(file.inode), Some(entry.folder.inode)],
            Self::Look(entry) | Self::Make { entry, .. } | Self::Remove { entry, .. } | Self::Create { entry, .. } => {
                [Some(entry.folder.inode), None]
            }
            Self::List { folder: file, .. }
            | Self::Unnamed { folder: file, .. }
            | Self::Stat(file)
            | Self::ReadLink(file)
            | Self::Space(file)
            | Self::ListAttributes(file)
            | Self::Set { file, .. }
            | Self::Access { file, .. }
            | Self::Open { file, .. }
            | Self::GetAttribute { file, .. }
            | Self::SetAttribute { file, .. } => [Some(file.inode), None],
            _ => [None, None],
        }
    }
}

/// What came of a [`Call`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Outcome {
    /// The last change that home knew before it made the call: later ones may not be in the result.
    pub as_of: u64,
    /// The kernel's error number if it failed.
    pub result: Result<Value, i32>,
}

/// Result of a [`Call`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Value {
    /// Just done.
    Nothing,
    /// See [`Attributes`].
    Attributes(Attributes),
    /// See [`Listing`].
    Listing(Listing),
    /// None at the end of the file.
    Bytes(#[serde(with = "serde_bytes")] Vec<u8>),
    /// A file has been opened.
    Opened {
        /// Its attributes.
        attributes: Attributes,
        /// All changes of its contents by others are reported until it is closed, so the guest may cache them.
        is_watched: bool,
        /// Home consents to a deferred close. It reports a change when another process can write the file.
        is_close_deferred: bool,
        /// All that is in it, if it is small, new to the guest, and was opened to be read: most programs do that next.
        contents: Option<serde_bytes::ByteBuf>,
    },
    /// Bytes have been written.
    Written {
        /// So many.
        count: u32,
        /// The file's attributes afterwards.
        attributes: Attributes,
    },
    /// A number of bytes.
    Count(u64),
    /// An offset.
    Offset(u64),
    /// See [`Space`].
    Space(Space),
    /// See [`News`].
    News(News),
    /// For each open file its attributes, or why a step has failed.
    Stored(Vec<(u64, Result<Attributes, i32>)>),
    /// Why not, in words.
    Refused(String),
    /// Why the locks of a [`Call::HandOver`] cannot change their owner.
    Unmovable(MoveError),
}

/// What statx(2) says.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attributes {
    /// Which inode.
    pub inode: Inode,
    /// Length.
    pub size: u64,
    /// Of 512 bytes.
    pub blocks: u64,
    /// Type and permissions.
    pub mode: u32,
    /// Names.
    pub links: u32,
    /// Owner.
    pub uid: u32,
    /// Group.
    pub gid: u32,
    /// Of a device file, as the kernel's 32-bit number.
    pub device: u32,
    /// Preferred size of reads and writes.
    pub block_size: u32,
    /// Seconds and nanoseconds of the last access, change of contents, change.
    pub times: [(i64, u32); 3],
    /// The number by which [`News`] tell of its changes; 0 if they do not, or only by its name. See also [`UNWATCHED`].
    pub watch: u32,
}

/// The [`Attributes::watch`] of a file that can get another name without a report. Its attributes must not be cached.
pub const UNWATCHED: u32 = u32::MAX;

impl Attributes {
    /// It is a folder.
    pub fn is_folder(&self) -> bool {
        self.mode & libc::S_IFMT == libc::S_IFDIR
    }
}

/// A part of a folder.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listing {
    /// The folder's own attributes.
    pub folder: Attributes,
    /// In the folder's order, without `.` and `..`.
    pub names: Vec<Named>,
    /// More follow.
    pub has_more: bool,
}

/// A name of a folder.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Named {
    /// The name.
    #[serde(with = "serde_bytes")]
    pub name: Vec<u8>,
    /// Position in the folder after it, as for seekdir(3).
    pub next: u64,
    /// Of what it leads to. Without the right to look at it only inode number and type are right, and `links` is 0.
    pub attributes: Attributes,
}

/// What statvfs(3) says.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Space {
    /// Bytes of a block, and of a fragment, in which the others count.
    pub block_sizes: (u64, u64),
    /// All, free, and free for ordinary users.
    pub blocks: (u64, u64, u64),
    /// Inodes: all, and free.
    pub inodes: (u64, u64),
    /// Longest name.
    pub name_bytes: u64,
}

/// Changes by others than the guest.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct News {
    /// Number of the last one.
    pub newest: u64,
    /// `None`: too many to tell, so anything may have changed.
    pub changes: Option<Vec<Change>>,
}

/// A change by somebody else than the guest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    /// Changes are numbered from 1.
    pub number: u64,
    /// The [`Attributes::watch`] of the folder or file.
    pub watch: u32,
    /// Of a folder: the name that it concerns; empty: the folder or file itself.
    #[serde(with = "serde_bytes")]
    pub name: Vec<u8>,
    /// The name appeared, went, or leads to something else.
    pub is_renamed: bool,
    /// Contents have changed, not only attributes.
    pub is_written: bool,
}

impl Change {
    /// It concerns a folder of which home reports nothing more.
    pub fn ends_watch(&self) -> bool {
        self.name.is_empty() && self.is_renamed
    }
}
