//! What the guest writes to files: acknowledged at once, and done at home behind it, in the same order. Without I/O.
//!
//! Writes wait here until the guest closes or synchronizes the file, locks one, changes anything else, asks for something that depends on them, or somebody at home
//! hears of the guest ([`Fence`](crate::Fence)); and never for long. Then home does all that the guest did until then ([`Call::StoreAll`]). Changes of attributes
//! wait as well if home has made or emptied the file for the guest, so that it is certain what comes of them.
//!
//! Only writes for which home has [room](crate::holder::room) come here. If home cannot do one all the same, what follows for the same open file is dropped. The next write fails, and so does closing or synchronizing the file. Until that is told
//! the guest waits for home each time.

use std::collections::{BTreeMap, BTreeSet};

use super::closing::Closing;
use super::job::Caller;
use crate::environment::JobId;
use crate::holder::write_queue::{Queued, Then, WriteQueue};
use crate::protocol::CHUNK_BYTES;
use crate::trees::protocol::{Attributes, Call, Changes, Step, Time};

/// Most bytes that home has not written yet. Whoever writes more waits.
const MAX_BYTES: usize = 16 * CHUNK_BYTES as usize;
/// Home is asked at once to write so many.
const ENOUGH_BYTES: usize = CHUNK_BYTES as usize / 2;
/// Most of a step beside its data.
const STEP_BYTES: usize = 128;

#[derive(Default)]
pub(super) struct Behind {
    /// Files that the guest may write to, by handle.
    files: BTreeMap<u64, Written>,
    /// Attributes of those that are new, as the guest's kernel has them, by node. Times may differ from home's.
    new: BTreeMap<u64, Attributes>,
    queue: WriteQueue<Taken>,
    /// The last step of each job, until home has done it.
    jobs: BTreeMap<JobId, u64>,
    /// Handles of the steps that home is doing.
    storing: BTreeSet<u64>,
    /// The last step at the last look.
    seen: u64,
    pub(super) closing: Closing,
}

struct Taken {
    handle: u64,
    step: Step,
}

impl Queued for Taken {
    fn bytes(&self) -> usize {
        match &self.step {
            Step::Write { bytes, .. } | Step::Append(bytes) => bytes.len() + STEP_BYTES,
            Step::Set(_) => STEP_BYTES,
        }
    }

    fn absorb(&mut self, next: &Self) -> bool {
        let fits = self.handle == next.handle && self.bytes() + next.bytes() <= ENOUGH_BYTES;
        let (own, more) = match (&mut self.step, &next.step) {
            (Step::Write { offset: start, bytes }, Step::Write { offset, bytes: more }) if *start + bytes.len() as u64 == *offset => {
                (bytes, more)
            }
            (Step::Append(bytes), Step::Append(more)) => (bytes, more),
            _ => return false,
        };
        fits.then(|| own.extend_from_slice(more)).is_some()
    }
}

struct Written {
    node: u64,
    user: Caller,
    /// Its last step.
    last: u64,
    /// Why steps were dropped, until the guest has been told when it closed the file.
    error: Option<i32>,
    /// A write has failed because of that. Of a long one the kernel tells only how much was written before.
    has_failed: bool,
    /// It takes no more steps: home closes it after those that it has.
    is_closed: bool,
}

/// What becomes of a write.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Answer {
    /// It is acknowledged at once, or if it `waits` when home has done it.
    Written { waits: bool },
    /// An earlier one was not done.
    Failed(i32),
    /// Only home can tell.
    AskHome,
}

impl Behind {
    /// The guest may write to a file. With `attributes` if home has just made or emptied it.
    pub(super) fn add(&mut self, (node, handle): (u64, u64), user: Caller, attributes: Option<Attributes>) {
        let is_open = self.files.values().any(|file| file.node == node);
        self.files.insert(handle, Written { node, user, last: 0, error: None, has_failed: false, is_closed: false });
        match attributes.filter(|_| !is_open) {
            Some(attributes) => self.new.insert(node, attributes),
            None => self.new.remove(&node),
        };
    }

