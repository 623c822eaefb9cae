//! The one thread that traces all stubs, and the way to give it orders from any other.
//!
//! The thread blocks in `waitpid` while it has tracees, in its channel while it has none: idle, it costs
//! nothing. To give an order, a caller queues it and interrupts `waitpid` with a signal whose handler does
//! nothing. The signal may arrive just before the thread enters `waitpid` and be lost; so it is repeated
//! every few ms until the order has been taken. Orders are carried out one after the other.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel, sync_channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crate::error::{AdoptError, AdoptReason, StubError};
use crate::keeper::{ADOPT_LIMIT, Keeper, Member, ORDER_LIMIT, StubEvent};
use crate::killed::Killed;
use crate::lender::Lender;
use crate::locks::RecordLock;
use crate::memory::KeptMemory;
use crate::shown_files::ShownFiles;
use crate::sys;
use mosix_sys::sys::{End, wait};

/// Time between two attempts to wake the thread.
const WAKE_INTERVAL: Duration = Duration::from_millis(2);

/// Longest time an order waits for others to be done.
const QUEUE_LIMIT: Duration = Duration::from_secs(20);

const QUEUED: u8 = 0;
const TAKEN: u8 = 1;
const GIVEN_UP: u8 = 2;

struct Order {
    state: Arc<AtomicU8>,
    run: Box<dyn FnOnce(&mut Keeper) + Send>,
}

/// Makes stubs of home bodies and watches them. One per daemon; all methods may be called from any thread
/// (not from an event handler) and block until done, for a bounded time.
///
/// Dropping it ends its thread, and the kernel then kills all its stubs.
pub struct Watcher {
    orders: Sender<Order>,
    tid: i32,
    thread: Option<JoinHandle<()>>,
}

impl Watcher {
    /// Starts the thread. Installs a handler that does nothing for one real-time signal (`SIGRTMAX - 1`) in this process.
    pub fn start() -> std::io::Result<Watcher> {
        Self::start_delaying_kills(Duration::ZERO)
    }

    /// As [`Self::start`], but SIGKILL is reported as a [`StubEvent::Signal`], too. The stub keeps its files and locks, and its parent cannot reap
    /// it, until [`Self::finish`]; other orders fail with ESRCH. After `limit` it exits anyway, with a [`StubEvent::Gone`].
    pub fn start_delaying_kills(limit: Duration) -> std::io::Result<Watcher> {
        let waker = waker();
        sys::install_waker(waker)?;
        let mark = sys::random()?;
        let (orders, queue) = channel();
        let (tell_tid, tid) = sync_channel(1);
        let thread = std::thread::Builder::new().name("deputy-watcher".into()).spawn(move || {
            sys::only_accept(waker);
            mosix_sys::time_slice::shorten_own();
            match Killed::new(limit, waker) {
                Ok(killed) => {
                    let _ = tell_tid.send(Ok(sys::own_tid()));
                    work(&queue, Keeper::new(mark, killed));
                }
                Err(error) => drop(tell_tid.send(Err(error))),
            }
        })?;
        let tid = tid.recv().map_err(|_| std::io::Error::other("the watcher thread exited immediately"))??;
        Ok(Watcher { orders, tid, thread: Some(thread) })
    }

    /// Makes a stub of the process `pid`, alone in the frozen cgroup `freezer_dir`, thaws it and watches it.
    ///
    /// `swallow` and `on_event`: see [`Member`]. When it returns an error, the process is frozen and did not run.
    pub fn adopt(&self, pid: i32, freezer_dir: &Path, swallow: &[i32], on_event: Box<dyn Fn(StubEvent) + Send>) -> Result<(), AdoptError> {
        self.adopt_group(
            vec![Member { pid, swallow: swallow.to_vec(), was_stopped: false, has_alarm: false, keeps_ids: true, on_event }],
            freezer_dir,
            KeptMemory::new(),
        )
    }

