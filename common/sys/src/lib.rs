//! Other processes: reading `/proc`, stopping them under ptrace, and making them run system calls.
//!
//! * [`sys`]: the system calls on tracees, each wrapped once. All `unsafe` calls are there.
//! * [`tracee`]: [`Injector`](tracee::Injector), by which a stopped process runs system calls.
//! * [`mod@visit`]: the short visit: stop a running process, make some calls, let it go on as if nothing had happened.
//! * [`waits`]: calls that a stop has ended are made again.
//! * [`guest_tracer`]: requests to the tracer that a guest always has. [`seccomp`]: filters.
//! * [`programs`]: those that are known by name.
//! * [`pause`]: a process stands still for a while.
//! * [`patience`]: a wait that a user can prolong has a limit.
//! * [`priority`]: this process runs first while it moves another.
//! * [`hold`]: a new process sleeps until it is placed.
//! * [`container`]: processes with other mounts or users.
//! * [`job_namespace`]: the two PIDs of a job that has resumed in a PID namespace.
//! * [`partial`]: calls that a stop has shortened are completed.
//! * [`procfs`]: readers of `/proc`. [`cgroup`]: the cgroup freezer. [`memory_limits`]: those of cgroups. [`path_text`]: file names as text. [`Cpus`]: CPU affinity.
//! * [`user`]: file access as the user of a process. [`modes`]: permissions of our own files. [`durable`]: writing them. [`kernel`]: probes for its features. [`btf`]: its types. [`bpf`]: programs in it. [`mapping_flags`]: a quick part of `smaps`. [`fd_table`]: descriptors that `/proc/PID/fd` does not show.
//! * [`descriptors`]: passing one over a socket. [`sock_diag`]: lists of sockets. [`allocator`]: settings of `malloc`. [`userfaultfd`]: page faults of other processes.
//!
//! No instruction of the program is changed, so its other threads may run meanwhile.

#[cfg(not(all(target_os = "linux", target_arch = "x86_64")))]
compile_error!("mosix-sys injects x86_64 Linux system calls and runs nowhere else");

pub mod allocator;
pub mod bookings;
pub mod bpf;
pub mod btf;
pub mod cgroup;
pub mod code_writer;
pub mod container;
mod cpus;
pub mod descriptors;
pub mod durable;
#[doc(hidden)]
pub mod fail_point;
pub mod fd_table;
pub mod guest_tracer;
pub mod hold;
pub mod job_namespace;
pub mod keeper;
pub mod kernel;
pub mod mapping_flags;
pub mod memory_limits;
pub mod modes;
pub mod partial;
pub mod path_text;
pub mod patience;
pub mod pause;
pub mod priority;
pub mod procfs;
pub mod programs;
pub mod seccomp;
mod signal_frame;
pub mod sock_diag;
mod stop_signal;
pub mod sys;
pub mod time_slice;
pub mod tracee;
pub mod user;
pub mod userfaultfd;
pub mod visit;
pub mod waits;

pub use cpus::Cpus;
pub use stop_signal::forget_terminal_stop;
pub use visit::{Stopped, Threads, VisitError, visit, visit_blocked};
