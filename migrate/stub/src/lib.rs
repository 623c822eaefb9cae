//! What stays at home when a process has been migrated: the stub that its body becomes, the injector that
//! makes it so, and the watcher that lets it stop, continue and die exactly as the guest does.
//!
//! # How it works
//!
//! Before the guest runs, [`SignalMasks`] blocks all signals in the frozen home body.
//!
//! Once the guest runs elsewhere, the frozen home body is of no more use but for what the kernel ties to
//! its pid: parent, process group, session, terminal, open file descriptions, locks, and the `wait()` of
//! its parent. [`Watcher::adopt`] keeps exactly that:
//!
//! 1. every thread is seized by ptrace and stopped while the cgroup freezer still holds it, so none of
//!    them ever executes another instruction of the program (module `create`);
//! 2. its other threads are parked (module `threads`), its memory is unmapped, and a page with a few bytes of code takes their place (module `strip`; the
//!    [code](stub_image)'s only instruction is `pause()`). No program is executed: all that is named above remains, and home's tools go on
//!    seeing the process that was there;
//! 3. one thread of the daemon traces all stubs and sees each signal before it acts. It is suppressed and
//!    handed on as a [`StubEvent`]; what the guest then did comes back through [`Watcher::stop`],
//!    [`Watcher::cont`] and [`Watcher::finish`].
//!
//! The stub has no code to attack, no descriptor of ours and no connection: the daemon does all pumping
//! itself, with pipes and terminals that it opens anew through `/proc/PID/fd`. If the daemon dies, its stubs are killed by the kernel
//! (`PTRACE_O_EXITKILL`), so that nothing looks alive that is not.
//!
//! Before the guest forks or starts a thread, its stub does: see [`Watcher::fork`] and [`Watcher::add_thread`].
//!
//! # What a stub keeps and what it does not
//!
//! Kept: pid, parent, process group, session, terminal, cgroup, namespaces, credentials, nice value, limits, all descriptors, POSIX and
//! flock locks; in `/proc/PID`, `exe`, `comm`, `cwd`, `root`, `auxv`, the first 64 KiB of each of `cmdline` and `environ`, and who may read them;
//! pending signals (reported one by one).
//! Changed: hardly any memory; all timers are gone, because the guest has them; terminal stops and SIGCHLD have their default dispositions. The
//! kernel's SIGCHLD is not reported: the guest gets its own.
//!
//! # Rules for the program that uses it
//!
//! * No thread may call `waitpid(-1)` or `wait()` without `__WNOTHREAD`: it would take the watcher's events.
//! * The process gets a SIGCHLD for each ptrace stop, as any tracer does: a handler must look by pid whose it is.
//! * A child of the daemon's own process cannot be adopted ([`AdoptReason::OwnChild`]): to the kernel tracer
//!   and parent would be the same, and job control would be hidden from the parent.
//! * Not for a memory map, descriptor table or tree shared with processes outside the group: whoever
//!   chooses what to migrate must have refused those.

#[cfg(not(all(target_os = "linux", target_arch = "x86_64")))]
compile_error!("mosix-stub injects x86_64 Linux system calls and runs nowhere else");

mod birth;
mod create;
mod error;
mod identity;
mod keeper;
mod killed;
mod lender;
mod locks;
mod masks;
mod memory;
mod procfs;
mod send;
mod shown_files;
mod strip;
pub mod stub_image;
mod sys;
mod threads;
mod watcher;

pub use error::{AdoptError, AdoptReason, StubError};
pub use keeper::{Member, StubEvent};
pub use lender::{Lender, with_user_namespace};
pub use locks::RecordLock;
pub use masks::SignalMasks;
pub use memory::KeptMemory;
pub use mosix_sys::sys::End;
pub use shown_files::ShownFiles;
pub use watcher::Watcher;
