//! Threads that wait for somebody on behalf of the guest's. They are kept for the next who has to wait: each new thread takes a number of those that are meant
//! for the guest's processes.

use std::collections::VecDeque;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::thread;

use crate::lock;

type Job = Box<dyn FnOnce() + Send>;

/// They live as long as the process.
#[derive(Default)]
pub(crate) struct Waiters {
    jobs: Mutex<Jobs>,
    news: Condvar,
}

#[derive(Default)]
struct Jobs {
    waiting: VecDeque<Job>,
    idle: usize,
}

impl Waiters {
    /// Does it in a thread that nobody else needs. Where there can be no more threads it is dropped.
    pub(crate) fn take(self: &Arc<Self>, job: impl FnOnce() + Send + 'static) {
        let mut jobs = lock(&self.jobs);
        jobs.waiting.push_back(Box::new(job));
        if jobs.idle >= jobs.waiting.len() {
            return self.news.notify_one();
        }
        let waiters = self.clone();
        if thread::Builder::new().name("waiter".into()).spawn(move || waiters.work()).is_err() {
            drop(jobs.waiting.pop_back());
        }
    }

    fn work(&self) {
        let mut jobs = lock(&self.jobs);
        loop {
            if let Some(job) = jobs.waiting.pop_front() {
                drop(jobs);
                job();
                jobs = lock(&self.jobs);
            } else {
                jobs.idle += 1;
                jobs = self.news.wait(jobs).unwrap_or_else(PoisonError::into_inner);
                jobs.idle -= 1;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::sync::mpsc;

    use super::*;

    #[test]
    fn threads_are_used_again_and_nobody_waits_for_another() {
        let waiters = Arc::new(Waiters::default());
        let (done, ends) = mpsc::channel();
        let run = |wait_for: Option<mpsc::Receiver<()>>| {
            let done = done.clone();
            waiters.take(move || {
                wait_for.map(|start| start.recv());
                let _ = done.send(thread::current().id());
            });
        };
        // One that has to wait does not keep another from its end.
        let (go, start) = mpsc::channel();
        run(Some(start));
        run(None);
        let second = ends.recv().unwrap();
        go.send(()).unwrap();
        let first = ends.recv().unwrap();
        assert_ne!(first, second);
        let mut used = BTreeSet::new();
        for _ in 0..20 {
            while lock(&waiters.jobs).idle < 2 {
                thread::yield_now();
            }
            run(None);
            used.insert(format!("{:?}", ends.recv().unwrap()));
        }
        assert!(used.iter().all(|thread| [first, second].iter().any(|known| format!("{known:?}") == *thread)));
    }
}
