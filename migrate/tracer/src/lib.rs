//! Traces all threads of a guest, so that its calls, signals and forks can be examined and corrected whatever its C library.
//!
//! A [`Tracer`] turns the stops of threads into [`Event`]s, and the thread waits until its caller gives an [`Answer`]. A thread has only one
//! tracer, so CRIU gets it in three steps:
//!
//! 1. [`Tracer::hold`] stops it between two instructions, when all its events have been answered.
//! 2. [`Tracer::park`] sends it into pause(2) with all signals blocked, and detaches. It then does nothing, whoever dumps, visits or kills
//!    its next tracer. What it was doing is in a [`Parked`].
//! 3. [`Tracer::release`] attaches again and puts that back. On another node, [`Tracer::seize`] does.
//!
//! Other processes ask for these steps by the [`Requests`] of [`mosix_sys::guest_tracer`].
//!
//! A call that one of these stops has ended is made again, with the rest of its timeout and with its own signal mask. So is one that an
//! ignored signal has ended, which happens only under a tracer.
//!
//! | module | subject |
//! |---|---|
//! | `tracer` | all threads: births, exits, and holding them |
//! | `thread` | the stops of one thread |
//! | `calls` | how a thread repeats a call |
//! | `park` | the state that travels beside the images |
//! | `undo` | takes back a fork |
//! | `requests` | the socket for other processes |

mod calls;
mod park;
mod requests;
mod thread;
mod tracer;
mod undo;

use mosix_sys::sys::{End, SigInfo};
pub use mosix_sys::waits::Call;
pub use park::{Parked, Resumption};
pub use requests::Requests;
pub use tracer::{HoldId, Tracer};

/// Returns `eax`, `ebx`, `ecx` and `edx` for a leaf and a subleaf of CPUID. `None`: the guest has no breakpoints.
pub type Cpuid = fn(u32, u32) -> Option<[u32; 4]>;

/// What a thread has done. It waits for an [`Answer`], unless it has ended.
#[derive(Debug, Clone, Copy)]
pub enum Event {
    /// A filter has stopped a call before it runs, with this `SECCOMP_RET_DATA`. Of a call that it stops with
    /// [`NOTE_DEADLINE`](mosix_sys::guest_tracer::NOTE_DEADLINE), only the deadline is noted; a wait whose beginning the tracer has not seen gets its
    /// whole timeout once more.
    Call(Call, u16),
    /// A call has this result, which [`Answer::Watch`] has asked for.
    Returned(i64),
    /// A signal or a hold has interrupted the call that [`Answer::Watch`] was for. If it is made again, the filter stops it again.
    Interrupted,
    /// It has created this thread or process. The result of the call is not reported.
    Forked(i32),
    /// It is new, and has not run. This can come before or after its creator's [`Event::Forked`].
    Born,
    /// It has executed a program, which has not run. It had this ID before, which is gone unless it is that of the main thread.
    Executed(i32),
    /// It is about to get this signal.
    Signal(SigInfo),
    /// It is gone.
    Ended(End),
}

/// How a thread goes on after an [`Event`].
#[derive(Debug, Clone, Copy)]
pub enum Answer {
    /// As it would without a tracer.
    Continue,
    /// The call runs, and its result is reported.
    Watch,
    /// The call returns this value. If it has not run, it does not.
    Return(i64),
    /// The call does not run, and ends as if a signal had interrupted it.
    Interrupt(Restart),
    /// The call does not run. The thread stands still until [`Tracer::fail`], and makes the call again on another node. After
    /// [`Event::Returned`] or [`Event::Executed`] it stands still behind the call. After [`Event::Signal`] the signal stays pending.
    Suspend,
    /// Another answer may follow. If a hold needs the thread before that, the call is interrupted.
    Later(Restart),
}

/// When the kernel makes an interrupted call again, instead of letting it fail with `EINTR`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Restart {
    /// `ERESTARTSYS`: unless a handler without `SA_RESTART` runs first.
    IfWanted = -512,
    /// `ERESTARTNOINTR`.
    Always = -513,
    /// `ERESTARTNOHAND`: unless any handler runs first.
    IfUnhandled = -514,
}
