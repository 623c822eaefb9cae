//! Starts the `mosix-agent` that serves home's directories to the jobs of an environment.

use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream as StdUnixStream;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};
use mosix_protocol::agent::{ENVIRONMENT, Trees, send};
use mosix_sys::descriptors;
use tokio::net::UnixStream;

use crate::agent::Ending;

/// The socket of that process, which ends soon after this is dropped.
#[derive(Debug)]
pub struct Server {
    control: StdUnixStream,
}

impl Server {
    /// Also returns the socket that must be connected to home, and the process.
    ///
    /// # Errors
    /// The sockets, the process or the thread that waits for it cannot be created.
    pub fn start(program: &Path, trees: &Trees, state_dir: &Path) -> Result<(Self, UnixStream, Ending)> {
        let ((mut control, input), (home, output)) = (StdUnixStream::pair()?, StdUnixStream::pair()?);
        let mut command = Command::new(program);
        command.arg(ENVIRONMENT).arg(state_dir).stdin(OwnedFd::from(input)).stdout(OwnedFd::from(output));
        let ending = Ending::spawn(command)?;
        send(&mut control, trees).context("the server of home's directories has ended")?;
        // A server that hangs must not block the shim.
        control.set_nonblocking(true)?;
        home.set_nonblocking(true)?;
        Ok((Self { control }, UnixStream::from_std(home)?, ending))
    }

    /// Returns a socket to the server, for [`Agent::start_in`](crate::agent::Agent::start_in).
    ///
    /// # Errors
    /// The server has ended, or hangs.
    pub fn connect(&self) -> Result<OwnedFd> {
        let (ours, theirs) = StdUnixStream::pair()?;
        descriptors::send(self.control.as_fd(), theirs.as_fd()).context("the server of home's directories takes no further job")?;
        Ok(ours.into())
    }
}
