//! The worker protocol: one request, notifications to answer, one response.

use std::ffi::OsString;
use std::io::{self, IoSlice, IoSliceMut};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::{AddressFamily, MsgFlags, Shutdown, SockFlag, SockType, recvmsg, sendmsg, shutdown, socketpair};
use prost::Message;

use crate::log::{errors, read_log_tail};
use crate::rpc;
use crate::spawn;
use crate::stop::kill_dumping;

/// Switches that a worker must not inherit from our own environment.
const SWITCHES: [&str; 7] =
    ["CRIU_SKELETON", "CRIU_SKELETON_TRUST", "CRIU_SMAPS", "CRIU_PREMEM", "CRIU_KERNDAT", "CRIU_NO_BREAKPOINTS", "CRIU_FAULT"];

/// CRIU's largest message; responses are far smaller.
const MAX_MESSAGE_BYTES: usize = 64 << 10;

/// How to get a suitable CRIU.
const REMEDY: &str = "install the MOSIX package or tarball, or run `mosixctl build-criu`";

/// Why a request failed.
// `r#source` keeps a cause that the message contains out of the error chain.
#[derive(Debug, thiserror::Error)]
pub enum CriuError {
    /// The processes cannot be dumped just now.
    #[error("{0}; try again")]
    Passing(String),
    /// The program did not start.
    #[error("cannot start CRIU at {program}: {source}; check `programs.criu`, {}", REMEDY)]
    Start {
        /// Path tried.
        program: PathBuf,
        /// From the system.
        r#source: io::Error,
    },
    /// The program is not the CRIU with all our patches.
    #[error("CRIU at {program} {problem}; {}", REMEDY)]
    Unsuitable {
        /// Path tried.
        program: PathBuf,
        /// What it lacks, as the rest of a sentence.
        problem: String,
    },
    /// The connection to the worker broke.
    #[error("lost the CRIU worker ({0})")]
    Lost(String),
    /// Deadline passed; the worker is ended.
    #[error("CRIU did not finish within {0:?} and was stopped")]
    Deadline(Duration),
    /// We said no at a stage.
    #[error("{0}")]
    Vetoed(String),
    /// CRIU said no.
    #[error("CRIU could not {what}: {reason}")]
    Refused {
        /// The request.
        what: &'static str,
        /// From its log.
        reason: String,
    },
    /// Something unexpected on the wire.
    #[error("CRIU answered something unexpected: {0}")]
    Protocol(String),
}

impl CriuError {
    /// Adds the reason from CRIU's log to a plain refusal or loss.
    pub(crate) fn explain(self, what: &'static str, log: &Path) -> Self {
        match self {
            Self::Refused { reason, .. } => {
                let better = errors(&read_log_tail(log));
                Self::Refused { what, reason: if better.is_empty() { reason } else { better } }
            }
            Self::Lost(reason) => Self::Lost(format!("{reason}; {}", errors(&read_log_tail(log)))),
            other => other,
        }
    }
}

/// The points at which CRIU waits for our word. Names as in `criu/include/action-scripts.h`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    /// Nothing has been touched yet.
    PreDump,
    /// All threads are stopped by CRIU, nothing collected yet.
    QueryExtFiles,
    /// Images are complete, tasks still stopped by CRIU.
    PostDump,
    /// Nothing restored yet.
    PreRestore,
    /// Everything is restored, nothing ran.
    PostRestore,
    /// About to run; too late to say no.
    PreResume,
    /// Runs.
    PostResume,
    /// Any other.
    Other,
    /// The dump has failed, tasks are still stopped by CRIU.
    DumpFailed,
}

impl Stage {
    fn named(name: &str) -> Self {
        match name {
            "pre-dump" => Self::PreDump,
            "query-ext-files" => Self::QueryExtFiles,
            "post-dump" => Self::PostDump,
            "dump-failed" => Self::DumpFailed,
            "pre-restore" => Self::PreRestore,
            "post-restore" => Self::PostRestore,
            "pre-resume" => Self::PreResume,
            "post-resume" => Self::PostResume,
            _ => Self::Other,
        }
    }
}

