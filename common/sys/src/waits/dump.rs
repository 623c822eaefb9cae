//! The waits of processes that another tracer stops and dumps.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use super::{Call, EINTR, ERESTART_RESTARTBLOCK, Library, interrupted};
use crate::visit::{CS_64, with_stopped};
use crate::{procfs, sys};

/// Time limit for stopping a frozen thread.
const STOP_LIMIT: Duration = Duration::from_millis(100);

/// The calls that the stop has ended, and that cannot simply be made again.
#[derive(Debug, Default)]
pub struct DumpedWaits {
    /// The calls in which the threads slept before the stop.
    originals: BTreeMap<i32, Call>,
    changes: BTreeMap<i32, Change>,
}

/// A thread that has got `EINTR` from one call is to repeat another.
#[derive(Debug, Clone, Copy)]
pub struct Change {
    /// The call in its registers.
    pub ended: Call,
    /// The original call, with the rest of its timeout.
    pub repeated: Call,
}

impl DumpedWaits {
    /// Looks at processes that are about to be stopped. A wait that begins later may last longer, by the time from now to the stop.
    ///
    /// # Errors
    /// A thread waits with a timeout whose rest could not be read or kept. `WouldBlock`: the next attempt may succeed.
    pub fn before_stop(pids: &[i32]) -> io::Result<Self> {
        let mut waits = Self::default();
        for pid in pids {
            let mut library = Library::default();
            for (tid, call) in threads(*pid).filter_map(|tid| Some((tid, Call::read_original(tid)?))) {
                waits.originals.insert(tid, call);
                if call.timeout().is_some() {
                    let why = |cause: &str| format!("process {pid} waits with a timeout, which would begin again: {cause}");
                    interrupted::start().map_err(|error| io::Error::other(why(&format!("cannot attach a BPF program: {error}"))))?;
                    if !library.prepare(tid, &call) && Call::read_original(tid) == Some(call) {
                        return Err(io::Error::new(io::ErrorKind::WouldBlock, why("its new program has no room for our code yet")));
                    }
                }
            }
        }
        Ok(waits)
    }

    /// To be called before the threads make a call for their tracer, and before their memory is read: it writes to their stacks.
    ///
    /// # Errors
    /// `WouldBlock`: a thread has begun to continue an unknown call.
    pub fn at_stop(&mut self, pids: &[i32]) -> io::Result<()> {
        let mut unknown = None;
        for pid in pids {
            let mut library = Library::default();
            for (tid, ended) in threads(*pid).filter_map(|tid| Some((tid, Call::read(tid)?))) {
                let is_same = |original: &&Call| Call { number: ended.number, ..**original } == ended;
                let original = self.originals.get(&tid).filter(is_same).filter(|_| ended.number == libc::SYS_restart_syscall);
                let call = *original.unwrap_or(&ended);
                unknown = unknown.or((call.number == libc::SYS_restart_syscall).then_some(pid));
                let repeated = interrupted::time_left(tid, &call).and_then(|left| library.shorten(tid, call, left)).unwrap_or(call);
                self.changes.extend((repeated != ended).then_some((tid, Change { ended, repeated })));
            }
        }
        unknown.map_or(Ok(()), |pid| {
            Err(io::Error::new(io::ErrorKind::WouldBlock, format!("process {pid} has just been continued in a wait")))
        })
    }

    /// The changes for the images, by the threads' own IDs.
    #[must_use]
    pub fn changes(&self) -> BTreeMap<i32, Change> {
        self.changes.iter().filter_map(|(tid, change)| Some((procfs::innermost_pid(*tid)?, *change))).collect()
    }

    /// Makes the same changes in the frozen originals, after their tracer has detached. [`super::repeat_waits`] must follow before a thaw.
    pub fn change_originals(&self) {
        for (&tid, &Change { ended, repeated }) in &self.changes {
            // It may have been killed.
            let _ = with_stopped(tid, STOP_LIMIT, |now| {
                let has_ended = now.cs == CS_64 && Call::of(&now) == ended && [EINTR, ERESTART_RESTARTBLOCK].contains(&now.rax);
                if has_ended {
                    sys::set_registers(tid, repeated.into_registers(libc::user_regs_struct { rax: EINTR, ..now }))
                } else {
                    Ok(())
                }
            });
        }
    }
}

fn threads(pid: i32) -> impl Iterator<Item = i32> {
    procfs::threads(pid).unwrap_or_default().into_iter()
}
