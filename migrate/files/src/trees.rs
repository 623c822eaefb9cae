//! Folder trees of home that the guest sees at the same paths, though its node has none of their files.
//!
//! The guest's node mounts one FUSE file system in the guest's mount namespace. Each system call on it that its kernel and [`names`] cannot answer is made
//! at home ([`calls`]), with the rights of the guest's processes there ([`rights`]).
//!
//! ```text
//! guest: open("/home/anna/notes")                                      home
//!   kernel, FUSE --> names: known, or
//!                    What::Tree(Call::Look ..) --> mosix-shim --> ... --> calls: openat(2)
//! ```
//!
//! Names, attributes and contents are cached without a time limit. Home [watches](watch) what the guest has cached, and reports each change by somebody
//! else; the guest learns of nothing that happened after a change before that is in effect. What home cannot watch, such as its own files on a file server,
//! is not cached. Files opened with O_APPEND are written at home's end of the file.
//!
//! What the guest changes is at home when its system call returns, but for what it writes to files: that is there when it closes or synchronizes the file, and
//! before anybody hears of the guest by home, or sees what it changes later ([`behind`]). What it writes through a shared mapping is there when it unmaps, synchronizes
//! or closes the file, gives back a lock, or moves on.
//!
//! A file that the guest has mapped shared is closed to other processes; one that opens it waits until the guest has come home ([`guards`]). The guest's locks
//! come home with it ([`homecoming`]).

mod answers;
mod attributes;
mod behind;
mod calls;
mod claims;
mod closing;
mod deleted;
mod events;
mod filesystem;
mod groups;
mod guards;
mod guest;
mod home;
mod homecoming;
pub mod identity;
mod kept;
mod leaving;
mod listing;
mod locks;
mod mapped_stores;
mod mappings;
mod mount_points;
pub mod nameless;
mod names;
mod openers;
pub mod protocol;
mod renamed;
mod retained;
mod rights;
mod rivals;
mod second_open;
mod served_locks;
mod special;
mod statx;
mod store;
mod syscalls;
mod visitor;
mod watch;
mod writers;

pub(crate) use answers::time;
pub use deleted::shared_deleted_file;
pub(crate) use filesystem::TreeSystem;
pub(crate) use guest::{Guest, user_of};
pub use home::{Held, Trees, has_news};
pub use homecoming::Homecoming;
pub use leaving::locked_file;
pub(crate) use leaving::{Descriptor, locked_descriptors};
pub use mappings::{claim_mapping, claim_mappings_of};
pub use mount_points::declare_mount_points;
pub use renamed::{Misnamed, misnamed_files, renamed_files};
pub use rights::Rights;
pub use second_open::ServedFile;
pub use special::{OnSpecialFile, SpecialKind, SpecialLookup};
