//! The destination's end of a post-copy: from the page streams to a guest that has all its pages.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use mosix_api::control::PostCopy;
use mosix_criu::freezer::Freezer;
use mosix_criu::images::pagemap::{LAZY, PageMap};
use mosix_criu::images::parent::Owner;
use mosix_criu::images::processes_in;
use mosix_criu::lazy::{self, LazyError, Unfinished};
use mosix_wire::blocking::{BlockingStream, Breaker};
use mosix_wire::tls::Stream;

use super::deferred;
use super::fetch::{Fetcher, Inbox};
use super::keeper::Keeper;
use crate::in_thread;

/// A page stream that the destination has accepted.
pub struct PageStream {
    stream: Stream,
    /// Comes with the stream for page faults.
    keeper: Option<Keeper>,
}

impl PageStream {
    /// Answers the source. The copy is to run in the cgroup `guest`. `None`: the stream was refused, as `verdict` says or for want of resources.
    ///
    /// # Errors
    /// The stream has failed.
    pub async fn accept(mut stream: Stream, is_urgent: bool, verdict: Result<()>, guest: Freezer) -> Result<Option<Self>> {
        let start = |()| is_urgent.then(|| Keeper::start(guest)).transpose().context("cannot start the keeper of userfaultfds");
        let keeper = verdict.and_then(start).map_err(|error| format!("{error:#}"));
        super::answer(&mut stream, keeper.as_ref().map(drop).map_err(String::clone)).await?;
        Ok(keeper.ok().map(|keeper| Self { stream, keeper }))
    }
}

/// The page streams of a move, until its images show whether they are needed.
#[derive(Default)]
pub struct PageStreams {
    urgent: Option<(Stream, Keeper)>,
    background: Option<Stream>,
}

/// A pager at work. Dropping this makes it fail.
pub struct Pager {
    inbox: Inbox,
}

/// A guest that cannot get its pages. Its threads wait for them until this is dropped, which kills it.
pub struct Starved {
    /// The reason, for users.
    pub why: String,
    /// How far its restore has come.
    pub stage: Stage,
    descriptors: Option<(Box<Unfinished>, Keeper)>,
}

/// The state of a restore whose pager has failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    /// CRIU has failed first.
    Aborted,
    /// The copy has not run, and cannot be started.
    Held,
    /// The copy may have run.
    Released,
}

impl PageStreams {
    /// Adds one of the two.
    pub fn add(&mut self, PageStream { stream, keeper }: PageStream) {
        match keeper {
            Some(keeper) => self.urgent = Some((stream, keeper)),
            None => self.background = Some(stream),
        }
    }

    /// Starts a pager if the complete images in `dir` have deferred pages, and returns it with its result. The restore must end within
    /// `restore_limit`, and the source may be silent for `patience`.
    ///
    /// # Errors
    /// The copy cannot be restored.
    pub fn start(
        self,
        dir: &Path,
        restore_limit: Duration,
        patience: Duration,
    ) -> Result<Option<(Pager, impl Future<Output = Result<PostCopy, Starved>> + use<>)>> {
        let pids = processes_in(dir).context("cannot list the images")?;
        if !pids.iter().any(|pid| deferred::exists(dir, *pid)) {
            return Ok(None);
        }
        let (Some((urgent, keeper)), Some(background)) = (self.urgent, self.background) else {
            bail!("the source has deferred pages without opening the page streams");
        };
        let lazy_runs = |pid: i32| {
            let map = PageMap::read(&dir.join(Owner::Process(pid).pagemap()))?;
            Ok((pid, map.runs.into_iter().filter(|run| run.flags == LAZY).collect()))
        };
        let processes = pids.into_iter().map(lazy_runs).collect::<Result<Vec<_>>>()?;
        let (urgent, background) = (BlockingStream::urgent(urgent, patience), BlockingStream::new(background, patience)?);
        let streams = [urgent.breaker()?, background.breaker()?];
        let fetcher = Fetcher::start(urgent, background).context("cannot start a thread")?;
        let pager = Pager { inbox: fetcher.inbox() };
        let filling = lazy::serve_remote(dir, &processes, Box::new(fetcher), restore_limit, keeper.keep()?)?;
        let result = in_thread(move || {
            let result = filling.join();
            streams.iter().for_each(Breaker::cut);
            match result {
                Ok(report) => {
                    let pids = keeper.release();
                    // Without a thread, `khugepaged` does it later.
                    let _ = std::thread::Builder::new().spawn(|| pids.into_iter().for_each(mosix_pages::sink::restore_huge_pages));
                    Ok(PostCopy {
                        bytes: streams.iter().map(Breaker::received_bytes).sum(),
                        ms: report.filled_in.as_secs_f64() * 1000.0,
                        faults: report.faults,
                        longest_fault_ms: report.longest_fault.as_secs_f64() * 1000.0,
                    })
                }
                Err(unfinished) => Err(Starved::new(unfinished, keeper)),
            }
        });
        Ok(Some((pager, async {
            result.await.unwrap_or_else(|error| Err(Starved { why: error.to_string(), stage: Stage::Released, descriptors: None }))
        })))
    }
}

impl Starved {
    fn new(unfinished: Box<Unfinished>, keeper: Keeper) -> Self {
        let why = if let LazyError::Io(cause) = &unfinished.error { cause.to_string() } else { unfinished.error.to_string() };
        let stage = match unfinished.error {
            _ if unfinished.may_have_run() => Stage::Released,
            LazyError::Abandoned => Stage::Aborted,
            _ => Stage::Held,
        };
        Self { why, stage, descriptors: (stage != Stage::Aborted).then_some((unfinished, keeper)) }
    }
}

impl Drop for Pager {
    fn drop(&mut self) {
        self.inbox.fail("the guest has ended".into());
    }
}

impl Drop for Starved {
    fn drop(&mut self) {
        let Some((unfinished, keeper)) = self.descriptors.take() else { return };
        // Without a thread the pager's descriptors stay open until the shim exits.
        let _ = std::thread::Builder::new().spawn(move || {
            keeper.end_guest();
            unfinished.close();
        });
    }
}