    /// Makes stubs of all processes in the frozen cgroup `freezer_dir`, thaws it and watches them. Stubs made
    /// earlier may be in it too. They keep the memory `kept` until [`Self::free_memory`]. On errors see [`AdoptError`].
    pub fn adopt_group(&self, members: Vec<Member>, freezer_dir: &Path, kept: KeptMemory) -> Result<(), AdoptError> {
        let first = members.first().map_or(0, |member| member.pid);
        let dir = freezer_dir.to_path_buf();
        let done = self.order(ADOPT_LIMIT * 2, first, move |keeper| keeper.adopt(members, &dir, &kept));
        done.unwrap_or_else(|error| Err(AdoptError { pid: first, reason: AdoptReason::Watcher(Box::new(error)) }))
    }

    /// Has a stub, running or stopped, unmap the memory that it has kept. If it has died ([`StubError::Gone`]), no event follows.
    pub fn free_memory(&self, pid: i32) -> Result<(), StubError> {
        self.lend(move |lender| lender.free_memory(pid))?
    }

    /// Ends a stub as the guest ended, so that the wait status its parent gets is the same.
    ///
    /// Only the core flag is lost: the stub dumps no core. No event follows. If it died in another way before,
    /// the error is [`StubError::Gone`].
    pub fn finish(&self, pid: i32, end: End) -> Result<(), StubError> {
        self.order(ORDER_LIMIT * 2, pid, move |keeper| keeper.finish(pid, end))?
    }

    /// Stops a stub by SIGSTOP, SIGTSTP, SIGTTIN or SIGTTOU, as the guest was. Its parent sees it stopped. Nothing happens if it is.
    pub fn stop(&self, pid: i32, signal: i32) -> Result<(), StubError> {
        self.order(ORDER_LIMIT * 2, pid, move |keeper| keeper.stop(pid, signal))?
    }

    /// Continues a stopped stub. Its parent sees it continued. Nothing happens if it was not stopped.
    pub fn cont(&self, pid: i32) -> Result<(), StubError> {
        self.order(ORDER_LIMIT * 2, pid, move |keeper| keeper.cont(pid))?
    }

    /// Has a stub close descriptors, as the guest did: whoever waits at home for the end of a pipe sees it. Descriptors that it does not have are
    /// no error. One that is stopped cannot ([`StubError::Stopped`]): give the order again when it has been continued. If it died before
    /// ([`StubError::Gone`]), no event follows.
    pub fn close(&self, pid: i32, fds: &[i32]) -> Result<(), StubError> {
        let fds = fds.to_vec();
        self.order(ORDER_LIMIT * 2, pid, move |keeper| keeper.close(pid, &fds))?
    }

    /// Has a stub replace descriptors by mere paths of their files (O_PATH). `lsof` still lists them, but the kernel does not count the files as open. The
    /// stub's record locks on these files end. Errors as for [`Self::close`].
    pub fn reduce_to_paths(&self, pid: i32, fds: &[i32]) -> Result<(), StubError> {
        let fds = fds.to_vec();
        self.order(ORDER_LIMIT * 2, pid, move |keeper| keeper.reduce_to_paths(pid, &fds))?
    }

    /// Changes the files that a stub shows in `/proc`, as far as its permissions allow. Errors as for [`Self::close`].
    pub fn show_files(&self, pid: i32, changes: ShownFiles) -> Result<(), StubError> {
        self.order(ORDER_LIMIT * 2, pid, move |keeper| keeper.inject(pid, Instant::now() + ORDER_LIMIT, |stub| changes.apply(stub)))?
    }

    /// Has a stub take, change or give back a lock of its own on a file that it has open, as the guest does. Never waits: the inner error is `EAGAIN`
    /// if somebody else has it.
    pub fn lock(&self, pid: i32, fd: i32, lock: RecordLock) -> Result<std::io::Result<()>, StubError> {
        self.order(ORDER_LIMIT * 2, pid, move |keeper| keeper.lock(pid, fd, libc::F_SETLK, lock))?.map(|taken| taken.map(drop))
    }