    /// The guest has closed it. Returns the step after which home may do so.
    pub(super) fn close(&mut self, handle: u64) -> u64 {
        self.closing.closes(handle);
        self.files.entry(handle).and_modify(|file| file.is_closed = true);
        // Its locks end with it, and so tell others of all that was done before.
        self.last()
    }

    /// The guest has closed it, and home has done all by this handle.
    pub(super) fn remove(&mut self, handle: u64) {
        if let Some(file) = self.files.remove(&handle)
            && !self.files.values().any(|other| other.node == file.node)
        {
            self.new.remove(&file.node);
        }
    }

    /// Others change it, too: its attributes are not certain.
    pub(super) fn share(&mut self, node: u64) {
        self.new.remove(&node);
    }

    /// Home lacks something.
    pub(super) fn is_behind(&self) -> bool {
        !self.queue.is_empty() || self.closing.is_any()
    }

    /// The jobs of which it lacks something. One may come several times.
    pub(super) fn late_jobs(&self) -> impl Iterator<Item = JobId> {
        self.jobs.keys().copied().chain(self.closing.jobs())
    }

    /// The last step of a job; 0: none that home has not done.
    pub(super) fn last_of_job(&self, job: JobId) -> u64 {
        self.jobs.get(&job).copied().unwrap_or(0)
    }

    /// The last step.
    pub(super) fn last(&self) -> u64 {
        self.queue.last()
    }

    /// The last one that concerns such a node; 0: none that home has not done.
    pub(super) fn last_of(&self, is_meant: impl Fn(u64) -> bool) -> u64 {
        self.files.values().filter(|file| !self.queue.is_done(file.last) && is_meant(file.node)).map(|file| file.last).max().unwrap_or(0)
    }

    /// The nodes with steps that home has not done.
    pub(super) fn unfinished(&self) -> impl Iterator<Item = u64> {
        self.files.values().filter(|file| !self.queue.is_done(file.last)).map(|file| file.node)
    }

    /// The last step of an open file.
    pub(super) fn last_by(&self, handle: u64) -> u64 {
        self.files.get(&handle).map_or(0, |file| file.last)
    }

    /// Takes a write; without an offset to the end of the file.
    pub(super) fn write(&mut self, handle: u64, offset: Option<u64>, data: &[u8]) -> Answer {
        let Some(file) = self.files.get_mut(&handle) else { return Answer::AskHome };
        match file.error {
            Some(error) if !std::mem::replace(&mut file.has_failed, true) => return Answer::Failed(error),
            Some(_) => return Answer::AskHome,
            None => {}
        }
        if let Some(new) = self.new.get_mut(&file.node) {
            new.size = new.size.max(offset.unwrap_or(new.size) + data.len() as u64);
        }
        let bytes = data.to_vec();
        let step = if let Some(offset) = offset { Step::Write { offset, bytes } } else { Step::Append(bytes) };
        file.last = self.queue.push(Taken { handle, step });
        self.jobs.insert(file.user.job, file.last);
        Answer::Written { waits: self.queue.unfinished_bytes() > MAX_BYTES }
    }

    /// Takes changes of attributes if they will certainly be allowed. Returns the new ones.
    pub(super) fn set(&mut self, node: u64, user: Caller, changes: &Changes) -> Option<Attributes> {
        let attributes = self.new.get_mut(&node).filter(|file| is_allowed(file, user, changes))?;
        // Home does it as the user who has opened the file.
        let (handle, file) =
            self.files.iter_mut().find(|(_, file)| file.node == node && file.user == user && file.error.is_none() && !file.is_closed)?;
        change(attributes, changes);
        file.last = self.queue.push(Taken { handle: *handle, step: Step::Set(*changes) });
        self.jobs.insert(user.job, file.last);
        Some(*attributes)
    }

    /// What home is to do next, and to which files, unless it still has something to do.
    pub(super) fn next(&mut self) -> Option<(Caller, Vec<u64>, Call)> {
        let (mut bytes, mut user) = (0, None);
        let batch = self.queue.begin(|taken| {
            let own = self.files.get(&taken.handle).map(|file| file.user);
            bytes += taken.bytes();
            user.get_or_insert(own).as_deref() == own.as_deref() && bytes <= CHUNK_BYTES as usize
        });
        // A file is removed only when home has done its steps.
        let user = user??;
        self.storing = batch.iter().map(|taken| taken.handle).collect();
        let nodes = self.storing.iter().filter_map(|handle| self.files.get(handle)).map(|file| file.node).collect();
        Some((user, nodes, Call::StoreAll(batch.into_iter().map(|taken| (taken.handle, taken.step)).collect())))
    }

