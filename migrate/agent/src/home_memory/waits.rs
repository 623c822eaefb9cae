//! Threads that wait on a semaphore of home. The seccomp filter holds their futex(2), and home waits on the real futex.
//!
//! No signal interrupts a held call. So each wait is restarted at an interval, at which the kernel handles signals as it would in the futex.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use mosix_protocol::shared_memory::{Kind, PAGE_BYTES, StandIn};
use mosix_shm::guest::Link;
use mosix_sys::sys;
use mosix_tracer::{Answer, Restart};
use nix::time::{ClockId, clock_gettime};

use crate::recall::notifier::{Held, Notifier};

/// A signal reaches a waiting thread this late at most.
const RESTART_INTERVAL: Duration = Duration::from_millis(50);

/// Holds the current call of each thread, and those that the tracer has interrupted within the last interval.
#[derive(Default)]
pub(super) struct Waits(Vec<Wait>);

struct Wait {
    call: Held,
    object: u16,
    restart: Instant,
    timeout: Option<Instant>,
}

/// The number of the semaphore on which a held futex(2) waits. `None`: the call is about other memory.
pub(crate) fn semaphore_of(call: &Held) -> Option<u16> {
    let (address, is_futex) = (call.arguments[0], i64::from(call.number) == libc::SYS_futex);
    let link = is_futex.then(|| format!("/proc/{}/map_files/{address:x}-{:x}", call.tid, address.wrapping_add(PAGE_BYTES)))?;
    let path = std::fs::read_link(link).ok()?;
    StandIn::at(path.to_str()?).filter(|stand_in| stand_in.kind == Kind::Semaphore).map(|stand_in| stand_in.number)
}

impl Waits {
    pub(super) fn add(&mut self, call: Held, object: u16, notifier: &Notifier, link: &mut Link) -> std::io::Result<()> {
        let now = Instant::now();
        match time_left(&call) {
            Ok(left) => {
                notifier.answer(&call, Answer::Later(restart_of(&call)));
                self.0.push(Wait { call, object, restart: now + RESTART_INTERVAL, timeout: left.and_then(|left| now.checked_add(left)) });
                link.wait(object, call.arguments[2] as u32)
            }
            Err(errno) => {
                notifier.fail(&call, errno);
                Ok(())
            }
        }
    }

    /// When [`Self::advance`] has work.
    pub(super) fn due(&self) -> Option<Instant> {
        self.0.iter().flat_map(|wait| [Some(wait.restart), wait.timeout]).flatten().min()
    }

    /// Ends the waits on the `woken` semaphores, and those that are due.
    pub(super) fn advance(&mut self, woken: &BTreeSet<u16>, notifier: &Notifier) {
        let now = Instant::now();
        self.0.retain(|wait| {
            if woken.contains(&wait.object) {
                notifier.succeed(&wait.call);
            } else if wait.timeout.is_some_and(|timeout| timeout <= now) {
                notifier.fail(&wait.call, libc::ETIMEDOUT);
            } else if wait.restart <= now {
                notifier.answer(&wait.call, Answer::Interrupt(restart_of(&wait.call)));
            } else {
                return true;
            }
            false
        });
    }
}

fn restart_of(call: &Held) -> Restart {
    if call.arguments[3] == 0 { Restart::IfWanted } else { Restart::IfUnhandled }
}

fn is_absolute(call: &Held) -> bool {
    call.arguments[1] as i32 & libc::FUTEX_CMD_MASK == libc::FUTEX_WAIT_BITSET
}

/// `None`: the call has no timeout.
fn time_left(call: &Held) -> Result<Option<Duration>, i32> {
    let (operation, address, mut words) = (call.arguments[1] as i32, call.arguments[3], [[0; 8]; 2]);
    if address == 0 {
        return Ok(None);
    }
    if sys::read_memory(call.tid, address, words.as_flattened_mut()).ok() != Some(16) {
        return Err(libc::EFAULT);
    }
    let [seconds @ 0..=i64::MAX, nanoseconds @ 0..1_000_000_000] = words.map(i64::from_ne_bytes) else { return Err(libc::EINVAL) };
    let time = Duration::new(seconds.cast_unsigned(), nanoseconds as u32);
    if !is_absolute(call) {
        return Ok(Some(time));
    }
    // The supervisor is in the guest's time namespace.
    let clock = if operation & libc::FUTEX_CLOCK_REALTIME == 0 { ClockId::CLOCK_MONOTONIC } else { ClockId::CLOCK_REALTIME };
    Ok(Some(time.saturating_sub(clock_gettime(clock).map_err(|errno| errno as i32)?.into())))
}
