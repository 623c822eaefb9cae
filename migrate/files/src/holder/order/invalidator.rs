//! The threads that make the kernel drop stale names, attributes and contents, in the order of the [`Barrier`].
//!
//! One worker suffices, unless a waiting read blocks it. Further ones start on demand, and stay: each new thread takes one of the guest's PIDs.

use std::collections::BTreeSet;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::PathBuf;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use super::barrier::{Barrier, Lane, Task};
use crate::holder::kernel::Kernel;
use crate::holder::write_queue::Then;
use crate::lock;

/// Maximum wait for the kernel to drop names whose leases have ended. A waiting answer may hold the lock of their directory.
const NAME_TIMEOUT: Duration = Duration::from_millis(10);
/// Interval at which a worker checks whether its task is blocked by a read.
const STALL_INTERVAL: Duration = Duration::from_millis(2);
/// Maximum wait for a mark. Init may itself be waiting for an answer.
pub(crate) const MARK_TIMEOUT: Duration = Duration::from_secs(1);

/// The file system with home's directories.
struct TreeMount {
    device: OwnedFd,
    system: OwnedFd,
    /// Dropping attributes never blocks, so it has a thread apart from that for names.
    attributes: Kernel,
    names: Kernel,
    /// Started on demand. A lookup waits for the tasks of the other threads.
    lookups: OnceLock<io::Result<Kernel>>,
}

impl TreeMount {
    fn open_kernel(&self) -> io::Result<Kernel> {
        Kernel::open(self.device.as_fd(), Some(self.system.try_clone()?))
    }
}

/// The threads that make the system calls of one worker, one for each file system.
struct Kernels {
    trees: Option<Kernel>,
    descriptions: Vec<Kernel>,
}

pub(crate) struct Invalidator {
    state: Mutex<State>,
    has_work: Condvar,
    trees: Option<TreeMount>,
    /// The devices of the file systems with cached descriptors.
    descriptions: Vec<OwnedFd>,
    /// Does a [`Task::Trees`].
    pub(crate) refresh_trees: OnceLock<Box<dyn Fn() + Send + Sync>>,
}

struct State {
    barrier: Barrier<Then>,
    /// The last end of a revoked [lease](crate::holder::directories::name_leases).
    leases_end: Option<Instant>,
    /// Set while init lacks a mark.
    mark_deadline: Option<Instant>,
    /// Those of all [`Kernels`].
    threads: Vec<u32>,
    workers: usize,
    busy: usize,
}

impl Invalidator {
    /// `trees` are the arguments of [`Kernel::open`].
    pub(crate) fn start(trees: Option<(OwnedFd, OwnedFd)>, descriptions: Vec<OwnedFd>) -> io::Result<Arc<Self>> {
        let mount = |(device, system): (OwnedFd, OwnedFd)| {
            io::Result::Ok(TreeMount {
                attributes: Kernel::open(device.as_fd(), None)?,
                names: Kernel::open(device.as_fd(), None)?,
                lookups: OnceLock::new(),
                device,
                system,
            })
        };
        let state = State { barrier: Barrier::new(), leases_end: None, mark_deadline: None, threads: Vec::new(), workers: 0, busy: 0 };
        let invalidator = Arc::new(Self {
            state: Mutex::new(state),
            has_work: Condvar::new(),
            trees: trees.map(mount).transpose()?,
            descriptions,
            refresh_trees: OnceLock::new(),
        });
        invalidator.add_worker(&mut lock(&invalidator.state))?;
        Ok(invalidator)
    }

    /// Queues tasks, which the next [`Self::wait`] starts. The caller may hold other locks.
    pub(crate) fn add(&self, tasks: BTreeSet<Task>, leases_end: Option<Instant>) {
        let mut state = lock(&self.state);
        state.barrier.add(tasks);
        state.leases_end = state.leases_end.max(leases_end);
    }

    /// Calls `then` when the queued tasks are done, which may be at once. It must not block.
    pub(crate) fn wait(self: &Arc<Self>, then: Then) {
        self.change(|state| state.barrier.wait(then));
    }

    /// See [`Barrier::has_tasks`].
    pub(crate) fn has_tasks(&self, lane: Lane) -> bool {
        lock(&self.state).barrier.has_tasks(lane)
    }

    /// As [`Self::wait`], for [`Barrier::reveal`].
    pub(crate) fn reveal(self: &Arc<Self>, read: Option<Lane>, answer: Then) {
        self.change(|state| state.barrier.reveal(read, answer));
    }

    /// See [`Barrier::expect_mark`].
    pub(crate) fn expect_mark(&self, mark: u64) {
        let mut state = lock(&self.state);
        state.barrier.expect_mark(mark);
        if state.barrier.lacks_mark() && state.mark_deadline.is_none() {
            state.mark_deadline = Some(Instant::now() + MARK_TIMEOUT);
            self.has_work.notify_all();
        }
    }

    /// See [`Barrier::reach_mark`].
    pub(crate) fn reach_mark(self: &Arc<Self>, mark: Option<u64>) {
        self.change(|state| {
            state.barrier.reach_mark(mark);
            state.mark_deadline = state.barrier.lacks_mark().then(|| Instant::now() + MARK_TIMEOUT);
        });
    }