/// Our word at a stage.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reply {
    /// Go on.
    Continue,
    /// Undo, for this reason.
    Veto(String),
}

/// How a worker is started.
pub(crate) struct WorkerSetup<'a> {
    pub(crate) program: &'a Path,
    pub(crate) inherit: &'a [RawFd],
    pub(crate) stdin: Option<BorrowedFd<'a>>,
    /// A descriptor that the worker gets as number 1, which needs no fork(2). CRIU writes only to its log.
    pub(crate) stdout: Option<OwnedFd>,
    /// Switches of our patches: one worker serves one request, so they are its environment.
    pub(crate) env: &'a [(&'static str, OsString)],
    /// Process group to join, which a restored root inherits.
    pub(crate) group: Option<i32>,
    /// Time namespace to join: CRIU then reads the clocks of the processes that it dumps.
    pub(crate) clocks: Option<OwnedFd>,
}

/// For a CRIU that dumps to come to a moment at which it can be ended.
const STOP_PATIENCE: Duration = Duration::from_secs(5);

/// A running `criu swrk`; ended and reaped when dropped.
#[derive(Debug)]
pub(crate) struct Worker {
    socket: OwnedFd,
    /// Readable when the worker has ended. The socket alone does not tell: the processes that CRIU forks to restore them have copies of
    /// the other end, and live on for as long as they wait for a worker that was killed.
    ended: OwnedFd,
    child: Child,
    /// Others would end with it at the wrong moment.
    is_dumping: bool,
}

impl Worker {
    pub(crate) fn start(setup: &WorkerSetup<'_>) -> Result<Self, CriuError> {
        let start_error = |source: io::Error| CriuError::Start { program: setup.program.to_owned(), source };
        let (ours, theirs) =
            socketpair(AddressFamily::Unix, SockType::SeqPacket, None, SockFlag::SOCK_CLOEXEC).map_err(|e| start_error(e.into()))?;
        let mut command = spawn::criu(setup.program);
        // Preparing the child takes a fork(2), whose cost grows with a shim's guests. A dump gets its socket as standard input instead.
        let is_plain = setup.inherit.is_empty() && setup.stdin.is_none() && setup.group.is_none() && spawn::has_usable_signals();
        command.arg("swrk").arg(if is_plain { 0 } else { theirs.as_raw_fd() }.to_string());
        command.stdin(match setup.stdin.or(is_plain.then(|| theirs.as_fd())) {
            Some(fd) => Stdio::from(fd.try_clone_to_owned().map_err(start_error)?),
            None => Stdio::null(),
        });
        let stdout = setup.stdout.as_ref().map(OwnedFd::try_clone).transpose().map_err(start_error)?;
        command.stdout(stdout.map_or_else(Stdio::null, Stdio::from)).stderr(Stdio::null());
        for name in SWITCHES {
            command.env_remove(name);
        }
        command.envs(setup.env.iter().map(|(name, value)| (name, value)));
        if let Some(group) = setup.group {
            command.process_group(group);
        }
        if !is_plain {
            spawn::inherit(&mut command, [setup.inherit, &[theirs.as_raw_fd()]].concat());
        }
        if let Some(clocks) = &setup.clocks {
            spawn::with_clocks(&mut command, clocks);
        }
        let mut child = command.spawn().map_err(start_error)?;
        match descriptor_of(&child) {
            Ok(ended) => Ok(Self { socket: ours, ended, child, is_dumping: false }),
            Err(error) => {
                // Not to be left behind as a process that nobody waits for. What these two say does not matter any more.
                let _ = child.kill();
                let _ = child.wait();
                Err(start_error(error))
            }
        }
    }

    pub(crate) fn pid(&self) -> i32 {
        i32::try_from(self.child.id()).unwrap_or(0)
    }

    pub(crate) fn run(
        &mut self,
        kind: rpc::CriuReqType,
        opts: rpc::CriuOpts,
        limit: Duration,
        on_stage: &mut dyn FnMut(Stage) -> Reply,
    ) -> Result<rpc::CriuResp, CriuError> {
        let deadline = Instant::now() + limit;
        self.is_dumping = kind == rpc::CriuReqType::Dump;
        if self.is_dumping {
            mosix_sys::priority::extend_to(self.pid());
        }
        self.ask(kind, opts)?;
        self.finish(deadline, limit, on_stage)
    }

