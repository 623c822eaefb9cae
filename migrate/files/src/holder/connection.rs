//! The guest's connection to home: questions from many threads, each with its answer.
//!
//! If the guest is at home, questions about the data of a regular file are answered here, on home's own file.

use std::collections::{BTreeMap, HashMap};
use std::fs::File;
use std::io::{self, BufReader};
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use mosix_sys::{guest_tracer, procfs};
use serde::Serialize;

use super::arrays::{Arrays, may_reveal_store};
use super::room::Rooms;
use crate::environment::{JobId, Reply, Step};
use crate::home::shared_descriptors::calls::execute;
use crate::lock;
use crate::protocol::{Answer, Done, NO_FILE, What, receive, send};
use crate::trees::protocol::{Call, PUSHED};

/// How often a thread that waits is looked at: it may have got a signal, or be about to be dumped.
const LOOK: Duration = Duration::from_millis(10);
const SHORTEST_PAUSE: Duration = Duration::from_millis(1);
/// Of answers that are read at a time.
const ANSWERS_BYTES: usize = 64 << 10;

type Result<T> = std::result::Result<T, i32>;
/// What is done with an answer, on the thread that takes them all: it must not ask and wait itself.
type Then = Box<dyn FnOnce(Result<Done>) + Send>;
type OnPush = Box<dyn Fn(Done) + Send + Sync>;
/// See [`Hooks::before_change`](crate::Hooks::before_change).
pub(super) type BeforeChange = Arc<dyn Fn(Option<i32>) + Send + Sync>;
type Pending = Receiver<Result<Done>>;
type Open = Arc<Mutex<HashMap<u64, Then>>>;

/// [`Ask`](crate::protocol::Ask) as it is sent.
#[derive(Serialize)]
struct Question<'a> {
    id: u64,
    file: u16,
    what: &'a What,
}

/// [`Step::Ask`] as it is sent.
#[derive(Serialize)]
enum SentStep<'a> {
    Ask(&'a What),
}

/// See the module.
pub(crate) struct Home {
    /// Set on the stream of an environment: the job for which this asks.
    member: Option<JobId>,
    /// With the number of the job that it serves.
    stream: Arc<Mutex<(UnixStream, u64)>>,
    /// The job whose served descriptions this asks about.
    job: u64,
    open: Open,
    next: Arc<AtomicU64>,
    own: Mutex<BTreeMap<u16, Own>>,
    /// Waits that a signal has interrupted, by file and events; at most as many as threads have waited at once. Home keeps only so many requests
    /// open, so the next wait continues one of these.
    interrupted: Mutex<BTreeMap<(u16, i16), Vec<Pending>>>,
    pub(super) rooms: Rooms,
    /// Set when the guest first reads a shared array.
    pub(super) arrays: Arc<OnceLock<Arrays>>,
    /// Gets what home has [pushed](PUSHED).
    pub(super) on_push: Arc<OnceLock<OnPush>>,
    pub(super) before_change: Option<BeforeChange>,
}

/// A file of home's that is at hand.
pub(crate) struct Own {
    pub(crate) file: Arc<File>,
    /// It is the guest's own description, with its position; else the same file, opened anew.
    pub(crate) is_description: bool,
}

impl Home {
    /// Starts to listen for answers.
    pub(crate) fn new(stream: UnixStream, own: BTreeMap<u16, Own>) -> io::Result<Self> {
        Self::start(stream, own, receive)
    }

    /// The same for an environment. `on_mark` gets each [`Reply::Mark`], and must not block.
    pub(crate) fn of_environment(mut stream: UnixStream, on_mark: impl Fn(JobId, u64) + Send + 'static) -> io::Result<Self> {
        send(&mut stream, &Question { id: 0, file: NO_FILE, what: &What::Environment })?;
        let next_answer = move |replies: &mut BufReader<UnixStream>| {
            loop {
                match receive(replies)? {
                    Reply::Answer(answer) => return Ok(answer),
                    Reply::Mark(job, mark) => on_mark(job, mark),
                }
            }
        };
        Ok(Self { member: Some(JobId::NONE), ..Self::start(stream, BTreeMap::new(), next_answer)? })
    }