    /// The files that lose steps by this argument of [`Self::stored`].
    pub(super) fn nodes_of(&self, failed: &Result<Vec<(u64, i32)>, i32>) -> Vec<u64> {
        let has_failed = |handle: &&u64| failed.as_ref().map_or(true, |failed| failed.iter().any(|(other, _)| other == *handle));
        self.storing.iter().filter(has_failed).filter_map(|handle| Some(self.files.get(handle)?.node)).collect()
    }

    /// Home has done that, but for what it could not do by these handles; or nothing. Returns who has waited for it.
    pub(super) fn stored(&mut self, failed: Result<Vec<(u64, i32)>, i32>) -> Vec<Then> {
        let failed = failed.unwrap_or_else(|error| self.storing.iter().map(|handle| (*handle, error)).collect());
        for (handle, error) in &failed {
            if let Some(file) = self.files.get_mut(handle) {
                (file.error, file.has_failed) = (Some(*error), false);
            }
        }
        let waiting = self.queue.finish(None, |taken| failed.iter().any(|(handle, _)| *handle == taken.handle));
        self.jobs.retain(|_, last| !self.queue.is_done(*last));
        waiting
    }

    /// Home is to do more at once: there is much, or somebody waits.
    pub(super) fn is_urgent(&self) -> bool {
        self.queue.queued_bytes() >= ENOUGH_BYTES || self.queue.has_waiters()
    }

    /// See [`WriteQueue::when_done`].
    pub(super) fn when_stored(&mut self, number: u64, then: Then) -> Option<Then> {
        self.queue.when_done(number, then)
    }

    /// Whether there are steps that were there at the last look, too.
    pub(super) fn is_old(&mut self) -> bool {
        let seen = std::mem::replace(&mut self.seen, self.queue.last());
        self.queue.first_queued().is_some_and(|first| first <= seen)
    }

    /// Something of a job was not done, and the job may not know that.
    pub(super) fn has_errors(&self, job: JobId) -> bool {
        self.files.values().any(|file| file.user.job == job && file.error.is_some())
    }

    /// The same for one open file.
    pub(super) fn has_error(&self, handle: u64) -> bool {
        self.files.get(&handle).is_some_and(|file| file.error.is_some())
    }

    /// Why something was not done. Until a write has reported it each close(2) does, because CRIU and child processes close their duplicates
    /// without checking.
    pub(super) fn error_at_close(&mut self, handle: u64) -> Option<i32> {
        let file = self.files.get_mut(&handle)?;
        if file.has_failed { file.error.take() } else { file.error }
    }

    /// The same for fsync(2), which reports it once.
    pub(super) fn take_error(&mut self, handle: u64) -> Option<i32> {
        self.files.get_mut(&handle)?.error.take()
    }
}

/// Whether the owner of a file, or root, may do this to it anywhere.
fn is_allowed(file: &Attributes, user: Caller, changes: &Changes) -> bool {
    const SPECIAL: u32 = libc::S_ISUID | libc::S_ISGID | libc::S_ISVTX;
    let keeps_owner = changes.uid.is_none_or(|uid| uid == file.uid) && changes.gid.is_none_or(|gid| gid == file.gid);
    file.uid == user.uid && keeps_owner && (file.mode | changes.mode.unwrap_or(0)) & SPECIAL == 0
}

