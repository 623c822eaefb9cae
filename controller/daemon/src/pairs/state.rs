//! What all checks share: places and helper threads.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use mosix_scheduler::{Node, Scheduler};
use tokio::sync::Semaphore;
use tokio::task::{JoinSet, spawn_blocking};

use super::facts::Question;

/// Checks by other nodes that are answered at a time; more wait.
const MAX_ANSWERS: usize = 32;
/// Helper threads. Those that wait for a file server that is gone are not given back.
const MAX_THREADS: usize = 128;
/// For a file. All steps of a check together need four times as much at worst.
const DISK: Duration = Duration::from_secs(2);
/// For the user database, which another machine may have.
const FACTS: Duration = Duration::from_secs(4);
/// Shared by all checks.
pub(crate) struct Pairs {
    pub(super) node: Rc<Node>,
    pub(super) scheduler: Rc<Scheduler>,
    pub(super) places: Semaphore,
    threads: Arc<Semaphore>,
}

impl Pairs {
    /// None has begun.
    pub(crate) fn new(scheduler: &Rc<Scheduler>) -> Self {
        Self {
            node: scheduler.node.clone(),
            scheduler: scheduler.clone(),
            places: Semaphore::new(MAX_ANSWERS),
            threads: Arc::new(Semaphore::new(MAX_THREADS)),
        }
    }

    /// Gathers facts, which may block; `None` if it takes too long.
    pub(super) async fn helper<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
        help(self.threads.clone(), FACTS, work).await
    }

    /// Does something in each folder of the question at once: one that hangs does not hide the others.
    pub(super) async fn in_each<T: Send + 'static>(&self, question: &Arc<Question>, work: fn(&Question, &str) -> T) -> Vec<Option<T>> {
        let mut steps = JoinSet::new();
        for (index, tree) in question.trees.iter().cloned().enumerate() {
            let (threads, question) = (self.threads.clone(), question.clone());
            steps.spawn(async move { (index, help(threads, DISK, move || work(&question, &tree)).await) });
        }
        let mut results: Vec<Option<T>> = question.trees.iter().map(|_| None).collect();
        while let Some(done) = steps.join_next().await {
            if let Ok((index, result)) = done
                && let Some(place) = results.get_mut(index)
            {
                *place = result;
            }
        }
        results
    }
}

async fn help<T: Send + 'static>(threads: Arc<Semaphore>, limit: Duration, work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
    let helping = async {
        let place = threads.acquire_owned().await.ok()?;
        let work = move || {
            let _place = place;
            work()
        };
        spawn_blocking(work).await.ok()
    };
    tokio::time::timeout(limit, helping).await.ok()?
}
