//! Takes the threads of a guest from their tracer for a dump, and makes the images those of a process that has no supervisor.

use std::os::fd::AsFd;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use mosix_criu::images::supervised;
use mosix_eligibility::calls::filter;
use mosix_protocol::local::MoveError;
use mosix_sys::guest_tracer::{Connection, DIRECTORY, Loan, RECORD, Request, Scope};
use mosix_tracer::{Parked, Resumption};
use nix::poll::{PollFd, PollFlags, poll};

use super::kills::Requests;

/// Time limit for all threads to stop; that of CRIU.
const STOP_LIMIT: Duration = Duration::from_secs(10);

/// The threads are parked until this is dropped, or after [`Self::complete_images`] until [`take_back`].
pub(crate) struct Departure {
    loan: Loan,
    /// When they were interrupted.
    pub(crate) since: Instant,
}

/// `None`: the guest has no tracer.
pub(super) fn connect() -> Result<Option<Connection>> {
    let directory = Path::new(DIRECTORY);
    directory.exists().then(|| Connection::open(directory)).transpose().context("the guest's tracer has ended")
}

impl Departure {
    /// Stops these processes and their descendants. Their `kills` are made again after the dump, because home holds back its answers.
    pub(crate) fn begin(members: Vec<i32>, kills: Option<&Requests>) -> Result<Option<Self>> {
        let (Some(connection), since) = (connect()?, Instant::now()) else { return Ok(None) };
        let loan = Loan::begin(connection, Scope::Trees(members))?;
        let left = || STOP_LIMIT.saturating_sub(since.elapsed());
        while let Some(kills) = kills.filter(|_| !left().is_zero()) {
            let mut fds = [loan.as_fd(), kills.as_fd()].map(|fd| PollFd::new(fd, PollFlags::POLLIN));
            let _ = poll(&mut fds, left().as_millis() as u16);
            if fds[0].any() == Some(true) {
                break;
            }
            kills.put_off();
        }
        loan.wait(left()).map_err(|error| match error.kind() {
            std::io::ErrorKind::WouldBlock => {
                MoveError::transient("a thread of the process does not stop, for example in vfork(2); try again")
            }
            _ => MoveError::transient(format!("{error}; try again")),
        })?;
        Ok(Some(Self { loan, since }))
    }

    /// CRIU has written the images, which show the threads in pause(2).
    pub(crate) fn complete_images(&self, dir: &Path) -> Result<()> {
        self.loan.keep(&dir.join(RECORD)).context("cannot record the state of its threads")?;
        let in_images =
            |(tid, Resumption { rip, registers, blocked, repeats })| (tid, supervised::Parked { ip: rip, registers, blocked, repeats });
        Ok(supervised::release(dir, filter::is_ours, &Parked::load(&dir.join(RECORD))?.threads().map(in_images).collect())?)
    }
}

/// The dump of these processes has failed, or their move has been aborted.
pub(crate) fn take_back(members: Vec<i32>) -> Result<()> {
    connect()?.map_or(Ok(()), |tracer| tracer.ask(&Request::TakeBack(members)).map(drop).context("the process stays parked"))
}