    /// The lock that would keep a stub from taking this one; `F_UNLCK` if there is none.
    pub fn test_lock(&self, pid: i32, fd: i32, lock: RecordLock) -> Result<std::io::Result<RecordLock>, StubError> {
        self.order(ORDER_LIMIT * 2, pid, move |keeper| keeper.lock(pid, fd, libc::F_GETLK, lock))?
    }

    /// Has a stub send a signal to another process, as its own process would here; with a value as by sigqueue(3). The inner error is the kernel's: there is no
    /// such process, or it may not.
    pub fn send(&self, pid: i32, to: i32, signal: i32, value: Option<u64>) -> Result<std::io::Result<()>, StubError> {
        self.order(ORDER_LIMIT * 2, pid, move |keeper| keeper.send(pid, to, signal, value))?
    }

    /// Has a stub fork, and returns the PID of the new stub. `on_event` gets that PID, too; see [`Member`]. The inner error is the kernel's.
    pub fn fork(&self, parent: i32, on_event: impl Fn(i32, StubEvent) + Send + 'static) -> Result<std::io::Result<i32>, StubError> {
        self.order(ORDER_LIMIT * 2, parent, move |keeper| keeper.fork(parent, on_event))?
    }

    /// Has a stub wait for its exited child, whose PID becomes free. Does nothing if the child is no zombie.
    pub fn reap(&self, parent: i32, child: i32) -> Result<(), StubError> {
        self.order(ORDER_LIMIT * 2, parent, move |keeper| keeper.reap(parent, child))?
    }

    /// Gives a stub a further parked thread, and returns its ID. The inner error is the kernel's.
    pub fn add_thread(&self, pid: i32) -> Result<std::io::Result<i32>, StubError> {
        self.order(ORDER_LIMIT * 2, pid, move |keeper| keeper.add_thread(pid))?
    }

    /// Ends those of `tids` that are parked threads of this stub.
    pub fn end_threads(&self, pid: i32, tids: Vec<i32>) -> Result<(), StubError> {
        self.order(ADOPT_LIMIT, pid, move |keeper| keeper.end_threads(pid, &tids))?
    }

    /// Has a stub join a process group, or lead a new session, as the guest did. What the kernel refuses stays as it was.
    pub fn regroup(&self, pid: i32, group: i32, session: i32) -> Result<(), StubError> {
        self.order(ORDER_LIMIT * 2, pid, move |keeper| keeper.regroup(pid, group, session))?
    }

    /// Gives a stub another name and, unless that is empty, command line. Each argument has a NUL behind it, and at most 4096 bytes are shown.
    pub fn rename(&self, pid: i32, comm: Vec<u8>, command_line: Vec<u8>) -> Result<(), StubError> {
        self.order(ORDER_LIMIT * 2, pid, move |keeper| keeper.rename(pid, &comm, &command_line))?
    }

    /// From now on a stub's events go to `on_event` (see [`Member`]).
    pub fn hand_over(&self, pid: i32, on_event: Box<dyn Fn(StubEvent) + Send>) -> Result<(), StubError> {
        self.order(ORDER_LIMIT * 2, pid, move |keeper| keeper.hand_over(pid, on_event))?
    }

    /// Lets go of a stub, which goes on to pause. Signals wait there, but for SIGKILL and SIGSTOP, and are told when it is adopted again: as it is, or after CRIU has carried it elsewhere.
    pub fn lay_down(&self, pid: i32) -> Result<(), StubError> {
        self.order(ORDER_LIMIT * 2, pid, move |keeper| keeper.lay_down(pid))?
    }

    /// Returns when the signals that these stubs have got so far are reported, unless a stub gets no CPU for a second.
    pub fn flush_signals(&self, pids: Vec<i32>) -> Result<(), StubError> {
        self.order(ORDER_LIMIT, 0, move |keeper| {
            let deadline = Instant::now() + Duration::from_secs(1);
            pids.into_iter().for_each(|pid| keeper.flush_signals(pid, deadline));
        })
    }