    fn start(
        stream: UnixStream,
        own: BTreeMap<u16, Own>,
        mut next_answer: impl FnMut(&mut BufReader<UnixStream>) -> io::Result<Answer> + Send + 'static,
    ) -> io::Result<Self> {
        let (open, on_push) = (Open::default(), Arc::<OnceLock<OnPush>>::default());
        let pushes = on_push.clone();
        let (mut answers, waiting) = (BufReader::with_capacity(ANSWERS_BYTES, stream.try_clone()?), open.clone());
        std::thread::Builder::new().name("answers".into()).spawn(move || {
            while let Ok(Answer { id, result }) = next_answer(&mut answers) {
                let then = lock(&waiting).remove(&id);
                if let Some(then) = then {
                    then(result);
                } else if let (PUSHED, Some(apply), Ok(push)) = (id, pushes.get(), result) {
                    apply(push);
                }
            }
        })?;
        Ok(Self {
            member: None,
            stream: Arc::new(Mutex::new((stream, 0))),
            job: 0,
            open,
            next: Arc::default(),
            own: Mutex::new(own),
            interrupted: Mutex::default(),
            rooms: Rooms::default(),
            arrays: Arc::default(),
            on_push,
            before_change: None,
        })
    }

    /// Hands the stream to the next job. Late questions about the descriptions of this one fail, because their numbers are used again.
    pub(crate) fn for_next_job(&self) -> Self {
        lock(&self.stream).1 = self.job + 1;
        let next = Self { job: self.job + 1, ..self.on_same_stream() };
        next.ask_then(NO_FILE, &What::NextJob, drop);
        next
    }

    /// Asks for a job of this environment.
    pub(crate) fn for_job(&self, job: JobId, before_change: BeforeChange) -> Self {
        Self { member: Some(job), before_change: Some(before_change), ..self.on_same_stream() }
    }

    fn on_same_stream(&self) -> Self {
        Self {
            member: self.member,
            stream: self.stream.clone(),
            job: self.job,
            open: self.open.clone(),
            next: self.next.clone(),
            own: Mutex::default(),
            interrupted: Mutex::default(),
            rooms: Rooms::default(),
            arrays: Arc::default(),
            on_push: self.on_push.clone(),
            before_change: self.before_change.clone(),
        }
    }

    /// Home's own file, if it is at hand.
    pub(crate) fn own(&self, file: u16) -> Option<Arc<File>> {
        lock(&self.own).get(&file).map(|own| own.file.clone())
    }

    /// The same, if it can answer the question. Locks are the stub's.
    fn answers(&self, file: u16, what: &What) -> Option<Arc<File>> {
        let mut all = lock(&self.own);
        let own = all.get(&file)?;
        match what {
            What::Read { .. } | What::Write { .. } | What::Truncate { .. } | What::Stat | What::Sync { .. } | What::Find { .. } => {}
            What::Allocate { .. } | What::Space => {}
            What::Move(_) if own.is_description => {}
            // Its locks end with the last descriptor, and this is one.
            What::Close => {
                all.remove(&file);
                return None;
            }
            _ => return None,
        }
        Some(own.file.clone())
    }

    /// Asks; `then` is called with the answer. If home is lost there is none: a guest without its home may not go on, and ends soon.
    pub(crate) fn ask_then(&self, file: u16, what: &What, then: impl FnOnce(Result<Done>) + Send + 'static) {
        self.ask_for(self.member.unwrap_or_default(), file, what, then);
    }

    /// The same for any job of an environment.
    pub(crate) fn ask_for(&self, job: JobId, file: u16, what: &What, then: impl FnOnce(Result<Done>) + Send + 'static) {
        if let Some(own) = self.answers(file, what) {
            return then(execute(&own, what));
        }
        let id = self.next.fetch_add(1, Ordering::Relaxed);
        let arrays = may_reveal_store(what).then(|| self.arrays.clone());
        let is_stat = matches!(what, What::Tree(_, call) if matches!(**call, Call::Stat(_)));
        let then = move |result| {
            arrays.iter().filter_map(|arrays| arrays.get()).for_each(|arrays| arrays.note_answer(&result, is_stat));
            then(result);
        };
        lock(&self.open).insert(id, Box::new(then));
        // An error is the loss of home.
        if self.send(id, job, file, what).is_ok_and(|is_sent| !is_sent) {
            let then = lock(&self.open).remove(&id);
            then.into_iter().for_each(|then| then(Err(libc::EBADF)));
        }
    }

