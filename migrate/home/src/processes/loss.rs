//! Reports a lost group: in the log, as an event, and with one line on its standard error.
//!
//! Its parent sees only `SIGKILL`. Without the line, a user would have no reason to distrust the files that the job has half written.

use std::fs::File;
use std::io::{self, IoSlice, Write};
use std::ops::RangeInclusive;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;
use std::time::Duration;

use libc::STDERR_FILENO;
use mosix_api::format::clean;
use mosix_api::stored::layout::Descriptor;
use mosix_eligibility::judging::parent_of;
use mosix_sys::fd_table;
use nix::unistd::User;
use rustix::fs::{FileType, Gid, OFlags, Uid, fcntl_getfl, fstat, major};
use rustix::io::{ReadWriteFlags, pwritev2};
use rustix::net::{SendFlags, send};
use rustix::thread::{set_thread_res_gid, set_thread_res_uid};
use tokio::sync::oneshot;

use crate::deputy::DeputyTask;

/// Maximum wait for a file server or a name service, which may have run on the lost node.
const PATIENCE: Duration = Duration::from_secs(2);
/// Major device numbers of `/dev/pts/N`.
const PSEUDO_TERMINALS: RangeInclusive<u32> = 136..=143;
/// The offset with which pwritev2(2) updates the file's own.
const CURRENT_OFFSET: u64 = u64::MAX;

impl DeputyTask {
    /// Must precede the end of the stubs and channels, which hold the standard error.
    pub(super) async fn report_loss(&self, why: &str) {
        let root = &self.plan.root;
        let (pid, uid, gid) = (root.pid, root.uid, root.gid);
        // The plan has the name with which the process left.
        let command = clean(self.home.deputies.borrow().get(&pid).map_or(&root.comm, |deputy| &deputy.comm));
        tracing::error!(pid, "{command} is lost: {why}");

        if let Some(stderr) = self.standard_error().filter(|_| !self.members.is_empty()) {
            let node = self.node.name_of(self.info.borrow().node);
            let line = format!("mosix: {command} (process {pid} on {node}) is lost, and its output may be incomplete: {}\n", clean(why));
            if let Some(Err(error)) = on_own_thread(move || write_line(&stderr, &line, uid, gid)).await {
                tracing::info!(pid, "cannot report the loss on the standard error of {command}: {error}");
            }
        }

        self.members.alive().first().copied().into_iter().for_each(mosix_sys::keeper::report_loss);
        // The event comes last: it can restart the job from a checkpoint, which truncates the job's output files.
        let user = match on_own_thread(move || User::from_uid(uid.into())).await {
            Some(Ok(Some(user))) => format!("{} (UID {uid})", clean(&user.name)),
            _ => uid.to_string(),
        };
        self.node.scheduler.note_for(uid, "lost", pid as u64, format!("{command} of user {user}: {why}"));
    }

    /// The stub of a process that was started away has no descriptors, so that of its nearest ancestor with a standard error is used.
    fn standard_error(&self) -> Option<OwnedFd> {
        let deputies = self.home.deputies.borrow();
        let is_member = |pid: &i32| self.members.contains(*pid);
        let first = Some(self.plan.root.pid).filter(is_member).or_else(|| self.members.alive().first().copied());
        let has_moved = |pid: &i32| deputies.get(pid).is_some_and(|deputy| deputy.uid == self.plan.root.uid);
        let mut stubs = std::iter::successors(first, |pid| parent_of(*pid).filter(has_moved));
        stubs.find_map(|pid| mosix_sys::sys::fd_of(pid, STDERR_FILENO).ok()).or_else(|| self.relayed_standard_error())
    }

    /// A relay outlives the process that left with its descriptor.
    fn relayed_standard_error(&self) -> Option<OwnedFd> {
        let stdio = self.channels.stdio()?;
        let has_stderr = |fds: &[Descriptor]| fds.iter().any(|end| end.fd == STDERR_FILENO);
        if self.plan.tty.as_ref().is_some_and(|tty| has_stderr(&tty.fds)) {
            return stdio.copy_of_terminal();
        }
        stdio.copy_of(self.plan.channels.iter().find(|channel| has_stderr(&channel.fds))?.id)
    }
}

