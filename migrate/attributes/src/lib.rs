//! Attributes of processes that the kernel keeps and that a move must not lose: scheduling, CPUs, I/O priority, limits and the like.
//!
//! | attribute | carried by | mirrored between stub and guest | set |
//! |---|---|---|---|
//! | nice value, scheduling policy | CRIU | yes | from outside |
//! | limits | CRIU | yes, but `RLIMIT_CPU` | from outside |
//! | CPU affinity, I/O priority | [`store`](carried::store) | yes | from outside |
//! | timer slack, `coredump_filter` | [`store`](carried::store) | no | from outside |
//! | personality, memory policy, `PR_SET_MDWE`, protection against speculation | CRIU | no | by the thread itself |
//! | CPU clocks | [`cpu_time`] | no | added by the process itself |
//! | peak memory, and the usage of children | [`resource_usage`] | no | added by the process itself |
//!
//! The last two are [patches](patch) of the C library, which the module `owners` lists.
//!
//! [`inside`] and [`amx`] find what cannot be set again: Landlock, keys and the like.
//!
//! A new attribute is a variant of [`Attribute`], with its kind in [`Attribute::is_same_kind`], and is read in [`settings`] if others may change it at
//! any time, or in [`carried`] if CRIU does not carry it. [`set`] or [`own::set`] sets it.

pub mod amx;
mod attribute;
pub mod carried;
pub mod command_line;
pub mod cpu;
pub mod cpu_time;
pub mod credits;
pub mod inside;
mod mirror;
pub mod name_cache;
pub mod oom;
pub mod own;
mod owners;
pub mod patch;
pub mod resource_usage;
mod side_file;
pub mod started;
pub mod stat_times;
mod sys;
pub mod terms;

pub use attribute::{Attribute, Limit, Scheduling, set, settings};
pub use mirror::{Changes, Mirror};
pub use mosix_sys::Cpus;
