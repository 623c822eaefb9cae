//! A call that a signal interrupts begins again if the signal's handler was set up so (SA_RESTART).
//!
//! The kernel has an error number for that, ERESTARTSYS, but takes it from no FUSE server: such can only say EINTR, and the program sees it in any case. Now
//! the kernel looks at that number only when the thread leaves the call. So it is stopped there for a moment, and EINTR made ERESTARTSYS.

use std::io;

use mosix_sys::sys::{self, Stop};

const EINTR: u64 = -(libc::EINTR as i64) as u64;
const ERESTARTSYS: u64 = -512_i64 as u64;

/// Calls `answer`, which answers the call of thread `tid` with EINTR. One that somebody else traces sees that: CRIU's copy makes the call again.
pub(crate) fn interrupt(tid: u32, answer: impl FnOnce()) {
    let tid = tid.cast_signed();
    // It cannot stop before it has the answer.
    let stops = sys::seize(tid, 0).and_then(|()| sys::interrupt(tid)).is_ok();
    answer();
    if stops && !matches!(sys::wait(tid, true), Ok(Some((_, Stop::Ended(_))))) {
        // An error is the thread's end, of which its parent learns only after its tracer.
        if restart(tid).and_then(|()| sys::detach(tid, 0)).is_err() {
            let _ = sys::wait(tid, true);
        }
    }
}

fn restart(tid: i32) -> io::Result<()> {
    let mut registers = sys::registers(tid)?;
    // Part of it may be done: then that is the result.
    if registers.rax == EINTR {
        registers.rax = ERESTARTSYS;
        sys::set_registers(tid, registers)?;
    }
    Ok(())
}
