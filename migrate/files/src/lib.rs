//! Open files that stay at home while their process is away.
//!
//! An open file description that others at home share, or that holds a lock, cannot be opened anew elsewhere: the offset would part, the lock would be
//! lost. So home keeps it (the stub has it open), and the guest gets a file of a small FUSE file system instead. Whatever the guest does with that is done
//! at home, on the very same description: offset, append mode, locks and the tokens of a pipe stay the kernel's own.
//!
//! The price is a round trip for each call. A regular file that only the guest's descriptions lead to is therefore *cached*: its pages and its positions are
//! kept by the guest's kernel. Whatever may tell the guest of a change first has the cache checked: a lock that is granted, input, a signal. Home knows the
//! changes from its kernel (`originals.rs`, `cache.rs`). All others are served *directly*, call by call.
//!
//! Each lock is a round trip, too, unless it is *delegated* to the guest's node while nobody else has the file open (`delegation.rs`).
//!
//! Whole [folder trees](trees) of home are served by the same process and the same stream.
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
//!   kernel, FUSE --> [`Server`] -- Ask{Read, Here} --> mosixd --> mosixd --> [`execute`]: read(2) on the stub's description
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

mod cache;
mod call;
mod delegation;
mod execute;
mod fence;
mod filesystem;
mod handles;
mod home;
mod kernel;
pub mod lock_gate;
mod lock_ranges;
mod mapped_locks;
mod maps;
mod mount;
mod originals;
pub mod protocol;
mod reopen;
mod restart;
mod server;
mod shared;
mod sys;
pub mod trees;
mod unlock_rate;
mod waiters;
mod write_behind;

pub use delegation::OpenGate;
pub use execute::{execute, is_same_file};
pub use fence::{Fence, Fenced};
pub use handles::is_served_file;
pub use mapped_locks::check_mapped_locks;
pub use mount::{Mount, TREES};
pub use originals::{Originals, is_local};
pub use protocol::{Answer, Ask, Placed, What};
pub use server::{Hooks, Orders, ServedTrees, Server, Shown};
