//! Gives an interrupted wait the rest of its timeout, so that it needs no tracer afterwards.
//!
//! That replaces an argument, which the kernel promises to keep. The wrappers of a shared C library do not rely on that, and their callers may not.
//! So their call is changed in place, where a signal handler can still unwind the stack to cancel the thread. Any other code makes the call from a
//! few instructions of ours, which then restore the argument.

use std::ops::Range;
use std::time::Duration;

use super::Call;
use crate::partial::place;
use crate::{hold, procfs, sys};

const RED_ZONE_BYTES: u64 = 128;
/// `rdi`, `rdx`, `r10`, `r8`, and the address to return to. A `timespec` follows them.
const SAVED_BYTES: u64 = 5 * 8;
const FRAME_BYTES: u64 = SAVED_BYTES + 16;
/// Offset behind the `syscall` instruction.
const RETURNED: u64 = 2;
/// Like a `syscall` instruction, it changes only `rax`, `rcx` and `r11`. Saved jobs contain it.
#[rustfmt::skip]
const CODE: [u8; 19] = [
    0x0f, 0x05,                            // syscall
    0x5f, 0x5a, 0x41, 0x5a, 0x41, 0x58,    // pop rdi, rdx, r10 and r8
    0x59,                                  // pop rcx
    0x48, 0x8d, 0xa4, 0x24, 0x90, 0, 0, 0, // lea rsp, [rsp + 16 + 128]
    0xff, 0xe1,                            // jmp rcx
];
/// The code lies before that of a hold.
pub(crate) const DISTANCE_BYTES: u64 = (hold::CODE_BYTES + CODE.len()) as u64;

/// The code of the shared C library in a process, which is looked for when it is first needed.
#[derive(Debug, Default)]
pub struct Library(Option<Vec<Range<u64>>>);

impl Library {
    /// The same call of the thread `tid` with the timeout `left`. This writes to unused parts of its stack, and may install our code. `None`: it has
    /// no relative timeout, or the process has no room.
    pub fn shorten(&mut self, tid: i32, call: Call, left: Duration) -> Option<Call> {
        let timeout = call.timeout()?;
        let (mut call, place) = if is_ours(tid, &call) {
            (call, call.stack + SAVED_BYTES)
        } else if self.has(tid, &call) {
            // A signal handler leaves the red zone alone, and a wrapper uses at most its top.
            (call, call.stack.checked_sub(RED_ZONE_BYTES)?)
        } else {
            let ([rdi, _, rdx, r10, r8, _], stack) = (call.arguments, call.stack.checked_sub(RED_ZONE_BYTES + FRAME_BYTES)?);
            sys::write_memory(tid, stack, [rdi, rdx, r10, r8, call.address].map(u64::to_ne_bytes).as_flattened()).ok()?;
            (Call { stack, address: install(tid)? + RETURNED, ..call }, stack + SAVED_BYTES)
        };
        let (index, value) = timeout.encode(left, tid, place)?;
        call.arguments[index] = value;
        Some(call)
    }

    /// Installs our code if [`Self::shorten`] needs it for this call. Returns false if there is no room.
    pub(super) fn prepare(&mut self, tid: i32, call: &Call) -> bool {
        self.has(tid, call) || install(tid).is_some()
    }

    fn has(&mut self, tid: i32, call: &Call) -> bool {
        let is_library = |path: &str| path.ends_with("/libc.so.6") || path.ends_with("/ld-musl-x86_64.so.1");
        let find = || {
            let text = procfs::text(tid, "maps").unwrap_or_default();
            procfs::maps(&text).filter(|entry| entry.is_executable() && is_library(entry.name)).filter_map(|it| it.addresses()).collect()
        };
        self.0.get_or_insert_with(find).iter().any(|code| code.contains(&call.address))
    }
}

fn is_ours(tid: i32, call: &Call) -> bool {
    is_at(tid, call.address.wrapping_sub(RETURNED))
}

fn is_at(tid: i32, address: u64) -> bool {
    let mut found = [0; CODE.len()];
    sys::read_memory(tid, address, &mut found).is_ok() && found == CODE
}

/// Writes the code unless it is there, and returns its address.
fn install(tid: i32) -> Option<u64> {
    place::room_before_code(tid, DISTANCE_BYTES, true).filter(|address| is_at(tid, *address) || place::write(tid, *address, &CODE))
}
