//! Bounds a wait that a user can prolong.
//!
//! A path can lead to a silent file server. So can `/proc/PID/cmdline` and `maps`, if the process has mapped one of that server's files. Such a
//! call runs on another thread, which is left behind if it takes too long.

use std::cell::RefCell;
use std::io::{self, ErrorKind};
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Weak};
use std::time::Duration;

use antidote::{Mutex, MutexGuard};

/// Maximum wait for one call.
const LIMIT: Duration = Duration::from_secs(2);
/// While so many calls for one user are stuck, further ones fail at once.
const MAX_STUCK: usize = 4;
/// A thread waits this long for its next call.
const IDLE: Duration = Duration::from_millis(200);

type Call = Box<dyn FnOnce() + Send>;

/// A call that has run out of time. It counts until it returns.
struct Stuck {
    subject: String,
    uid: u32,
    runs: Weak<()>,
}

fn stuck() -> MutexGuard<'static, Vec<Stuck>> {
    static STUCK: Mutex<Vec<Stuck>> = Mutex::new(Vec::new());
    let mut all = STUCK.lock();
    all.retain(|call| call.runs.strong_count() > 0);
    all
}

/// Runs `work`, which must not depend on the credentials of the calling thread. `subject` names what it may wait for, and `user` returns who
/// controls that.
///
/// # Errors
/// That of `work`, or [`ErrorKind::TimedOut`]: this call, or an earlier one for the same subject, has not returned in time.
pub fn within<T: Send + 'static>(
    subject: &str,
    user: impl Fn() -> u32,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let is_hopeless = |all: &[Stuck]| {
        let uid = (all.len() >= MAX_STUCK).then(&user);
        all.iter().any(|call| call.subject == subject) || all.iter().filter(|call| Some(call.uid) == uid).count() >= MAX_STUCK
    };
    if is_hopeless(&stuck()) {
        return Err(ErrorKind::TimedOut.into());
    }
    let ((sender, result), token) = (channel(), Arc::new(()));
    let runs = Arc::downgrade(&token);
    start(Box::new(move || {
        let _token = token;
        // The caller may have given up.
        let _ = sender.send(work());
    }))?;
    result.recv_timeout(LIMIT).unwrap_or_else(|error| {
        WORKER.take();
        stuck().extend((error == RecvTimeoutError::Timeout).then(|| Stuck { subject: subject.to_owned(), uid: user(), runs }));
        Err(ErrorKind::TimedOut.into())
    })
}

/// The queue of a thread, which takes the sender when it exits.
type Worker = Arc<Mutex<Option<Sender<Call>>>>;

thread_local! {
    static WORKER: RefCell<Option<Worker>> = const { RefCell::new(None) };
}

fn start(call: Call) -> io::Result<()> {
    let queue_of = |worker: &Worker| worker.lock().clone();
    // A copy of the sender keeps the thread waiting.
    let queue = match WORKER.with_borrow(|worker| worker.as_ref().and_then(queue_of)) {
        Some(queue) => queue,
        None => {
            let (queue, calls) = channel::<Call>();
            let worker = Arc::new(Mutex::new(Some(queue.clone())));
            WORKER.set(Some(worker.clone()));
            let serve = move || {
                while let Ok(call) = calls.recv_timeout(IDLE) {
                    call();
                }
                worker.lock().take();
                calls.into_iter().for_each(|call| call());
            };
            std::thread::Builder::new().name("patience".into()).spawn(serve).inspect_err(|_| drop(WORKER.take()))?;
            queue
        }
    };
    queue.send(call).map_err(|_| ErrorKind::BrokenPipe.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stuck_call_fails_only_those_for_its_subject_until_it_returns() {
        let (release, blocked) = channel::<()>();
        let ask = |subject| within(subject, || 1000, || Ok(7)).map_err(|error| error.kind());
        assert_eq!(within("silent", || 1000, move || Ok(blocked.recv())).unwrap_err().kind(), ErrorKind::TimedOut);
        assert_eq!([ask("silent"), ask("other")], [Err(ErrorKind::TimedOut), Ok(7)]);
        drop(release);
        while ask("silent").is_err() {
            std::thread::yield_now();
        }
        std::thread::sleep(2 * IDLE);
        assert_eq!(ask("other"), Ok(7), "after its thread has exited");
    }

    #[test]
    fn many_stuck_calls_fail_all_of_their_user_and_none_of_another() {
        let (_release, blocked) = channel::<()>();
        let blocked = Arc::new(Mutex::new(blocked));
        std::thread::scope(|scope| {
            for number in 0..MAX_STUCK {
                let blocked = blocked.clone();
                scope.spawn(move || within(&format!("file {number}"), || 2000, move || Ok(blocked.lock().recv())).unwrap_err());
            }
        });
        assert_eq!([2000, 2001].map(|uid| within("further", || uid, || Ok(())).is_ok()), [false, true]);
    }
}
