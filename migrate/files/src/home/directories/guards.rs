//! Home's end of shared mappings: keeps other processes from opening a file while a guest has it mapped on another node.
//!
//! Each node has its own copy of a mapped page, and writes it back as a whole. So a mapping needs a [`Claim`] on the file. While there is one, a permission
//! event of fanotify delays whoever opens the file, and home is told to fetch the guest. The opener goes on when the last claim ends; if that takes too long,
//! its `open` fails with `EPERM`. The group's own calls pass.
//!
//! The gate closes first, then home checks that nobody has the file open already (`Held::claim`). The kernel counts an opener before it asks fanotify, so
//! each one is either found or delayed.

use std::collections::{BTreeMap, HashMap};
use std::ffi::CStr;
use std::io::{self, PipeReader, PipeWriter};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use mosix_sys::procfs;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::fanotify::{Fanotify, FanotifyEvent, FanotifyResponse, InitFlags, MarkFlags, MaskFlags, Response};
use rustix::fs::{CWD, Mode, OFlags};
use rustix::process::{Pid, PidfdFlags, pidfd_open};

use super::syscalls::link;
use crate::holder::call::Call;
use crate::holder::shared_descriptors::filesystem::process_of;
use crate::home::fanotify_groups;
use crate::lock;
use crate::sys;
use crate::trees::openers::{FileId, id_of};

/// Maximum number of guarded files of a group.
const MAX_GUARDED: usize = 1024;
/// Maximum number of delayed openers. Each takes a descriptor; further ones wait in the kernel's queue.
const MAX_WAITING: usize = 1024;
/// Maximum delay of an `open`: enough to fetch a large process over a slow link.
const LONGEST_DELAY: Duration = Duration::from_secs(300);
/// How often delays are checked, and the guest is called again.
const TICK_MS: u16 = 1000;
const CALL_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum length of a chain of parents.
const MAX_DEPTH: usize = 4096;

/// Told which call waits for the group to come home. Must not block.
pub(super) type OnOpener = Arc<dyn Fn(String) + Send + Sync>;

/// Which openers a claim keeps out.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Excludes {
    Writers,
    All,
}

/// Who has a claim.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Claimant {
    /// A holder's connection, by its number.
    Connection(u64),
    /// The move home with this number, during which locks change their owner.
    Homecoming(u64),
}

#[derive(Debug, Clone, Copy)]
struct Claim {
    excludes: Excludes,
    /// What has been checked for those that had the file open before.
    checked: Option<Excludes>,
}

/// The guarded files of one group.
#[derive(Default)]
pub(super) struct Guards(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    files: HashMap<FileId, Guarded>,
    /// The fanotify group, and a pipe whose closing ends its thread.
    gate: Option<(Arc<Fanotify>, PipeWriter)>,
    on_opener: Option<OnOpener>,
    /// When [`Guards::fetch`] last called the guest.
    fetched: Option<Instant>,
    own: Own,
}

struct Guarded {
    /// `O_PATH`.
    path: OwnedFd,
    claims: BTreeMap<Claimant, Claim>,
    /// Unanswered events. The kernel finds one by the number of its descriptor, so that stays open.
    waiting: Vec<(FanotifyEvent, Instant)>,
    called: Option<Instant>,
}

/// The group's own threads and processes at home.
#[derive(Default)]
struct Own {
    /// Those that make the guest's calls, by connection.
    threads: BTreeMap<u64, Vec<i32>>,
    /// Its frozen processes, or their stubs.
    pids: Vec<i32>,
    /// The agent that has it as a guest of its home, with a pidfd.
    agent: Option<(i32, OwnedFd)>,
    /// That agent's copy is complete, and must not open a file whose locks are changing their owner.
    is_restored: bool,
}

impl Own {
    fn is_below_agent(&self, tid: i32) -> bool {
        let Some((agent, pidfd)) = &self.agent else { return false };
        let parent = |pid: &i32| procfs::status(*pid).ok().map(|status| status.ppid).filter(|parent| *parent > 0);
        !is_readable(pidfd.as_fd()) && std::iter::successors(Some(tid), parent).take(MAX_DEPTH).any(|pid| pid == *agent)
    }

    fn passes(&self, tid: i32, file: &Guarded) -> bool {
        let changes_locks = self.is_restored && file.claims.keys().any(|claimant| matches!(claimant, Claimant::Homecoming(_)));
        self.threads.values().any(|threads| threads.contains(&tid))
            || self.pids.contains(&process_of(tid.cast_unsigned()))
            || !changes_locks && self.is_below_agent(tid)
    }
}

impl std::fmt::Debug for Guards {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Guards").finish_non_exhaustive()
    }
}

impl Guards {
    /// For a group with these processes at home.
    pub(super) fn set_own(&self, pids: &[i32]) {
        lock(&self.0).own.pids = pids.to_vec();
    }

    pub(super) fn on_opener(&self, callback: OnOpener) {
        lock(&self.0).on_opener = Some(callback);
    }