    /// The same for another step of a job.
    pub(crate) fn step_then(&self, job: JobId, step: Step, then: impl FnOnce(Result<Done>) + Send + 'static) {
        let id = self.next.fetch_add(1, Ordering::Relaxed);
        lock(&self.open).insert(id, Box::new(then));
        // An error is the loss of home.
        let _ = send(&mut lock(&self.stream).0, &(id, job, step));
    }

    /// See [`Arrays::expire`].
    pub(crate) fn expire_arrays(&self) {
        self.arrays.get().into_iter().for_each(Arrays::expire);
    }

    /// Returns false if the question concerns a description of an earlier job.
    fn send(&self, id: u64, member: JobId, file: u16, what: &What) -> io::Result<bool> {
        let encoded = what.exceeds_frame().then(|| postcard::to_stdvec(what)).transpose().map_err(io::Error::other)?;
        let (stream, job) = &mut *lock(&self.stream);
        if file != NO_FILE && *job != self.job {
            return Ok(false);
        }
        let mut send = |what: &What| match self.member {
            Some(_) => send(stream, &(id, member, SentStep::Ask(what))),
            None => send(stream, &Question { id, file, what }),
        };
        match encoded {
            None => send(what)?,
            Some(encoded) => crate::fragments::split(&encoded).try_for_each(|what| send(&what))?,
        }
        Ok(true)
    }

    /// Asks, and waits for the answer.
    pub(crate) fn ask(&self, file: u16, what: &What) -> Result<Done> {
        self.begin(file, what).recv().unwrap_or_else(|_| forever())
    }

    /// Blocks until home has what the guest has written to its pipes and its terminal. `caller` is the thread that is about to change a file or a lock.
    pub(crate) fn await_output(&self, caller: Option<u32>) {
        if let Some(callback) = &self.before_change {
            callback(caller.map(u32::cast_signed));
        }
    }

    /// Asks without waiting.
    pub(super) fn begin(&self, file: u16, what: &What) -> Pending {
        let (asker, answer) = sync_channel(1);
        // It may have given up.
        self.ask_then(file, what, move |result| drop(asker.try_send(result)));
        answer
    }

    /// Asks again until the answer is not `EAGAIN`, for thread `tid`, which is let go with `EINTR` when it is [called](is_called). In between waits for `events`
    /// of the file, or for a while if there are none.
    pub(crate) fn insist(&self, tid: u32, file: u16, what: &What, events: Option<i16>) -> Result<Done> {
        let mut pause = SHORTEST_PAUSE;
        // Home reports events that have occurred already, so asking before that would only cost a round trip.
        let mut answer = if events.is_some() { Err(libc::EAGAIN) } else { self.ask(file, what) };
        while answer == Err(libc::EAGAIN) {
            match events {
                // A thread that was killed meanwhile must take no input.
                Some(events) => self.await_events(tid, file, events).and_then(|()| self.let_go_if_called(tid))?,
                None => {
                    self.let_go_if_called(tid)?;
                    std::thread::sleep(pause);
                    pause = (pause * 2).min(LOOK);
                }
            }
            answer = self.ask(file, what);
        }
        answer
    }

    fn await_events(&self, tid: u32, file: u16, events: i16) -> Result<()> {
        let earlier = lock(&self.interrupted).get_mut(&(file, events)).and_then(Vec::pop);
        let ready = earlier.unwrap_or_else(|| self.begin(file, &What::Await { events }));
        while matches!(ready.recv_timeout(LOOK), Err(RecvTimeoutError::Timeout)) {
            if let Err(errno) = self.let_go_if_called(tid) {
                lock(&self.interrupted).entry((file, events)).or_default().push(ready);
                return Err(errno);
            }
        }
        Ok(())
    }

