//! Tasks that save or resume one of several jobs, in step with the others.
//!
//! Such a task answers at each *barrier*, and waits for `mosixd` to send the next [`Step`]. At the end of its standard input it gives up, so
//! that the death of `mosixd` leaves each job as it was.
//!
//! | task | answers when | with |
//! |---|---|---|
//! | `Save` | CRIU has started | |
//! | | the job is stopped | |
//! | | it has been asked to [`Step::Examine`] the stopped job, any number of times | an [`Examination`](crate::links::Examination) |
//! | | the job is dumped and frozen | |
//! | | the images and archives are on disk | its [`Layout`](crate::layout::Layout) |
//! | `Keep` | the job's files are in place | |
//! | | it continues as [`crate::Task::Keep`] | |

use std::os::fd::OwnedFd;

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};

use crate::links::Examination;
use crate::store::Folder;
use crate::{Place, Site, answer, keep, save};

/// Takes the place of a [`crate::Task`] on standard input.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum JointTask {
    /// Examines the running job with these roots.
    Examine(Vec<i32>),
    /// Stops and dumps a job. The number is the same for all jobs that are saved together.
    Save(Site, Folder, save::Order, u64),
    /// Resumes a job. The numbers are the caller's descriptors from [`crate::links::connect`].
    Keep(Site, Folder, keep::Order, Vec<i32>),
    /// Becomes PID 1 of a namespace for the keepers of jobs with PIDs up to this one, and answers with its PID on the node. After the end
    /// of its standard input, it exits with the last keeper.
    Namespace(Site, i32),
    /// Starts the job's [`Launch`](crate::launch::Launch), answers with its PID, and waits for the end of standard input. If the record then
    /// has that root, answers again, and keeps it.
    Start(Site, Folder),
}

/// A line of JSON to a task that waits at a barrier.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Step {
    /// Continue to the next barrier.
    Proceed,
    /// Examine the stopped job.
    Examine,
}

/// Whether a task waits at barriers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Pace {
    Alone,
    Joint,
}

impl Pace {
    pub(crate) fn barrier(self, result: Result<impl Serialize>) -> Result<Step> {
        if self == Self::Alone {
            return result.map(|_| Step::Proceed);
        }
        answer(result);
        let mut line = String::new();
        std::io::stdin().read_line(&mut line)?;
        serde_json::from_str(&line).context("mosixd has cancelled the command")
    }
}

impl JointTask {
    pub(crate) fn run(self, place: Place) -> Result<()> {
        let sockets = self.take_sockets()?;
        place.enter()?;
        match self {
            Self::Examine(roots) => answer(Examination::of(&roots, false)),
            Self::Save(site, folder, order, batch) => answer(save::save(&site, &folder, &order, Some(batch))),
            Self::Keep(site, folder, order, _) => {
                if matches!(place, Place::Beside(_)) {
                    // A second fork makes the keeper a child of the namespace's PID 1.
                    Place::Node.enter()?;
                }
                answer(keep::keep(&site, &folder, &order, Pace::Joint, sockets));
            }
            Self::Start(site, folder) => answer(keep::start(&site, &folder)),
            Self::Namespace(site, highest_pid) => keep::hold_namespace(&site, highest_pid)?,
        }
        Ok(())
    }

    fn take_sockets(&self) -> Result<Vec<OwnedFd>> {
        let Self::Keep(.., numbers) = self else { return Ok(Vec::new()) };
        let take = |fd: &i32| mosix_sys::sys::fd_of(nix::unistd::getppid().as_raw(), *fd).context("cannot take a socket from mosixd");
        numbers.iter().map(take).collect()
    }
}