    /// Sends the request.
    pub(crate) fn ask(&self, kind: rpc::CriuReqType, opts: rpc::CriuOpts) -> Result<(), CriuError> {
        self.send(&rpc::CriuReq { r#type: kind as i32, opts: Some(opts), ..rpc::CriuReq::default() })
    }

    /// Answers notifications until the response comes.
    pub(crate) fn finish(
        &mut self,
        mut deadline: Instant,
        limit: Duration,
        on_stage: &mut dyn FnMut(Stage) -> Reply,
    ) -> Result<rpc::CriuResp, CriuError> {
        let mut veto = None;
        loop {
            let response = self.receive(deadline, limit)?;
            if response.r#type == rpc::CriuReqType::Notify as i32 {
                let name = response.notify.and_then(|notify| notify.script).unwrap_or_default();
                let asked = Instant::now();
                let go_on = match on_stage(Stage::named(&name)) {
                    Reply::Continue => true,
                    Reply::Veto(reason) => {
                        veto = Some(reason);
                        false
                    }
                };
                // It waited for us.
                deadline += asked.elapsed();
                self.send(&rpc::CriuReq {
                    r#type: rpc::CriuReqType::Notify as i32,
                    notify_success: Some(go_on),
                    ..rpc::CriuReq::default()
                })?;
                continue;
            }
            // It has let go of everybody.
            self.is_dumping = false;
            return match (response.success, veto) {
                (true, None) => Ok(response),
                (_, Some(reason)) => Err(CriuError::Vetoed(reason)),
                (false, None) => Err(CriuError::Refused { what: "finish", reason: refusal_text(&response) }),
            };
        }
    }

    fn ends_within(&self, limit: Duration) -> bool {
        let timeout = PollTimeout::try_from(limit).unwrap_or(PollTimeout::MAX);
        poll(&mut [PollFd::new(self.ended.as_fd(), PollFlags::POLLIN)], timeout).is_ok_and(|ended| ended > 0)
    }

    fn send(&self, request: &rpc::CriuReq) -> Result<(), CriuError> {
        let bytes = request.encode_to_vec();
        sendmsg::<()>(self.socket.as_raw_fd(), &[IoSlice::new(&bytes)], &[], MsgFlags::MSG_NOSIGNAL, None)
            .map_err(|errno| CriuError::Lost(format!("sending a request: {errno}")))?;
        Ok(())
    }

    fn receive(&self, deadline: Instant, limit: Duration) -> Result<rpc::CriuResp, CriuError> {
        self.wait_readable(deadline, limit)?;
        let mut buffer = vec![0; MAX_MESSAGE_BYTES];
        let mut parts = [IoSliceMut::new(&mut buffer)];
        let length = recvmsg::<()>(self.socket.as_raw_fd(), &mut parts, None, MsgFlags::MSG_CMSG_CLOEXEC)
            .map_err(|errno| CriuError::Lost(format!("waiting for its answer: {errno}")))?
            .bytes;
        if length == 0 {
            return Err(CriuError::Lost("the worker exited without an answer".into()));
        }
        rpc::CriuResp::decode(buffer.get(..length).unwrap_or_default()).map_err(|e| CriuError::Protocol(e.to_string()))
    }

    fn wait_readable(&self, deadline: Instant, limit: Duration) -> Result<(), CriuError> {
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Err(CriuError::Deadline(limit));
            }
            let timeout = PollTimeout::try_from(left).unwrap_or(PollTimeout::MAX);
            let mut fds = [self.socket.as_fd(), self.ended.as_fd()].map(|fd| PollFd::new(fd, PollFlags::POLLIN));
            match poll(&mut fds, timeout) {
                Ok(0) | Err(nix::errno::Errno::EINTR) => {}
                // What it said before it ended comes first.
                Ok(_) if fds.first().and_then(PollFd::any) == Some(true) => return Ok(()),
                Ok(_) => return Err(CriuError::Lost("the worker exited without an answer".into())),
                Err(errno) => return Err(CriuError::Lost(errno.to_string())),
            }
        }
    }
}