    /// See [`Barrier::reset_marks`].
    pub(crate) fn reset_marks(self: &Arc<Self>) {
        self.change(|state| {
            state.barrier.reset_marks();
            state.mark_deadline = None;
        });
    }

    fn change(self: &Arc<Self>, change: impl FnOnce(&mut State)) {
        let mut state = lock(&self.state);
        change(&mut state);
        self.advance(state);
    }

    /// Drops the attributes of a node at once.
    pub(crate) fn drop_attributes(&self, node: u64) {
        self.trees.iter().for_each(|trees| trees.attributes.drop_attributes(node));
    }

    /// See [`Kernel::look_up`].
    pub(crate) fn look_up(&self, path: PathBuf) {
        match self.trees.as_ref().map(|trees| trees.lookups.get_or_init(|| trees.open_kernel())) {
            Some(Ok(kernel)) => kernel.look_up(path),
            Some(Err(error)) => tracing::warn!("cannot start a thread, so a renamed directory keeps its old path: {error}"),
            None => {}
        }
    }

    /// Whether a request of this thread is part of a task. Its answer must not wait.
    pub(crate) fn has_thread(&self, tid: u32) -> bool {
        lock(&self.state).threads.contains(&tid)
    }

    fn advance(self: &Arc<Self>, mut state: MutexGuard<'_, State>) {
        let mut ready = state.barrier.take_ready();
        if state.barrier.next_lane().is_some() {
            if state.busy == state.workers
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
        let trees = self.trees.as_ref().map(TreeMount::open_kernel).transpose()?;
        let descriptions = self.descriptions.iter().map(|device| Kernel::open(device.as_fd(), None)).collect::<Result<Vec<_>, _>>()?;
        let (threads, invalidator): (Vec<u32>, _) = (trees.iter().chain(&descriptions).map(Kernel::tid).collect(), self.clone());
        std::thread::Builder::new().name("changes".into()).spawn(move || invalidator.work(&Kernels { trees, descriptions }))?;
        state.threads.extend(threads);
        state.workers += 1;
        Ok(())
    }

    /// Waits for a lane to run, and meanwhile gives up marks that are overdue.
    fn await_work(self: &Arc<Self>) -> MutexGuard<'_, State> {
        let mut state = lock(&self.state);
        while state.barrier.next_lane().is_none() {
            state = match state.mark_deadline.map(|deadline| deadline.checked_duration_since(Instant::now())) {
                None => self.has_work.wait(state).unwrap_or_else(PoisonError::into_inner),
                Some(Some(left)) => self.has_work.wait_timeout(state, left).unwrap_or_else(PoisonError::into_inner).0,
                Some(None) => {
                    drop(state);
                    self.reach_mark(None);
                    lock(&self.state)
                }
            };
        }
        state
    }

    fn work(self: &Arc<Self>, kernels: &Kernels) {
        loop {
            let mut state = self.await_work();
            let Some((lane, tasks)) = state.barrier.start() else { continue };
            state.busy += 1;
            self.advance(state);
            match lane {
                Lane::Metadata => self.drop_metadata(&tasks),
                Lane::Trees => self.refresh_trees.get().into_iter().for_each(|refresh| refresh()),
                Lane::File(node) => kernels.trees.iter().for_each(|kernel| {
                    if tasks.contains(&Task::Contents(node)) {
                        self.await_task(lane, kernel, &kernel.drop_contents(node));
                    }
                    self.await_task(lane, kernel, &kernel.settle_size_of(node));
                }),
                Lane::Description(inode) => {
                    // The file is on one of the mounts; the others do not know its number.
                    kernels.descriptions.iter().for_each(|kernel| self.await_task(lane, kernel, &kernel.drop_contents(inode)));
                    let copy = tasks.iter().find_map(|task| if let Task::Description(_, copy) = task { *copy } else { None });
                    if let Some((copy, kernel)) = copy.zip(kernels.descriptions.first()) {
                        self.await_task(lane, kernel, &kernel.settle_size(copy));
                    }
                }
            }
            let mut state = lock(&self.state);
            state.busy -= 1;
            state.barrier.finish(lane);
            self.advance(state);
        }
    }

    fn await_task(self: &Arc<Self>, lane: Lane, kernel: &Kernel, end: &Receiver<()>) {
        let begun = Instant::now();
        while end.recv_timeout(STALL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
            if kernel.may_wait_for_page() || begun.elapsed() >= MARK_TIMEOUT {
                self.change(|state| state.barrier.stall(lane));
                let _ = end.recv();
            }
        }
    }

    fn drop_metadata(&self, tasks: &BTreeSet<Task>) {
        let mut names = Vec::new();
        for task in tasks {
            match task {
                Task::Name(directory, name) => names.push((*directory, name.as_slice())),
                Task::Attributes(node) => self.drop_attributes(*node),
                Task::Contents(_) | Task::Size(_) | Task::Description(..) | Task::Trees => {}
            }
        }
        let Some((end, trees)) = lock(&self.state).leases_end.filter(|_| !names.is_empty()).zip(self.trees.as_ref()) else { return };
        trees.names.drop_names(&names, Duration::ZERO);
        std::thread::sleep(end.saturating_duration_since(Instant::now()));
        // A lease that has begun late, because its thread had no CPU, has not ended yet.
        trees.names.drop_names(&names, NAME_TIMEOUT);
    }
}
