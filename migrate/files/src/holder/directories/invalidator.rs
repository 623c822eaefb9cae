//! The threads that make the kernel drop stale names, attributes and contents, in the order of the [`Barrier`].
//!
//! One worker suffices, unless a waiting read blocks it. Further ones start on demand, and stay: each new thread takes one of the guest's PIDs.

use std::collections::BTreeSet;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use super::barrier::{Barrier, Lane};
use super::names::Task;
use crate::holder::kernel::Kernel;
use crate::holder::write_queue::Then;
use crate::lock;

/// Maximum wait for the kernel to drop names whose leases have ended. A waiting answer may hold the lock of their directory.
const NAME_TIMEOUT: Duration = Duration::from_millis(10);

pub(crate) struct Invalidator {
    state: Mutex<State>,
    has_work: Condvar,
    device: OwnedFd,
    system: OwnedFd,
    /// Dropping attributes never blocks, so it has a thread apart from that for names.
    attributes: Kernel,
    names: Kernel,
    /// The kernel can be made to ask again where a name leads, and forgets nothing if it is the same.
    pub(super) asks_again: AtomicBool,
}

struct State {
    barrier: Barrier<Then>,
    /// The last end of a revoked [lease](super::name_leases).
    leases_end: Option<Instant>,
    /// For each worker, the thread that makes its system calls.
    threads: Vec<u32>,
    busy: usize,
}

impl Invalidator {
    /// The arguments are those of [`Kernel::open`].
    pub(crate) fn start(device: OwnedFd, system: OwnedFd) -> io::Result<Arc<Self>> {
        let invalidator = Arc::new(Self {
            state: Mutex::new(State { barrier: Barrier::new(), leases_end: None, threads: Vec::new(), busy: 0 }),
            has_work: Condvar::new(),
            attributes: Kernel::open(device.as_fd(), None)?,
            names: Kernel::open(device.as_fd(), None)?,
            device,
            system,
            asks_again: AtomicBool::default(),
        });
        invalidator.add_worker(&mut lock(&invalidator.state))?;
        Ok(invalidator)
    }

    /// Queues tasks, which the next [`Self::wait`] starts. The caller may hold other locks.
    pub(super) fn add(&self, tasks: BTreeSet<Task>, leases_end: Option<Instant>) {
        let mut state = lock(&self.state);
        state.barrier.add(tasks);
        state.leases_end = state.leases_end.max(leases_end);
    }

    /// Calls `then` when the queued tasks are done, which may be at once. It must not block. For `read`, see [`Barrier::wait`].
    pub(super) fn wait(self: &Arc<Self>, read: Option<u64>, then: Then) {
        let mut state = lock(&self.state);
        state.barrier.wait(read, then);
        self.advance(state);
    }

    /// Drops the attributes of a node at once.
    pub(super) fn drop_attributes(&self, node: u64) {
        self.attributes.drop_attributes(node);
    }

    /// Whether a request of this thread is part of a task. Its answer must not wait.
    pub(super) fn has_thread(&self, tid: u32) -> bool {
        lock(&self.state).threads.contains(&tid)
    }

    fn advance(self: &Arc<Self>, mut state: MutexGuard<'_, State>) {
        let mut ready = state.barrier.take_ready();
        if state.barrier.next_lane().is_some() {
            if state.busy == state.threads.len()
                && let Err(error) = self.add_worker(&mut state)
            {
                tracing::warn!("cannot start a thread, so a read may overtake changes of other files: {error}");
                ready.extend(state.barrier.take_reads());
            }
            self.has_work.notify_one();
        }
        drop(state);
        ready.into_iter().for_each(|then| then());
    }

    fn add_worker(self: &Arc<Self>, state: &mut State) -> io::Result<()> {
        let kernel = Kernel::open(self.device.as_fd(), Some(self.system.try_clone()?))?;
        let (tid, invalidator) = (kernel.tid(), self.clone());
        std::thread::Builder::new().name("changes".into()).spawn(move || invalidator.work(&kernel))?;
        state.threads.push(tid);
        Ok(())
    }

    fn work(self: &Arc<Self>, kernel: &Kernel) {
        loop {
            let woken = self.has_work.wait_while(lock(&self.state), |state| state.barrier.next_lane().is_none());
            let mut state = woken.unwrap_or_else(PoisonError::into_inner);
            let Some((lane, tasks)) = state.barrier.start() else { continue };
            state.busy += 1;
            self.advance(state);
            match lane {
                Lane::Metadata => self.drop_metadata(&tasks),
                Lane::File(node) => {
                    if tasks.contains(&Task::Contents(node)) {
                        kernel.drop_contents(node);
                    }
                    kernel.settle_size_of(node);
                }
            }
            let mut state = lock(&self.state);
            state.busy -= 1;
            state.barrier.finish(lane);
            self.advance(state);
        }
    }

    fn drop_metadata(&self, tasks: &BTreeSet<Task>) {
        let mut names = Vec::new();
        for task in tasks {
            match task {
                Task::Name(directory, name) => names.push((*directory, name.as_slice())),
                Task::Attributes(node) => self.drop_attributes(*node),
                Task::Contents(_) | Task::Size(_) => {}
            }
        }
        let Some(end) = lock(&self.state).leases_end.filter(|_| !names.is_empty()) else { return };
        let asks_again = self.asks_again.load(Ordering::Relaxed);
        self.names.drop_names(&names, asks_again, Duration::ZERO);
        std::thread::sleep(end.saturating_duration_since(Instant::now()));
        // A lease that has begun late, because its thread had no CPU, has not ended yet.
        self.names.drop_names(&names, asks_again, NAME_TIMEOUT);
    }
}