/// A descriptor that becomes readable when the process ends.
fn descriptor_of(child: &Child) -> io::Result<OwnedFd> {
    let pid = i32::try_from(child.id()).ok().and_then(rustix::process::Pid::from_raw);
    let pid = pid.ok_or_else(|| io::Error::from(io::ErrorKind::InvalidInput))?;
    Ok(rustix::process::pidfd_open(pid, rustix::process::PidfdFlags::empty())?)
}

impl Drop for Worker {
    fn drop(&mut self) {
        // After its response the worker ends by itself; a kill of an ended child is harmless. Errors leave nothing to do.
        if matches!(self.child.try_wait(), Ok(Some(_))) {
            return;
        }
        if !self.is_dumping {
            let _ = self.child.kill();
        } else if !kill_dumping(self.pid(), STOP_PATIENCE) {
            // Without us it gives up at its next question, and lets go of the processes itself.
            let _ = shutdown(self.socket.as_raw_fd(), Shutdown::Both);
            if !self.ends_within(STOP_PATIENCE) {
                let _ = self.child.kill();
            }
        }
        let _ = self.child.wait();
    }
}

fn refusal_text(response: &rpc::CriuResp) -> String {
    let message = response.cr_errmsg.clone().unwrap_or_default();
    match response.cr_errno {
        Some(errno) if errno != 0 => format!("{} {}", io::Error::from_raw_os_error(errno), message.trim()),
        _ => message.trim().to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_worker_that_dies_at_once_is_an_error() {
        let mut worker = Worker::start(&WorkerSetup {
            program: Path::new("/bin/true"),
            inherit: &[],
            stdin: None,
            stdout: None,
            env: &[],
            group: None,
            clocks: None,
        })
        .unwrap();
        let error =
            worker.run(rpc::CriuReqType::Version, rpc::CriuOpts::default(), Duration::from_secs(5), &mut |_| Reply::Continue).unwrap_err();
        assert!(matches!(error, CriuError::Lost(_)), "{error}");
    }

    /// A program that is this shell script.
    fn program(script: &str) -> tempfile::TempPath {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), script).unwrap();
        let mut permissions = std::fs::metadata(file.path()).unwrap().permissions();
        std::os::unix::fs::PermissionsExt::set_mode(&mut permissions, 0o755);
        std::fs::set_permissions(file.path(), permissions).unwrap();
        file.into_temp_path()
    }

    #[test]
    fn the_end_of_a_worker_is_noticed_although_its_children_keep_the_socket() {
        let dir = tempfile::tempdir().unwrap();
        let pid_file = dir.path().join("pid");
        let path = program(&format!("#!/bin/sh\nexec 9<&0; sleep 1000 & echo $! >{}\nkill -9 $$\n", pid_file.display()));
        let mut worker =
            Worker::start(&WorkerSetup { program: &path, inherit: &[], stdin: None, stdout: None, env: &[], group: None, clocks: None })
                .unwrap();
        let limit = Duration::from_secs(20);
        let result = worker.run(rpc::CriuReqType::Version, rpc::CriuOpts::default(), limit, &mut |_| Reply::Continue);
        let child: i32 = std::fs::read_to_string(&pid_file).unwrap().trim().parse().unwrap();
        nix::sys::signal::kill(nix::unistd::Pid::from_raw(child), nix::sys::signal::Signal::SIGKILL).unwrap();
        // Without the look at the process it is the deadline that ends the wait.
        assert!(matches!(result, Err(CriuError::Lost(_))), "{result:?}");
    }

    #[test]
    fn a_silent_worker_meets_the_deadline() {
        let path = program("#!/bin/sh\nexec sleep 30\n");
        let mut worker =
            Worker::start(&WorkerSetup { program: &path, inherit: &[], stdin: None, stdout: None, env: &[], group: None, clocks: None })
                .unwrap();
        let error = worker
            .run(rpc::CriuReqType::Version, rpc::CriuOpts::default(), Duration::from_millis(50), &mut |_| Reply::Continue)
            .unwrap_err();
        assert!(matches!(error, CriuError::Deadline(_)), "{error}");
    }
}
