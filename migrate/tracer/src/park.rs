//! Makes a stopped thread harmless without a tracer. Calls that its filter stops would fail then, so it must run nothing but pause(2).

use std::collections::BTreeMap;
use std::io;

use libc::user_regs_struct;
use mosix_sys::park::ALL_BLOCKED;
use mosix_sys::sys;
use mosix_sys::tracee::{SYSCALL, find_syscall};
use mosix_sys::visit::CS_64;
use serde::{Deserialize, Serialize};

use crate::thread::{Calls, Position, follows_syscall, is_restart, read_words};

/// Offset of `rseq_cs` in `struct rseq`.
const RSEQ_CS: u64 = 8;

/// What parked threads were doing, by their IDs. It must travel with their images, which show only pause(2).
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Parked(pub(crate) BTreeMap<i32, Saved>);

impl Parked {
    /// The number of the call in which a thread was waiting.
    pub fn waiting_in(&self, tid: i32) -> Option<i64> {
        self.0.get(&tid)?.calls.interrupted()
    }
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Saved {
    position: Position,
    mask: u64,
    pub(crate) calls: Calls,
    /// The address of the `syscall` instruction at which it is parked.
    place: u64,
}

impl Saved {
    /// Changes nothing.
    pub(crate) fn of(tid: i32, calls: Calls) -> io::Result<Self> {
        let registers = sys::registers(tid)?;
        let refuse = |why: &str| Err(io::Error::other(format!("cannot park thread {tid}: {why}")));
        if registers.cs != CS_64 {
            return refuse("it runs 32-bit code");
        }
        if registers.orig_rax == libc::SYS_restart_syscall as u64 && is_restart(registers.rax.cast_signed()) {
            return refuse("it continues a wait that an earlier stop has interrupted");
        }
        let own = follows_syscall(tid, &registers).then(|| registers.rip - SYSCALL.len() as u64);
        let Some(place) = own.map_or_else(|| find_syscall(tid), |own| Ok(Some(own)))? else {
            return refuse("its code has no `syscall` instruction");
        };
        let position = Position::of(&user_regs_struct { rip: after_preemption(tid, registers.rip)?, ..registers });
        Ok(Self { position, mask: sys::blocked(tid)?, calls, place })
    }

    pub(crate) fn park(&self, tid: i32) -> io::Result<()> {
        sys::set_blocked(tid, ALL_BLOCKED)?;
        let registers = user_regs_struct { rip: self.place, rax: libc::SYS_pause as u64, orig_rax: u64::MAX, ..sys::registers(tid)? };
        sys::set_registers(tid, registers)
    }

    /// In `PTRACE_EVENT_STOP`, after which the kernel chooses between a restart and `EINTR`.
    pub(crate) fn put_back(&self, tid: i32) -> io::Result<()> {
        self.position.apply(tid)?;
        sys::set_blocked(tid, self.mask)
    }
}

/// Where a thread goes on that has lost its CPU at `address`. The kernel aborts a restartable sequence only if the thread is still inside.
fn after_preemption(tid: i32, address: u64) -> io::Result<u64> {
    let sequence = sys::rseq_area(tid)?.and_then(|area| {
        let [descriptor] = read_words(tid, area.address + RSEQ_CS)?;
        read_words(tid, descriptor)
    });
    Ok(match sequence {
        Some([_, start, length, abort]) if address.wrapping_sub(start) < length => abort,
        _ => address,
    })
}
