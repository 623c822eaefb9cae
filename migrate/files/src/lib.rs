//! Open files that stay at home while their process is away.
//!
//! An open file description that others at home share, or that holds a lock, cannot be opened anew elsewhere: the offset would part, the lock would be
//! lost. So home keeps it (the stub has it open), and the guest gets a file of a small FUSE file system instead. Whatever the guest does with that is done
//! at home, on the very same description: offset, append mode, locks and the tokens of a pipe stay the kernel's own.
//!
//! The price is a round trip for each call. A regular file that only the guest's descriptions lead to is therefore *cached*: its pages and its positions are
//! kept by the guest's kernel. Home finds its changes, and the holder drops its pages, as for a file in a tree (`home/directories/watch.rs`,
//! `holder/order.rs`). All others are served *directly*, call by call.
//!
//! Each lock is a round trip, too, unless it is *delegated* to the guest's node while nobody else has the file open (`delegation.rs`).
//!
//! Whole [folder trees](trees) of home are served by an [`environment`], or by the same process and the same stream.
//!
//! A guest that has come home needs no trip for its data. [`Server`] has home's files itself: the very descriptions, or for files that are cached elsewhere the
//! same files opened anew, which the guest's kernel then reads, writes and maps without asking (FUSE passthrough). Only locks are still asked for: so they are
//! the stub's all the time. A process that asks for them often gets the real file at a moment without locks (`reopen.rs`).
//!
//! The writes to an output wait for nothing (`write_behind.rs`). A lock stays at
//! home for good, since nobody would have it while it is handed over; the guest's kernel does not list it (`lslocks`, `/proc/PID/fdinfo`).
//!
//! ```text
//! guest: read(0, ..)                                                    home
//!   kernel, FUSE --> [`Server`] -- Ask{Read, Here} --> shim ----> shim ----> [`execute`]: read(2) on the stub's description
//!   kernel, FUSE <--            <-- Answer{Bytes}  ------------------------
//! ```
//!
//! [`protocol`] is what the two say. [`execute`] is home's end: every question is answered at once, waiting is the asker's business. [`Server`] is the
//! guest's: a process of the guest's namespaces, started by the agent, that serves the files of one group. [`Mount`] makes the file system, which has no
//! place in any folder: nobody can see it but through the open files.
//!
//! *Which file is which.* CRIU knows them by mount and inode only, and opens each description anew when it restores them. When all is restored and
//! nothing has run yet, the agent tells which descriptor of which process is which description ([`Placed`]); the server takes a copy of each, by which it
//! also knows where the guest's own position stands, and whether anybody still has the file.

pub mod environment;
mod fragments;
mod holder;
mod home;
mod lock_ranges;
pub mod memory;
pub mod node_cache;
pub mod protocol;
mod sys;
pub mod trees;

pub use fragments::Fragments;
pub use holder::hooks::Hooks;
pub use holder::mapped_locks::check_mapped_locks;
pub use holder::maps::is_in_execve;
pub use holder::mount::{Mount, TREES};
pub use holder::order::fence::{Fence, Fenced};
pub use holder::orders::Orders;
pub use holder::server::{ServedTrees, Server, Shown};
pub use holder::shared_descriptors::device::device_at_home;
pub use holder::shared_descriptors::handles::is_served_file;
pub use holder::shared_descriptors::pipes::{PIPE_BLOCKS, is_served_pipe, pipe_size, unread_bytes};
pub use holder::shared_descriptors::seek::{seek_at_home, update_position};
pub use home::lock_gate;
pub use home::shared_descriptors::calls::{execute, is_same_file};
pub use home::shared_descriptors::gate::OpenGate;
pub use home::shared_descriptors::originals::{Originals, is_local};
pub use protocol::{Answer, Ask, Placed, What};

/// A thread that panicked leaves nothing half done here.
fn lock<T>(shared: &std::sync::Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    shared.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}
