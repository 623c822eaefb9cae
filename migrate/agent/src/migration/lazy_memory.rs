//! The memory of a guest that is still in the store when it begins to run.
//!
//! Init serves it, by a thread of [`mosix_criu::lazy`]: the guest cannot outlive init. Until all of it is in, the guest cannot be dumped.

use std::os::fd::{AsFd, BorrowedFd};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use mosix_criu::images::pagemap::{LAZY, PageMap, Run};
use mosix_criu::images::parent::{self, Owner};
use mosix_criu::images::processes_in;
use mosix_criu::lazy::{self, Filling, LazyProcess, Report};

use super::userfaultfd_keeper::Keeper;

/// What is still to come.
pub(crate) struct LazyMemory {
    filling: Filling,
    keeper: Keeper,
}

/// Readable when there is a word for [`LazyMemory::finish`].
impl AsFd for LazyMemory {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.filling.as_fd()
    }
}

impl LazyMemory {
    /// Begins to serve what the page maps in `images_dir` say comes later, from the stores in `stores`. `None` if that is nothing.
    pub(crate) fn serve(images_dir: &Path, stores: &Path, limit: Duration, keeper: Keeper) -> Result<Option<Self>> {
        let mut later = Vec::new();
        for pid in processes_in(images_dir).context("cannot list the images")? {
            let map = PageMap::read(&images_dir.join(Owner::Process(pid).pagemap()))?;
            // CRIU calls some of the pages that it has dumped lazy, too.
            let runs: Vec<Run> = map.runs.into_iter().filter(|run| run.flags == LAZY).collect();
            later.push((pid, runs));
        }
        // There are no stores if the source could not leave memory out of its images.
        if later.iter().all(|(_, runs)| runs.is_empty()) {
            keeper.release();
            return Ok(None);
        }
        let process = |(pid, runs)| {
            let store = PageMap::read(&stores.join(Owner::Process(pid).pagemap()))?;
            Ok(LazyProcess { pid, store: stores.join(parent::pages(store.pages_id)), runs })
        };
        let processes = later.into_iter().map(process).collect::<Result<Vec<_>>>()?;
        let filling =
            lazy::serve(images_dir, processes, limit, Some(Box::new(keeper.keep()))).context("cannot supply the guest's memory")?;
        Ok(Some(Self { filling, keeper }))
    }

    /// Everything is restored and waits for the word: the time can be used.
    pub(crate) fn begin(&self) -> Result<()> {
        self.filling.begin().context("the guest's page server has exited")
    }

    /// After the start of the guest: waits until everything is in.
    ///
    /// # Errors
    /// The guest misses pages and must end. The caller must do nothing but end, and the namespace with it: the keeper is left.
    pub(crate) fn finish(self) -> Result<Report> {
        match self.filling.join() {
            Ok(report) => {
                self.keeper.release();
                Ok(report)
            }
            Err(unfinished) => Err(anyhow!("the memory of the guest cannot be supplied, so the guest is terminated: {unfinished}")),
        }
    }
}