    /// Calls the guest home for a call of its own, unless that has just been done.
    pub(super) fn fetch(&self, call: String) {
        let mut state = lock(&self.0);
        if state.fetched.is_none_or(|fetched| fetched.elapsed() > CALL_INTERVAL) {
            state.fetched = Some(Instant::now());
            let on_opener = state.on_opener.clone();
            drop(state);
            if let Some(on_opener) = on_opener {
                on_opener(call);
            }
        }
    }

    /// These threads make the calls of a connection; none: it has ended.
    pub(super) fn set_threads(&self, connection: u64, threads: Option<Vec<i32>>) {
        let own = &mut lock(&self.0).own;
        match threads {
            Some(threads) => own.threads.insert(connection, threads),
            None => own.threads.remove(&connection),
        };
    }

    /// This agent is about to restore the group at home.
    pub(super) fn set_agent(&self, pid: i32) -> io::Result<()> {
        let pidfd = pidfd_open(Pid::from_raw(pid).ok_or(io::ErrorKind::InvalidInput)?, PidfdFlags::empty())?;
        let own = &mut lock(&self.0).own;
        (own.agent, own.is_restored) = (Some((pid, pidfd)), false);
        Ok(())
    }

    /// It has done so.
    pub(super) fn set_restored(&self) {
        let mut state = lock(&self.0);
        (state.own.is_restored, state.fetched) = (true, None);
    }

    /// Whether a process is the group's.
    pub(super) fn is_own(&self, pid: i32) -> bool {
        let own = &lock(&self.0).own;
        own.pids.contains(&pid) || own.is_below_agent(pid)
    }

    /// This process's descriptors for the delayed openers of a file.
    pub(super) fn descriptors(&self, id: FileId) -> Vec<RawFd> {
        let state = lock(&self.0);
        state.files.get(&id).iter().flat_map(|file| &file.waiting).filter_map(|(event, _)| Some(event.fd()?.as_raw_fd())).collect()
    }

    pub(super) fn contains(&self, id: FileId) -> bool {
        lock(&self.0).files.contains_key(&id)
    }

    /// Whether any file is closed to all.
    pub(super) fn excludes_all(&self) -> bool {
        lock(&self.0).files.values().flat_map(|file| file.claims.values()).any(|claim| claim.excludes == Excludes::All)
    }

    /// Closes the gate on a file. Returns whether it is known already that nobody else has it open; if not, [`Self::settle`] must follow. Needs root.
    pub(super) fn close(&self, file: BorrowedFd<'_>, claimant: Claimant, excludes: Excludes) -> io::Result<bool> {
        let (id, mut state) = (id_of(file)?, lock(&self.0));
        if !state.files.contains_key(&id) {
            if state.files.len() >= MAX_GUARDED {
                return Err(io::Error::other(format!("limit of {MAX_GUARDED} guarded files reached")));
            }
            let path = rustix::fs::open(link(&file), OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
            self.gate(&mut state)?.mark(MarkFlags::FAN_MARK_ADD, MaskFlags::FAN_OPEN_PERM, file, None::<&str>)?;
            state.files.insert(id, Guarded { path, claims: BTreeMap::new(), waiting: Vec::new(), called: None });
        }
        let claims = &mut state.files.get_mut(&id).ok_or(io::ErrorKind::NotFound)?.claims;
        let is_checked = claims.values().any(|claim| claim.checked >= Some(excludes));
        let claim = claims.entry(claimant).or_insert(Claim { excludes, checked: None });
        claim.excludes = claim.excludes.max(excludes);
        claim.checked = claim.checked.max(is_checked.then_some(excludes));
        Ok(is_checked)
    }

    /// Records the result of the check. A claim that has failed it falls back to what was checked before.
    pub(super) fn settle(&self, id: FileId, claimant: Claimant, excludes: Excludes, is_alone: bool) {
        let mut state = lock(&self.0);
        let Some(claims) = state.files.get_mut(&id).map(|file| &mut file.claims) else { return };
        let before = claims.remove(&claimant).and_then(|claim| claim.checked);
        claims.extend(before.max(is_alone.then_some(excludes)).map(|excludes| (claimant, Claim { excludes, checked: Some(excludes) })));
        state.open_unclaimed();
    }

    /// Ends the claim on one file, or on all.
    pub(super) fn end(&self, claimant: Claimant, only: Option<FileId>) {
        let mut state = lock(&self.0);
        for (_, file) in state.files.iter_mut().filter(|(id, _)| only.is_none_or(|only| only == **id)) {
            file.claims.remove(&claimant);
        }
        state.open_unclaimed();
    }

    fn gate(&self, state: &mut State) -> io::Result<Arc<Fanotify>> {
        if let Some((group, _)) = &state.gate {
            return Ok(group.clone());
        }
        // With a full queue the kernel would admit an opener.
        let unlimited = InitFlags::FAN_UNLIMITED_QUEUE | InitFlags::FAN_UNLIMITED_MARKS;
        let flags = InitFlags::FAN_CLASS_CONTENT | InitFlags::FAN_CLOEXEC | InitFlags::FAN_NONBLOCK | InitFlags::FAN_REPORT_TID | unlimited;
        let group = Arc::new(fanotify_groups::with_files(flags)?);
        let (dropped, alive) = io::pipe()?;
        let (shared, events) = (self.0.clone(), group.clone());
        std::thread::Builder::new().name("guard".into()).spawn(move || keep_gate(&shared, &events, &dropped))?;
        state.gate = Some((group.clone(), alive));
        Ok(group)
    }
}

impl Drop for Guards {
    fn drop(&mut self) {
        // The kernel admits all who wait when the thread has closed the group.
        lock(&self.0).gate = None;
    }
}

impl State {
    fn open_unclaimed(&mut self) {
        let Some((group, _)) = &self.gate else { return };
        for (_, file) in self.files.extract_if(|_, file| file.claims.is_empty()) {
            // A mark that stays only costs time: events of unknown files are allowed.
            let _ = group.mark(MarkFlags::FAN_MARK_REMOVE, MaskFlags::FAN_OPEN_PERM, CWD, Some(link(&file.path).as_str()));
            file.waiting.iter().for_each(|(event, _)| answer(group, event, Response::FAN_ALLOW));
        }
    }

