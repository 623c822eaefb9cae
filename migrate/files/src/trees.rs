//! Folder trees of home that the guest sees at the same paths, though its node has none of their files.
//!
//! The guest's node mounts one FUSE file system in the guest's mount namespace. Each system call on it that its kernel and `names.rs` cannot answer is made
//! at home (`calls.rs`), with the rights of the guest's processes there (`rights.rs`).
//!
//! ```text
//! guest: open("/home/anna/notes")                                      home
//!   kernel, FUSE --> names: known, or
//!                    What::Tree(Call::Look ..) --> mosix-shim --> ... --> calls: openat(2)
//! ```
//!
//! The server caches names and attributes without a time limit, as the kernel does contents. The kernel gets each name for a lease (`name_leases.rs`).
//! Home [watches](crate::home::directories::watch) what the guest has cached, and reports each change by somebody
//! else; the guest learns of nothing that happened after a change before that is in effect. What home cannot watch, such as its own files on a file server,
//! is not cached. Files opened with O_APPEND are written at home's end of the file.
//!
//! What the guest changes is at home when its system call returns, but for what it writes to files: that is there when it closes or synchronizes the file, and
//! before anybody hears of the guest by home, or sees what it changes later (`behind.rs`). What it writes through a shared mapping is there when it unmaps, synchronizes
//! or closes the file, gives back a lock, or moves on.
//!
//! A file that the guest has mapped shared is closed to other processes; one that opens it waits until the guest has come home (`guards.rs`). The guest's locks
//! come home with it (`homecoming.rs`).
//!
//! Limits: directories beyond the first 32,768 are not cached, nor are the attributes of unreadable files or of files beyond the first 131,072. Home keeps up to 4096
//! files open that the guest has closed. While a process at home has a file open read-write, the guest rereads it often. A guest with an exclusive POSIX lock on a file
//! that others have open fails to come home three times; the fourth attempt stops them during the move.

pub(crate) mod groups;
pub mod nameless;
pub(crate) mod openers;
pub mod protocol;
pub mod reopened;

pub(crate) use crate::holder::directories::answers::time;
pub(crate) use crate::holder::directories::filesystem::TreeSystem;
pub(crate) use crate::holder::directories::guest::{Guest, user_of};
pub use crate::holder::directories::identity;
pub use crate::holder::directories::leaving::locked_file;
pub(crate) use crate::holder::directories::leaving::{Descriptor, locked_descriptors, locked_mapping};
pub use crate::holder::directories::mappings::{claim_mapping, claim_mappings_of};
pub use crate::holder::directories::mount_points::{declare_home_only, declare_mount_points};
pub use crate::holder::directories::programs::{OnPrivilegedProgram, PrivilegedStart};
pub use crate::holder::directories::renamed::{Misnamed, misnamed_files, pin_misnamed_files, renamed_files};
pub use crate::holder::directories::special::{OnSpecialFile, SpecialKind, SpecialLookup};
pub use crate::home::directories::deleted::shared_deleted_file;
pub use crate::home::directories::homecoming::Homecoming;
pub use crate::home::directories::mounts::mounts_version;
pub use crate::home::directories::rights::Rights;
pub use crate::home::directories::rivals::is_shim_or_stub;
pub use crate::home::directories::second_open::ServedFile;
pub use crate::home::directories::service::{Held, OpenFiles, Trees, has_news};
