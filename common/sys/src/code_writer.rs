//! Writes to the code of a process. From Linux 7.1 on, `/proc/PID/mem` lets only the thread that traces the process do that, unless the kernel
//! was started with `proc_mem.force_override=always`.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::LazyLock;

use rustix::thread::gettid;

use crate::guest_tracer::{self, Connection, Request};
use crate::visit::{BRIEF_TRACER, seize};

/// Whether this kernel has that rule.
pub(crate) fn needs_tracer() -> bool {
    static PROBED: u8 = 0;
    static IS_REFUSED: LazyLock<bool> = LazyLock::new(|| {
        // The page is read-only, and gets the value that it has.
        let address = std::ptr::from_ref(&PROBED).addr() as u64;
        File::options().write(true).open("/proc/self/mem").and_then(|memory| memory.write_all_at(&[PROBED], address)).is_err()
    });
    *IS_REFUSED
}

/// Writes each of the `pieces` to its address, in order. `memory` is `/proc/PID/mem` of the thread `tid`. The process is not stopped.
///
/// # Errors
/// An address is not mapped, or the kernel needs a tracer, and the thread has another one.
pub fn write(tid: i32, memory: &File, pieces: &[(u64, &[u8])]) -> io::Result<()> {
    let write_all = || pieces.iter().try_for_each(|(address, bytes)| memory.write_all_at(bytes, *address));
    match write_all() {
        Err(error) if error.raw_os_error() == Some(libc::EIO) && needs_tracer() => {
            by_guest_tracer(tid, pieces).unwrap_or_else(|| while_tracing(tid, write_all))
        }
        result => result,
    }
}

/// `None`: no guest's tracer traces the thread.
fn by_guest_tracer(tid: i32, pieces: &[(u64, &[u8])]) -> Option<io::Result<()>> {
    // The tracer itself must not wait for its own reply.
    let is_other = |tracer: i32| tracer != gettid().as_raw_pid() && guest_tracer::is_one(tracer);
    crate::procfs::status(tid).ok().filter(|status| is_other(status.tracer))?;
    let (connection, inner) = Connection::to_tracer_of(tid)?;
    Some(connection.ask(&Request::Write(inner, pieces.iter().map(|(address, bytes)| (*address, bytes.to_vec())).collect())).map(drop))
}

/// `PTRACE_DETACH` needs a stopped tracee, so the tracer is a thread that exits.
fn while_tracing(tid: i32, work: impl FnOnce() -> io::Result<()> + Send) -> io::Result<()> {
    let trace = || {
        let seized = seize(tid, 0).map_err(|error| io::Error::other(format!("this kernel lets only a tracer write code: {error}")));
        (gettid().as_raw_pid(), seized.and_then(|()| work()))
    };
    let joined =
        std::thread::scope(|scope| std::thread::Builder::new().name(BRIEF_TRACER.into()).spawn_scoped(scope, trace).map(|it| it.join()));
    let (tracer, result) = joined?.map_err(|_| io::Error::other("the tracer has panicked"))?;
    // The kernel detaches a moment after the thread can be joined.
    while crate::priority::is_own(tracer) {
        std::thread::sleep(std::time::Duration::from_micros(20));
    }
    result
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;
    use crate::procfs;

    #[test]
    fn a_process_is_traced_for_the_write_and_no_longer() {
        let mut child = Command::new("sleep").arg("600").spawn().unwrap();
        let (pid, tracer) = (child.id().cast_signed(), |pid| procfs::status(pid).unwrap().tracer);
        while_tracing(pid, || if tracer(pid) == gettid().as_raw_pid() { Ok(()) } else { Err(io::Error::other("untraced")) }).unwrap();
        assert_eq!(tracer(pid), 0);
        child.kill().and_then(|()| child.wait()).unwrap();
    }
}