    /// Admits an opener, or delays it.
    fn judge(&mut self, group: &Fanotify, event: FanotifyEvent) {
        let Some(fd) = event.fd() else { return };
        let Some(file) = id_of(fd).ok().and_then(|id| self.files.get_mut(&id)) else { return answer(group, &event, Response::FAN_ALLOW) };
        // The event does not tell how the file is opened. But a writer is counted by now, and makes a read lease fail. So does one that waits here;
        // then the reader may be another group on its way home, for which that writer waits, too.
        let reads = || sys::try_read_lease(fd).is_ok() || Call::of(event.pid().cast_unsigned()).is_some_and(|call| call.opens_to_read());
        let is_reader = || file.claims.values().all(|claim| claim.excludes == Excludes::Writers) && reads();
        if self.own.passes(event.pid(), file) || is_reader() {
            return answer(group, &event, Response::FAN_ALLOW);
        }
        if procfs::text(event.pid(), "comm").is_ok_and(|name| name.trim_end().as_bytes() == IMPATIENT.to_bytes()) {
            return answer(group, &event, Response::FAN_DENY);
        }
        file.waiting.push((event, Instant::now()));
    }

    /// Refuses those who have waited for too long. Returns why the guest must be called now.
    fn review(&mut self, group: &Fanotify) -> Option<String> {
        let mut why = None;
        for file in self.files.values_mut() {
            let overdue = file.waiting.extract_if(.., |(_, since)| since.elapsed() > LONGEST_DELAY);
            overdue.for_each(|(event, _)| answer(group, &event, Response::FAN_DENY));
            if let Some((event, _)) = file.waiting.first()
                && file.called.is_none_or(|called| called.elapsed() > CALL_INTERVAL)
            {
                file.called = Some(Instant::now());
                let path = std::fs::read_link(link(&file.path)).unwrap_or_default();
                why = Some(format!("PID {}'s open(2) of the mapped file {}", process_of(event.pid().cast_unsigned()), path.display()));
            }
        }
        why
    }
}

/// The name of a thread within [`unless_guarded`]. The guard may belong to another shim, which learns only the thread's ID.
const IMPATIENT: &CStr = c"mosix-readahead";

/// Makes an open that fails with `EPERM` where another would wait for a group to come home.
pub(super) fn unless_guarded<T>(open: impl FnOnce() -> rustix::io::Result<T>) -> rustix::io::Result<T> {
    let name = rustix::thread::name()?;
    rustix::thread::set_name(IMPATIENT)?;
    let result = open();
    rustix::thread::set_name(&name)?;
    result
}

/// Answers the events of `group` until `dropped` is closed.
fn keep_gate(state: &Mutex<State>, group: &Fanotify, dropped: &PipeReader) {
    while !is_readable(dropped.as_fd()) {
        let waiting: usize = lock(state).files.values().map(|file| file.waiting.len()).sum();
        let mut fds = [PollFd::new(dropped.as_fd(), PollFlags::POLLIN), PollFd::new(group.as_fd(), PollFlags::POLLIN)];
        let has_room = waiting < MAX_WAITING;
        let _ = poll(&mut fds[..=usize::from(has_room)], if waiting == 0 { PollTimeout::NONE } else { TICK_MS.into() });
        let mut state = lock(state);
        let events = if has_room { group.read_events().unwrap_or_default() } else { Vec::new() };
        events.into_iter().for_each(|event| state.judge(group, event));
        let call = state.review(group).zip(state.on_opener.clone());
        drop(state);
        call.into_iter().for_each(|(why, on_opener)| on_opener(why));
    }
}

pub(super) fn answer(group: &Fanotify, event: &FanotifyEvent, response: Response) {
    // An error means that the opener was killed.
    let _ = event.fd().map(|fd| group.write_response(FanotifyResponse::new(fd, response)));
}

fn is_readable(fd: BorrowedFd<'_>) -> bool {
    poll(&mut [PollFd::new(fd, PollFlags::POLLIN)], PollTimeout::ZERO).is_ok_and(|ready| ready > 0)
}
