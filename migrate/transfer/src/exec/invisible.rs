//! State that survives execve(2), and that the kernel shows only to the process itself.

use std::time::Duration;

use anyhow::{Result, bail};
use mosix_sys::sys::read_memory;
use mosix_sys::{Stopped, Threads, VisitError, visit};

const LIMIT: Duration = Duration::from_secs(1);
/// `PR_GET_MEMORY_MERGE` of `linux/prctl.h`.
const GET_MEMORY_MERGE: i32 = 68;

/// Options of prctl(2) whose result is the value, each with the default.
const RETURNED: [(i32, u64, &str); 4] = [
    (libc::PR_GET_SECUREBITS, 0, "secure bits"),
    (libc::PR_GET_THP_DISABLE, 0, "a setting for huge pages"),
    (libc::PR_MCE_KILL_GET, libc::PR_MCE_KILL_DEFAULT as u64, "a policy for memory errors"),
    (GET_MEMORY_MERGE, 0, "a setting for merging pages"),
];

/// Calls that store their value, each with the first argument and the default of the value's first four bytes. Its others are 0.
const STORED: [(i64, i32, u8, &str); 6] = [
    (libc::SYS_getitimer, libc::ITIMER_REAL, 0, "an alarm"),
    (libc::SYS_getitimer, libc::ITIMER_VIRTUAL, 0, "a CPU timer"),
    (libc::SYS_getitimer, libc::ITIMER_PROF, 0, "a CPU timer"),
    (libc::SYS_prctl, libc::PR_GET_PDEATHSIG, 0, "a parent-death signal"),
    (libc::SYS_prctl, libc::PR_GET_CHILD_SUBREAPER, 0, "the role of a subreaper"),
    (libc::SYS_prctl, libc::PR_GET_TSC, libc::PR_TSC_ENABLE as u8, "no access to the time-stamp counter"),
];
/// Size of `struct itimerval`.
const VALUE_BYTES: usize = 32;

/// Fails unless all of it has the kernel's defaults.
pub(crate) fn check(pid: i32) -> Result<()> {
    match visit(pid, Threads::One, LIMIT, |stopped| stopped.with_scratch(|stopped, scratch| find(pid, stopped, scratch)))?? {
        Some(what) => bail!("it has {what}"),
        None => Ok(()),
    }
}

fn find(pid: i32, stopped: &mut Stopped, scratch: u64) -> Result<std::io::Result<Option<&'static str>>, VisitError> {
    for (option, default, what) in RETURNED {
        // A kernel that lacks an option fails.
        if stopped.call(libc::SYS_prctl, &[option as u64, 0, 0, 0, 0])?.is_ok_and(|value| value != default) {
            return Ok(Ok(Some(what)));
        }
    }
    for (index, (call, first, ..)) in STORED.into_iter().enumerate() {
        if let Err(error) = stopped.call(call, &[first as u64, scratch + (index * VALUE_BYTES) as u64, 0, 0, 0])? {
            return Ok(Err(error));
        }
    }
    let mut values = [[0; VALUE_BYTES]; STORED.len()];
    let differs =
        |(value, (.., default, _)): &([u8; VALUE_BYTES], (i64, i32, u8, &str))| value[0] != *default || value[1..] != [0; VALUE_BYTES - 1];
    Ok(read_memory(pid, scratch, values.as_flattened_mut())
        .map(|_| values.into_iter().zip(STORED).find(differs).map(|(_, (.., what))| what)))
}