    fn let_go_if_called(&self, tid: u32) -> Result<()> {
        let status = |tid: u32| procfs::leader_text(tid.cast_signed(), "status").unwrap_or_default();
        // The shim would not repeat the call. Only an environment sees it, as a tracer in its own namespace.
        let is_shim =
            |tracer| self.member.is_some() && procfs::list::<u32>(procfs::field(&status(tracer), "NSpid").unwrap_or_default()).count() == 1;
        let is_content = |tracer: u32| match tracer.cast_signed() {
            own if guest_tracer::is_one(own) => !guest_tracer::is_stopping(own),
            _ => is_shim(tracer),
        };
        if is_called(&status(tid), is_content) { Err(libc::EINTR) } else { Ok(()) }
    }
}

/// A thread that must leave its call: it has a signal, or a tracer that is not content to wait. By its `status`; one that has ended has none.
fn is_called(status: &str, is_content: impl Fn(u32) -> bool) -> bool {
    let set = |name| procfs::hex(status, name).unwrap_or(0);
    let pending = (set("SigPnd") | set("ShdPnd")) & !set("SigBlk") & !set("SigIgn");
    pending != 0 || procfs::number(status, "TracerPid").is_none_or(|tracer| tracer != 0 && !is_content(tracer))
}

fn forever() -> ! {
    loop {
        std::thread::park();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::Ask;

    #[test]
    fn an_earlier_job_cannot_ask_about_the_descriptions_of_the_next_one() {
        let (ours, mut theirs) = UnixStream::pair().unwrap();
        let first = Home::new(ours, BTreeMap::new()).unwrap();
        let second = first.for_next_job();
        assert_eq!(first.ask(3, &What::Close), Err(libc::EBADF));
        first.ask_then(NO_FILE, &What::Check, drop);
        second.ask_then(3, &What::Close, drop);
        let sent = [(); 3].map(|()| receive::<Ask>(&mut theirs).unwrap()).map(|ask| (ask.file, ask.what));
        assert_eq!(sent, [(NO_FILE, What::NextJob), (NO_FILE, What::Check), (3, What::Close)]);
    }

    #[test]
    fn a_thread_is_called_by_signals_and_tracers() {
        let status = |tracer: u32, pending: u64, blocked: u64| {
            format!("Name:\tx\nTracerPid:\t{tracer}\nSigPnd:\t{pending:016x}\nShdPnd:\t0\nSigBlk:\t{blocked:016x}\nSigIgn:\t0\n")
        };
        assert!(!is_called(&status(5, 0, 0), |tracer| tracer == 5));
        let is_called = |status: &str| is_called(status, |_| false);
        assert!(!is_called(&status(0, 0, 0)));
        assert!(!is_called(&status(0, 2, 2)));
        assert!(is_called(&status(0, 2, 4)));
        assert!(is_called(&status(5, 0, 0)));
        assert!(is_called(""));
    }

    #[test]
    fn interrupted_waits_share_one_request() {
        let (ours, _theirs) = UnixStream::pair().unwrap();
        let (home, exited) = (Home::new(ours, BTreeMap::new()).unwrap(), u32::MAX);
        assert_eq!([(); 3].map(|()| home.await_events(exited, 1, libc::POLLIN)), [Err(libc::EINTR); 3]);
        assert_eq!(lock(&home.open).len(), 1);
    }

    #[test]
    fn answers_find_their_questions_in_any_order() {
        let (ours, theirs) = UnixStream::pair().unwrap();
        let home = Home::new(ours, BTreeMap::new()).unwrap();
        std::thread::scope(|scope| {
            let askers: Vec<_> = (0..4)
                .map(|file| {
                    scope.spawn({
                        let home = &home;
                        move || home.ask(file, &What::Stat)
                    })
                })
                .collect();
            let mut theirs = theirs;
            let mut asks: Vec<Ask> = (0..4).map(|_| receive(&mut theirs).unwrap()).collect();
            asks.sort_by_key(|ask| std::cmp::Reverse(ask.id));
            for ask in asks {
                send(&mut theirs, &Answer { id: ask.id, result: Ok(Done::Offset(ask.file.into())) }).unwrap();
            }
            for (file, asker) in askers.into_iter().enumerate() {
                assert_eq!(asker.join().unwrap(), Ok(Done::Offset(file as u64)));
            }
        });
    }
}
