//! Makes a stopped thread harmless without a tracer. Calls that its filter stops would fail then, so it must run nothing but pause(2).

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use libc::user_regs_struct;
use mosix_sys::sys::read_words;
use mosix_sys::tracee::{ALL_BLOCKED, SYSCALL, find_syscall};
use mosix_sys::visit::CS_64;
use mosix_sys::{seccomp, sys};
use serde::{Deserialize, Serialize};

use crate::calls::{Calls, Position, follows_syscall, is_restart};

/// Offset of `rseq_cs` in `struct rseq`.
const RSEQ_CS: u64 = 8;

/// What parked threads were doing, by their IDs. It must travel with their images.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Parked(pub(crate) BTreeMap<i32, Saved>);

/// The state of a parked thread, for its images.
#[derive(Debug, Clone, Copy)]
pub struct Resumption {
    /// The instruction pointer.
    pub rip: u64,
    /// `rax`, `orig_rax`, `rcx` and `r11`. Parking changes no other register.
    pub registers: [u64; 4],
    /// Its own signal mask.
    pub blocked: u64,
    /// The call before `rip` is to be made again.
    pub repeats: bool,
}

impl Parked {
    /// Reads the result of [`Self::store`]. Without a file no thread is parked.
    pub fn load(path: &Path) -> io::Result<Self> {
        match std::fs::read(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Self::default()),
            bytes => postcard::from_bytes(&bytes?).map_err(io::Error::other),
        }
    }

    /// Writes it to a file, which only the same release can read.
    pub fn store(&self, path: &Path) -> io::Result<()> {
        std::fs::write(path, postcard::to_stdvec(self).map_err(io::Error::other)?)
    }

    /// Each thread with its state.
    pub fn threads(&self) -> impl Iterator<Item = (i32, Resumption)> {
        self.0.iter().map(|(tid, Saved { position, mask, calls, .. })| {
            let Position { rip, rax, orig_rax, rcx, r11, .. } = *position;
            let (blocked, repeats) = (calls.own_mask().unwrap_or(*mask), orig_rax.cast_signed() >= 0 && is_restart(rax.cast_signed()));
            (*tid, Resumption { rip, registers: [rax, orig_rax, rcx, r11], blocked, repeats })
        })
    }
}

/// Finds `syscall` instructions. The threads of a process come in a row, and need only one search.
#[derive(Default)]
pub(crate) struct Places(Option<(i32, u64)>);

impl Places {
    fn find(&mut self, tid: i32) -> io::Result<Option<u64>> {
        if !self.0.is_some_and(|(other, _)| sys::is_same_memory(tid, other)) {
            self.0 = find_syscall(tid)?.map(|place| (tid, place));
        }
        Ok(self.0.map(|(_, place)| place))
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
    pub(crate) fn of(tid: i32, calls: Calls, places: &mut Places) -> io::Result<Self> {
        let registers = sys::registers(tid)?;
        let refuse = |why: &str| Err(io::Error::other(format!("cannot park thread {tid}: {why}")));
        if registers.cs != CS_64 {
            return refuse("it runs 32-bit code");
        }
        if registers.orig_rax == libc::SYS_restart_syscall as u64 && is_restart(registers.rax.cast_signed()) {
            return refuse("it continues a wait that an earlier stop has interrupted");
        }
        // The oldest filter is the guest's supervisor's.
        if !(1..).map_while(|index| sys::seccomp_filter(tid, index).ok()?).all(|filter| seccomp::allows_pause(&filter)) {
            return refuse("its seccomp filter forbids pause(2)");
        }
        let own = follows_syscall(tid, &registers).then(|| registers.rip - SYSCALL.len() as u64);
        let Some(place) = own.map_or_else(|| places.find(tid), |own| Ok(Some(own)))? else {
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
