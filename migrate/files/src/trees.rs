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

mod answers;
mod behind;
mod calls;
mod closing;
mod events;
mod filesystem;
mod guest;
mod home;
pub mod identity;
mod kept;
mod listing;
mod locks;
mod mappings;
mod mount_points;
mod names;
pub mod protocol;
mod retained;
mod rights;
mod special;
mod statx;
mod store;
mod syscalls;
mod watch;

use crate::handles::numbers;

pub(crate) use answers::time;
pub(crate) use filesystem::TreeSystem;
pub(crate) use guest::{Guest, user_of};
pub use home::{Held, Trees, has_news};
pub use mappings::claim_mapping;
pub use mount_points::declare_mount_points;
pub use rights::Rights;
pub use special::{OnSpecialFile, SpecialKind, SpecialLookup};

/// A file of such a tree on which one of these processes has a lock, in words. The lock would end if they moved on: home has it for this node.
pub fn locked_file(pids: &[i32]) -> Option<String> {
    // The kernel says of a handle on a process that each attribute is there, and empty.
    let is_locked = |path: &String| rustix::fs::getxattr(path, filesystem::LOCKED, &mut [0u8; 1]).is_ok_and(|length| length > 0);
    let of = |pid: &i32| {
        let pid = *pid;
        numbers(&format!("/proc/{pid}/fd")).into_iter().map(move |fd| format!("/proc/{pid}/fd/{fd}"))
    };
    let file = pids.iter().flat_map(of).find(is_locked)?;
    Some(std::fs::read_link(&file).map_or(file, |path| path.display().to_string()))
}
