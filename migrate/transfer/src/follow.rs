//! Start of memory tracking, in a helper process.
//!
//! To get a userfaultfd, the tracked process is made to run injected system calls for about 100 us
//! (`mosix_pages::track::take_userfaultfd`). If the injecting process is killed in that time, the tracked process continues with wrong
//! registers. Killing a shim must not harm a process that has not moved yet, so the shim re-executes itself for this step ([`helper`]). The
//! helper ends within milliseconds and is unlikely to be killed.

use std::io::{self, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::process::{Command, ExitCode, Stdio};
use std::time::Duration;

use mosix_sys::descriptors;

/// The running program, even if its file has been replaced or deleted.
pub const OWN_PROGRAM: &str = "/proc/self/exe";

/// Argument with which the shim starts itself as the helper.
pub(crate) const ARGUMENT: &str = "--take-userfaultfd";

/// Time limit for the helper, its start included.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Longest error message of the helper.
const MAX_ERROR_BYTES: u64 = 1024;

/// Obtains a userfaultfd of `pid` through the helper.
///
/// # Errors
/// The helper's error message. The process is unchanged.
pub(crate) fn take(pid: i32) -> io::Result<OwnedFd> {
    let (mut ours, theirs) = UnixStream::pair()?;
    ours.set_read_timeout(Some(TIMEOUT))?;
    let mut command = Command::new(OWN_PROGRAM);
    command.args([ARGUMENT, &pid.to_string()]).stdin(Stdio::from(OwnedFd::from(theirs))).stdout(Stdio::null());
    let mut child = command.spawn()?;
    // Drops our copy of the helper's end of the socket, so that its death is noticed.
    drop(command);
    let received = receive(&mut ours);
    if received.is_err() {
        // The helper may still be injecting system calls and must be left to finish. If no thread can be started to wait for it, it remains
        // a zombie.
        let _ = std::thread::Builder::new().spawn(move || child.wait());
    } else {
        child.wait()?;
    }
    received
}

fn receive(from: &mut UnixStream) -> io::Result<OwnedFd> {
    descriptors::receive(from.as_fd())?.map_or_else(
        || {
            let mut message = String::new();
            from.take(MAX_ERROR_BYTES).read_to_string(&mut message)?;
            Err(io::Error::other(if message.is_empty() { "the helper exited without an answer".to_owned() } else { message }))
        },
        Ok,
    )
}

/// Main function of the helper. Standard input is the socket for the answer.
pub fn helper(pid: i32) -> ExitCode {
    // Started through `/proc/self/exe`, the helper is named `exe` and would count as a foreign program. A failure is harmless: the helper lives
    // for milliseconds only.
    let _ = std::fs::write("/proc/self/comm", "mosixd");
    let Ok(socket) = nix::unistd::dup(io::stdin()) else { return ExitCode::FAILURE };
    let mut socket = UnixStream::from(socket);
    let taken = mosix_pages::track::take_userfaultfd(pid);
    let answered = match &taken {
        Ok(fd) => descriptors::send(socket.as_fd(), fd.as_fd()).is_ok(),
        Err(error) => socket.write_all(format!("-{error}").as_bytes()).is_ok(),
    };
    if taken.is_ok() && answered { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Set in the child process, which deletes its own program: the path of that program.
    const CHILD: &str = "MOSIX_TEST_DELETED_PROGRAM";

    #[test]
    fn a_program_that_was_replaced_starts_itself() {
        if let Some(path) = std::env::var_os(CHILD) {
            std::fs::remove_file(path).unwrap();
            assert!(Command::new(OWN_PROGRAM).arg("--list").stdout(Stdio::null()).status().unwrap().success());
            return;
        }
        let own = std::env::current_exe().unwrap();
        let dir = tempfile::tempdir_in(own.parent().unwrap()).unwrap();
        let copy = dir.path().join("program");
        std::fs::hard_link(&own, &copy).unwrap();
        let name = std::thread::current().name().unwrap().to_owned();
        assert!(Command::new(&copy).args(["--exact", &name]).env(CHILD, &copy).status().unwrap().success());
    }
}