fn change(file: &mut Attributes, changes: &Changes) {
    file.mode = changes.mode.map_or(file.mode, |mode| file.mode & libc::S_IFMT | mode & !libc::S_IFMT);
    file.size = changes.size.unwrap_or(file.size);
    for (time, new) in file.times.iter_mut().zip([changes.accessed, changes.modified]) {
        if let Some(Time::At(seconds, nanoseconds)) = new {
            *time = (seconds, nanoseconds);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    const FILE: u64 = 7;
    const ANNA: Caller = caller(1000, 100);

    const fn caller(uid: u32, gid: u32) -> Caller {
        Caller { user: crate::trees::protocol::User { uid, gid }, job: JobId::NONE }
    }
    const DONE: Answer = Answer::Written { waits: false };

    fn with_file() -> Behind {
        let mut behind = Behind::default();
        let attributes = Attributes { mode: libc::S_IFREG | 0o644, uid: 1000, gid: 100, links: 1, ..Attributes::default() };
        behind.add((20, FILE), ANNA, Some(attributes));
        behind
    }

    fn next(behind: &mut Behind) -> Vec<(u64, Step)> {
        match behind.next() {
            Some((ANNA, _, Call::StoreAll(steps))) => steps,
            None => Vec::new(),
            other => panic!("{other:?}"),
        }
    }

    fn write(offset: u64, bytes: &[u8]) -> Step {
        Step::Write { offset, bytes: bytes.to_vec() }
    }

    #[test]
    fn home_does_all_in_the_order_in_which_the_guest_did_it() {
        let mut behind = with_file();
        behind.add((21, 8), ANNA, None);
        let mode = |mode| Changes { mode: Some(mode), ..Changes::default() };
        assert_eq!(behind.write(FILE, Some(0), b"ab"), DONE);
        behind.write(FILE, Some(2), b"c");
        assert_eq!(behind.set(20, ANNA, &mode(0o600)).map(|file| (file.mode & 0o777, file.size)), Some((0o600, 3)));
        behind.write(8, None, b"x");
        behind.write(8, None, b"y");
        behind.write(FILE, Some(3), b"d");
        let steps = [(FILE, write(0, b"abc")), (FILE, Step::Set(mode(0o600))), (8, Step::Append(b"xy".to_vec())), (FILE, write(3, b"d"))];
        assert_eq!(next(&mut behind), steps);
        behind.write(FILE, Some(9), b"e");
        assert_eq!((next(&mut behind), behind.is_behind()), (vec![], true), "one after the other");
        let done = Arc::new(AtomicUsize::new(0));
        let wait = |behind: &mut Behind, last| {
            let count = done.clone();
            let then = move || {
                count.fetch_add(1, Ordering::Relaxed);
            };
            behind.when_stored(last, Box::new(then)).is_none()
        };
        let (early, late) = (behind.last_of(|node| node == 21), behind.last_by(FILE));
        assert!(early < late && wait(&mut behind, early) && wait(&mut behind, late));
        behind.write(FILE, Some(10), b"f");
        behind.stored(Ok(vec![])).into_iter().for_each(|then| then());
        assert_eq!((done.load(Ordering::Relaxed), behind.is_urgent(), behind.last_of(|node| node == 21)), (1, true, 0));
        assert_eq!(next(&mut behind), [(FILE, write(9, b"ef"))]);
        behind.stored(Ok(vec![])).into_iter().for_each(|then| then());
        assert_eq!((done.load(Ordering::Relaxed), behind.is_behind(), wait(&mut behind, late)), (2, false, false));
        behind.remove(FILE);
        assert_eq!(behind.write(FILE, Some(0), b"x"), Answer::AskHome);
    }

    #[test]
    fn a_failure_is_told_at_the_next_write_and_at_the_end() {
        let mut behind = with_file();
        behind.add((21, 8), ANNA, None);
        behind.write(FILE, Some(0), b"a");
        next(&mut behind);
        behind.write(FILE, Some(1), b"b");
        behind.write(8, None, b"x");
        behind.stored(Ok(vec![(FILE, libc::ENOSPC)]));
        assert_eq!(next(&mut behind), [(8, Step::Append(b"x".to_vec()))], "what followed in the same file is dropped");
        behind.stored(Ok(vec![]));
        assert!(!behind.is_behind() && behind.has_errors(JobId::NONE));
        assert_eq!(behind.write(FILE, Some(2), b"c"), Answer::Failed(libc::ENOSPC));
        assert_eq!((behind.write(FILE, Some(2), b"c"), behind.set(20, ANNA, &Changes::default())), (Answer::AskHome, None));
        assert_eq!(behind.take_error(8), None);
        assert_eq!((behind.take_error(FILE), behind.take_error(FILE)), (Some(libc::ENOSPC), None));
        assert_eq!(behind.write(FILE, Some(2), b"c"), DONE);
        next(&mut behind);
        behind.stored(Err(libc::EIO));
        assert_eq!((behind.write(FILE, Some(2), b"c"), behind.write(8, None, b"c")), (Answer::Failed(libc::EIO), DONE));
    }

    #[test]
    fn only_changes_of_new_files_that_are_certainly_allowed_are_taken() {
        let mut behind = with_file();
        let set = |behind: &mut Behind, changes| behind.set(20, ANNA, &changes).is_some();
        let none = Changes::default();
        assert!(set(&mut behind, Changes { uid: Some(1000), modified: Some(Time::At(5, 6)), ..none }));
        assert!(!set(&mut behind, Changes { uid: Some(0), ..none }) && !set(&mut behind, Changes { mode: Some(0o4755), ..none }));
        assert!(behind.set(20, caller(0, 0), &none).is_none());
        behind.share(20);
        assert_eq!((set(&mut behind, none), behind.write(FILE, Some(0), b"a")), (false, DONE));
        behind.add((21, 8), ANNA, None);
        assert!(behind.set(21, ANNA, &none).is_none());
        let annas = Attributes { mode: libc::S_IFREG | 0o666, uid: 1000, gid: 100, links: 1, ..Attributes::default() };
        behind.add((22, 9), caller(1001, 100), Some(annas));
        assert!(behind.set(22, ANNA, &none).is_none(), "another user has opened it, who may not");
    }

    #[test]
    fn a_file_that_is_being_closed_takes_no_change() {
        let mut behind = with_file();
        behind.write(FILE, Some(0), b"a");
        let last = behind.close(FILE);
        assert_eq!((behind.set(20, ANNA, &Changes::default()), behind.last()), (None, last));
    }

    #[test]
    fn another_users_steps_go_by_themselves() {
        let mut behind = with_file();
        behind.add((21, 8), caller(0, 0), None);
        behind.write(8, None, b"root's");
        behind.write(FILE, Some(0), b"Anna's");
        assert!(matches!(behind.next(), Some((user, nodes, Call::StoreAll(steps))) if user.uid == 0 && nodes == [21] && steps.len() == 1));
        behind.stored(Ok(vec![]));
        assert_eq!(next(&mut behind).len(), 1);
    }

    #[test]
    fn much_goes_at_once_in_pieces_and_little_does_not_wait_for_ever() {
        let mut behind = with_file();
        let chunk = vec![0; CHUNK_BYTES as usize];
        let offset = |part| Some(part * u64::from(CHUNK_BYTES));
        assert!((0..15).all(|part| behind.write(FILE, offset(part), &chunk) == DONE));
        assert!(behind.is_urgent());
        behind.write(FILE, offset(15), &chunk);
        assert_eq!(behind.write(FILE, offset(16), &chunk), Answer::Written { waits: true });
        assert_eq!(next(&mut behind).len(), 1);
        let mut behind = with_file();
        behind.write(FILE, Some(0), b"a");
        assert_eq!((behind.is_old(), behind.is_urgent(), behind.is_old()), (false, false, true));
    }

    #[test]
    fn a_job_neither_waits_for_the_writes_of_a_sibling_nor_gets_their_errors() {
        let (mut behind, jobs) = (Behind::default(), [1, 2].map(JobId));
        behind.add((20, 7), Caller { job: jobs[0], ..ANNA }, None);
        behind.add((21, 8), Caller { job: jobs[1], ..ANNA }, None);
        behind.write(7, Some(0), b"lost");
        assert_eq!((behind.late_jobs().collect::<Vec<_>>(), jobs.map(|job| behind.last_of_job(job))), (vec![jobs[0]], [1, 0]));
        behind.write(8, Some(0), b"kept");
        assert!(matches!(behind.next(), Some((_, _, Call::StoreAll(steps))) if steps.len() == 2), "one batch serves both");
        let failed = Ok(vec![(7, libc::ENOSPC)]);
        assert_eq!(behind.nodes_of(&failed), [20]);
        behind.stored(failed);
        assert_eq!((jobs.map(|job| behind.has_errors(job)), behind.late_jobs().next()), ([true, false], None));
    }
}
