//! How the supervisor's other threads reach the [tracer's thread](super::tracing), which alone can let a held call go on.

use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::mpsc::{Receiver, Sender, SyncSender, channel, sync_channel};
use std::time::Duration;

use mosix_shm::guest::Registers;
use mosix_sys::{Stopped, Threads, VisitError, visit_blocked};
use mosix_tracer::{Answer, Restart, Tracer};
use nix::sys::eventfd::{EfdFlags, EventFd};

use super::{STOP_LIMIT, examine};

/// Time limit for stopping a thread in a page fault. It may have left the fault, and wait for the caller in a held call.
const FAULT_LIMIT: Duration = Duration::from_secs(1);

/// A call that waits for its answer. Only SIGKILL interrupts it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Held {
    /// Tells it from the other calls of its thread.
    pub(super) id: u64,
    pub(crate) tid: i32,
    pub(crate) number: u32,
    pub(crate) arguments: [u64; 6],
}

/// A change of a thread.
type Change = Box<dyn FnOnce(&mut Tracer) -> io::Result<()> + Send>;

pub(super) enum Job {
    /// Has no effect if the call has had its answer.
    Answer(Held, Answer),
    /// The sender is dropped when it is made.
    Change(Change, SyncSender<()>),
    /// Stops one thread for the emulation of an access, and sends its registers.
    Stop(i32, SyncSender<Option<Registers>>),
    /// Ends that stop.
    Resume(Option<Box<Registers>>),
}

pub(crate) struct Notifier {
    jobs: Sender<Job>,
    bell: EventFd,
}

impl Notifier {
    pub(super) fn new() -> io::Result<(Self, Receiver<Job>)> {
        let (jobs, queued) = channel();
        Ok((Self { jobs, bell: EventFd::from_flags(EfdFlags::EFD_CLOEXEC | EfdFlags::EFD_NONBLOCK)? }, queued))
    }

    /// Readable when a job has been queued since [`Self::silence`].
    pub(super) fn bell(&self) -> BorrowedFd<'_> {
        self.bell.as_fd()
    }

    pub(super) fn silence(&self) {
        let _ = self.bell.read();
    }

    /// The supervisor exits with the tracer's thread.
    fn send(&self, job: Job) {
        let _ = (self.jobs.send(job), self.bell.write(1));
    }

    pub(crate) fn answer(&self, call: &Held, answer: Answer) {
        self.send(Job::Answer(*call, answer));
    }

    /// Lets the call run.
    pub(super) fn run(&self, call: &Held) {
        self.answer(call, Answer::Continue);
    }

    /// Lets the call fail without running.
    pub(crate) fn fail(&self, call: &Held, errno: i32) {
        self.return_value(call, -i64::from(errno));
    }

    /// Lets the call return 0 without running.
    pub(crate) fn succeed(&self, call: &Held) {
        self.return_value(call, 0);
    }

    /// The same with another value.
    pub(super) fn return_value(&self, call: &Held, value: i64) {
        self.answer(call, Answer::Return(value));
    }

    /// Has the thread make the call again, after any stop or signal that is pending.
    pub(super) fn repeat(&self, call: &Held) {
        self.answer(call, Answer::Interrupt(Restart::Always));
    }

    /// Returns when the change is made.
    fn change(&self, change: impl FnOnce(&mut Tracer) -> io::Result<()> + Send + 'static) {
        let (done, is_done) = sync_channel(0);
        self.send(Job::Change(Box::new(change), done));
        let _ = is_done.recv();
    }

    /// Lets the call of a suspended thread fail.
    pub(super) fn end_suspension(&self, tid: i32, errno: i32) {
        self.change(move |tracer| tracer.fail(tid, errno));
    }

    /// Has the thread run other calls first. `work` gets its process, and returns the result of the held call, or `None` if that is to be made again.
    /// After an error the call fails with `EIO`.
    pub(crate) fn inject(
        &self,
        call: &Held,
        work: impl FnOnce(&mut Stopped, i32) -> Result<Option<i64>, VisitError> + Send,
    ) -> Result<(), VisitError> {
        let (tid, suspend) = (call.tid, || self.answer(call, Answer::Suspend));
        let visited = visit_blocked(tid, Threads::One, STOP_LIMIT, suspend, |stopped| {
            let result = work(stopped, examine::process_of(tid).unwrap_or(tid))?;
            // Within the visit, so that no dump sees the work without its result.
            self.change(move |tracer| match result {
                Some(value) => tracer.complete(tid, value),
                None => tracer.repeat(tid),
            });
            Ok(())
        });
        visited.inspect_err(|_| {
            self.fail(call, libc::EIO);
            self.end_suspension(tid, libc::EIO);
        })
    }

    /// See [`mosix_shm::guest::Surroundings::stop`]. Only one thread may call this.
    pub(crate) fn stop(&self, tid: i32) -> Option<Registers> {
        let (sender, stopped) = sync_channel(1);
        self.send(Job::Stop(tid, sender));
        let registers = stopped.recv_timeout(FAULT_LIMIT).ok().flatten();
        if registers.is_none() {
            self.resume(None);
        }
        registers
    }

    pub(crate) fn resume(&self, registers: Option<Registers>) {
        self.send(Job::Resume(registers.map(Box::new)));
    }
}