    /// Runs `work` on the thread that traces the stubs. It must limit its own time, since no stub is served meanwhile. After an error it has not run.
    pub fn lend<T: Send + 'static>(&self, work: impl FnOnce(&mut Lender<'_>) -> T + Send + 'static) -> Result<T, StubError> {
        const UNLIMITED: Duration = Duration::from_secs(u32::MAX as u64);
        self.order(UNLIMITED, 0, move |keeper| work(&mut Lender(keeper)))
    }

    /// Pids of all stubs watched now, in no order.
    pub fn stubs(&self) -> Result<Vec<i32>, StubError> {
        self.order(ORDER_LIMIT, 0, |keeper| keeper.pids())
    }

    /// Queues an order, wakes the thread until it takes it, and waits for the answer: `limit` at most once it is taken.
    fn order<T: Send + 'static>(
        &self,
        limit: Duration,
        pid: i32,
        work: impl FnOnce(&mut Keeper) -> T + Send + 'static,
    ) -> Result<T, StubError> {
        let (answer, result) = sync_channel(1);
        let state = Arc::new(AtomicU8::new(QUEUED));
        let run = Box::new(move |keeper: &mut Keeper| drop(answer.send(work(keeper))));
        self.orders.send(Order { state: Arc::clone(&state), run }).map_err(|_| StubError::WatcherEnded)?;
        let mut give_up = Instant::now() + QUEUE_LIMIT;
        let mut taken = false;
        loop {
            if !taken && state.load(Ordering::Acquire) == TAKEN {
                taken = true;
                give_up = Instant::now() + limit;
            }
            let pause = if taken {
                give_up.saturating_duration_since(Instant::now())
            } else {
                // ESRCH if it has ended: then the channel is closed, and recv says so
                let _ = sys::wake_thread(self.tid, waker());
                WAKE_INTERVAL
            };
            match result.recv_timeout(pause) {
                Ok(value) => return Ok(value),
                Err(RecvTimeoutError::Disconnected) => return Err(StubError::WatcherEnded),
                Err(RecvTimeoutError::Timeout) if Instant::now() < give_up => {}
                Err(RecvTimeoutError::Timeout) if taken => return Err(StubError::Timeout { pid }),
                Err(RecvTimeoutError::Timeout) => {
                    if claim(&state, GIVEN_UP) {
                        return Err(StubError::Busy);
                    }
                }
            }
        }
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        let told = self.order(ORDER_LIMIT, 0, |keeper| keeper.ending = true);
        if let (Ok(()), Some(thread)) = (told, self.thread.take()) {
            let _ = thread.join();
        }
    }
}

fn waker() -> i32 {
    libc::SIGRTMAX() - 1
}

/// Changes the state of an order that nobody has claimed yet.
fn claim(state: &AtomicU8, to: u8) -> bool {
    state.compare_exchange(QUEUED, to, Ordering::AcqRel, Ordering::Acquire).is_ok()
}

/// The watcher thread.
fn work(queue: &Receiver<Order>, mut keeper: Keeper) {
    while !keeper.ending {
        while let Ok(order) = queue.try_recv() {
            carry_out(order, &mut keeper);
        }
        if keeper.ending {
            return;
        }
        keeper.killed.release_overdue();
        match wait(-1, true) {
            Ok(Some((pid, stop))) => keeper.handle(pid, stop),
            Ok(None) => {}
            Err(error) if error.raw_os_error() == Some(libc::EINTR) => {}
            // no tracee: nothing can happen until there is an order
            Err(_) => match queue.recv() {
                Ok(order) => carry_out(order, &mut keeper),
                Err(_) => return,
            },
        }
    }
}

fn carry_out(order: Order, keeper: &mut Keeper) {
    if claim(&order.state, TAKEN) {
        (order.run)(keeper);
    }
}
