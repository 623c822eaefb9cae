//! Traces all threads of a guest, so that its calls, signals and forks can be examined and corrected whatever its C library.
//!
//! A [`Tracer`] turns the stops of threads into [`Event`]s, and the thread waits until its caller gives an [`Answer`]. A thread has only one
//! tracer, so CRIU gets it in three steps:
//!
//! 1. [`Tracer::hold`] stops it between two instructions, when all its events have been answered.
//! 2. [`Tracer::park`] sends it into pause(2) with all signals blocked, and detaches. It then does nothing, whoever dumps, restores or kills
//!    its next tracer. What it was doing is in a [`Parked`].
//! 3. [`Tracer::seize`] attaches again, on any node, and puts that back.
//!
//! A call that one of these stops has ended is made again, with the rest of its timeout and with its own signal mask. So is one that an
//! ignored signal has ended, which happens only under a tracer.
//!
//! | module | subject |
//! |---|---|
//! | `tracer` | all threads: births, exits, and holding them |
//! | `thread` | one thread, and how it repeats a call |
//! | `waits` | the timeouts and signal masks among the arguments of calls |
//! | `park` | the state that travels beside the images |

mod park;
mod thread;
mod tracer;
mod waits;

use mosix_sys::sys::{End, SigInfo};
pub use park::Parked;
pub use tracer::Tracer;
pub use waits::TIMED_CALLS;

/// The `SECCOMP_RET_DATA` with which a filter must stop each of the [`TIMED_CALLS`] that has a relative timeout, unless it stops it anyway.
/// The tracer notes the deadline, and reports no event. A wait whose beginning it has not seen gets its whole timeout once more.
pub const NOTE_DEADLINE: u16 = 0x4d57;

/// A system call, as its thread has made it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Call {
    /// Its number on x86-64.
    pub number: i64,
    /// All six registers.
    pub arguments: [u64; 6],
    /// The address behind its instruction.
    pub address: u64,
}

/// What a thread has done. It waits for an [`Answer`], unless it has ended.
#[derive(Debug, Clone, Copy)]
pub enum Event {
    /// A filter has stopped a call before it runs, with this `SECCOMP_RET_DATA`.
    Call(Call, u16),
    /// A call has this result, which [`Answer::Watch`] has asked for.
    Returned(i64),
    /// It has created this thread or process.
    Forked(i32),
    /// It is new, and has not run. This can come before or after its creator's [`Event::Forked`].
    Born,
    /// It has executed a program, which has not run.
    Executed,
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
    /// The call does not run, and the thread makes it again. Use this for a thread that is being held.
    Repeat,
    /// The signal is delivered with this information.
    Deliver(SigInfo),
}
