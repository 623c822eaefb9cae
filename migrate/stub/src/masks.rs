//! Keeps signals from acting on frozen processes whose copies are about to run.
//!
//! The kernel kills a frozen process for a signal without a handler, and drops one that it ignores. The copy may have installed a handler since.
//! A blocked signal stays pending, and the stub reports it.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use mosix_sys::{procfs, sys};

use crate::create::Body;
use crate::error::{AdoptError, AdoptReason};

const TRACER_PAUSE: Duration = Duration::from_micros(200);

/// The signal masks that frozen processes had before [`Self::block_all`], by process and thread.
#[derive(Debug, Default)]
pub struct SignalMasks(BTreeMap<i32, BTreeMap<i32, u64>>);

impl SignalMasks {
    /// Blocks all signals in all threads of these frozen processes. Waits up to `limit` for a tracer such as CRIU to detach.
    ///
    /// # Errors
    /// A process has ended, or cannot be traced. The others may have been changed, and need [`Self::restore`].
    pub fn block_all(&mut self, pids: &[i32], limit: Duration) -> Result<(), AdoptError> {
        let deadline = Instant::now() + limit;
        as_tracer(|| {
            pids.iter().try_for_each(|pid| {
                with_threads(*pid, deadline, |tid| {
                    self.0.entry(*pid).or_default().entry(tid).or_insert(sys::blocked(tid)?);
                    sys::set_blocked(tid, u64::MAX)
                })
            })
        })
    }

    /// Gives the processes, which must still be frozen, their own masks again.
    ///
    /// # Errors
    /// A process cannot be traced within `limit`. It must stay frozen, and the call can be repeated.
    pub fn restore(&mut self, limit: Duration) -> Result<(), AdoptError> {
        let deadline = Instant::now() + limit;
        while let Some(entry) = self.0.first_entry() {
            let (pid, masks) = (*entry.key(), entry.get());
            let restore = |tid| masks.get(&tid).map_or(Ok(()), |mask| sys::set_blocked(tid, *mask));
            match as_tracer(|| with_threads(pid, deadline, restore)) {
                Err(error) if procfs::Stat::read(pid).is_ok_and(|stat| !stat.has_exited() && !stat.is_exiting()) => return Err(error),
                _ => drop(entry.remove()),
            }
        }
        Ok(())
    }
}

/// Runs `work` in a thread of its own, whose end detaches from all that it has seized.
fn as_tracer(work: impl FnOnce() -> Result<(), AdoptError> + Send) -> Result<(), AdoptError> {
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().name("masks".into()).spawn_scoped(scope, work);
        let thread = thread.map_err(|error| AdoptError { pid: 0, reason: AdoptReason::os("starting a thread")(error) })?;
        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// Calls `change` for each thread of a frozen process, in its ptrace stop.
fn with_threads(pid: i32, deadline: Instant, change: impl FnMut(i32) -> std::io::Result<()>) -> Result<(), AdoptError> {
    // CRIU detaches from one thread after the other.
    let is_traced = |tid: &i32| procfs::status(*tid).is_ok_and(|status| status.tracer != 0);
    for tid in procfs::threads(pid).unwrap_or_default() {
        while is_traced(&tid) && Instant::now() < deadline {
            std::thread::sleep(TRACER_PAUSE);
        }
    }
    let mut body = Body::new(pid);
    let result = body.seize_with(0).and_then(|()| body.wait_stops(deadline));
    let result = result.and_then(|()| body.threads().try_for_each(change).map_err(AdoptReason::os("changing a signal mask")));
    body.detach();
    result.map_err(|reason| AdoptError { pid, reason })
}