/// Runs `work` on a thread that ends with it. `None` if it takes longer than [`PATIENCE`].
async fn on_own_thread<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
    let (sender, result) = oneshot::channel();
    std::thread::Builder::new().spawn(move || drop(sender.send(work()))).ok()?;
    tokio::time::timeout(PATIENCE, result).await.ok()?.ok()
}

/// Writes without waiting for a reader. For a regular file, the calling thread takes the user's IDs for good, so that quotas apply.
fn write_line(stderr: &OwnedFd, line: &str, uid: u32, gid: u32) -> io::Result<()> {
    if !fcntl_getfl(stderr)?.intersects(OFlags::WRONLY | OFlags::RDWR) {
        return Ok(());
    }
    let found = fstat(stderr)?;
    match FileType::from_raw_mode(found.st_mode) {
        FileType::RegularFile => {
            set_thread_res_gid(None::<Gid>, Gid::from_raw(gid), None::<Gid>)?;
            set_thread_res_uid(None::<Uid>, Uid::from_raw(uid), None::<Uid>)?;
            // The stub's offset is stale if the guest has opened the file by its path.
            pwritev2(stderr, &[IoSlice::new(line.as_bytes())], CURRENT_OFFSET, ReadWriteFlags::APPEND)?;
        }
        FileType::Socket => {
            send(stderr, line.as_bytes(), SendFlags::DONTWAIT | SendFlags::NOSIGNAL)?;
        }
        FileType::Fifo => reopen(stderr)?.write_all(line.as_bytes())?,
        FileType::CharacterDevice if PSEUDO_TERMINALS.contains(&major(found.st_rdev)) => reopen(stderr)?.write_all(line.as_bytes())?,
        _ => {}
    }
    Ok(())
}

/// Opens a separate description, whose `O_NONBLOCK` does not affect other processes.
fn reopen(stream: &OwnedFd) -> io::Result<File> {
    File::options().write(true).custom_flags(libc::O_NONBLOCK | libc::O_NOCTTY).open(fd_table::link(stream.as_raw_fd()))
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, ErrorKind};
    use std::os::unix::net::UnixStream;

    use nix::pty::openpty;
    use nix::sys::termios::{FlowArg, tcflow};
    use rustix::pipe::pipe;

    use super::*;

    fn write(stderr: &OwnedFd) -> io::Result<()> {
        write_line(stderr, "lost\n", 0, 0)
    }

    #[test]
    fn a_stream_gets_the_line_unless_it_is_full() {
        let terminal = openpty(None, None).unwrap();
        let sockets = UnixStream::pair().unwrap();
        for (reader, writer) in [pipe().unwrap(), (terminal.master, terminal.slave), (sockets.0.into(), sockets.1.into())] {
            let error = std::iter::repeat_with(|| write(&writer)).find_map(Result::err).unwrap();
            assert_eq!(error.kind(), ErrorKind::WouldBlock);
            assert!(!fcntl_getfl(&writer).unwrap().contains(OFlags::NONBLOCK));
            assert_eq!(BufReader::new(File::from(reader)).lines().next().unwrap().unwrap(), "lost");
        }
    }

    #[test]
    fn a_stopped_terminal_does_not_block() {
        let terminal = openpty(None, None).unwrap();
        tcflow(&terminal.slave, FlowArg::TCOOFF).unwrap();
        assert_eq!(write(&terminal.slave).unwrap_err().kind(), ErrorKind::WouldBlock);
    }

    #[test]
    fn a_descriptor_for_reading_gets_nothing() {
        let (reader, _writer) = pipe().unwrap();
        write(&reader).unwrap();
        assert_eq!(rustix::io::ioctl_fionread(&reader).unwrap(), 0);
    }
}
