//! A call that a signal interrupts begins again if the signal's handler was set up so (SA_RESTART).
//!
//! The kernel has an error number for that, ERESTARTSYS, but takes it from no FUSE server, which can only say EINTR. The kernel looks at the number
//! only when the thread leaves the call, so the guest's tracer stops it there, and changes the number.

use mosix_sys::guest_tracer::{Catch, Connection, Request};

/// Calls `answer`, which answers the call of thread `tid` with EINTR.
pub(crate) fn interrupt(tid: u32, answer: impl FnOnce()) {
    if let Some((tracer, inner)) = Connection::to_tracer_of(tid.cast_signed()) {
        // After an error the thread has ended, or runs a call for another tracer.
        let _ = tracer.ask(&Request::Catch(inner, Catch::Restart));
    }
    answer();
}
