//! Home's end of a move home: the copy gets the real files, and must have the guest's locks on them without a gap.
//!
//! ```text
//! offer     Held::expect            CRIU may open guarded files
//! dump      Call::HandOver          home decides how each lock changes its owner, or refuses the move
//! restored  Homecoming::restored    names the processes that must not run yet
//! commit    Homecoming::take_over   they take their locks; the former holder's files are closed
//! ```
//!
//! | lock | how it changes its owner |
//! |---|---|
//! | shared | the copy takes it while home still has it |
//! | exclusive, and nobody else has the file open | home releases it, the copy takes it; openers wait at a [gate](super::guards) |
//! | other exclusive locks of flock(2) or of a description | the copy gets home's description |
//! | other exclusive locks of a process | the first attempts to move fail, as most locks are short; then as above, while the [others](super::rivals) are stopped |
//!
//! Nothing is released before the commit, so a move that fails leaves the locks as they were.

use std::fs::File;
use std::io;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};

use mosix_protocol::local::MoveError;
use mosix_sys::sys::pidfd_open;
use rustix::fs::OFlags;

use super::guards::{Claimant, Excludes};
use super::rivals::Rivals;
use super::second_open::{self, ServedFile};
use super::service::Held;
use super::visitor::Visitor;
use crate::home::lock_gate;
use crate::home::shared_descriptors::calls;
use crate::lock;
use crate::protocol::{Lock, Owner};
use crate::trees::openers::id_of;
use crate::trees::protocol::{LockedDescriptor, ONLY_HOME};

/// Moves in a row that a write lock may prevent before other processes are stopped for it.
const MAX_LOCK_REFUSALS: u32 = 3;

/// A move home that is under way. Dropping it leaves the guest as it was.
#[derive(Debug)]
pub struct Homecoming {
    held: Arc<Held>,
    plan: Arc<Plan>,
    agent: i32,
    /// See [`second_open`].
    served: Vec<ServedFile>,
}

#[derive(Debug)]
pub(super) struct Plan {
    claimant: Claimant,
    descriptors: Mutex<Vec<Planned>>,
    /// `Some`: a write lock is contended.
    rivals: Mutex<Option<Rivals>>,
    /// The served files that the copy also has open by their names.
    open_twice: Mutex<Vec<ServedFile>>,
}

#[derive(Debug)]
struct Planned {
    pid: i32,
    fd: i32,
    /// Home's description.
    file: Arc<File>,
    /// Those that can be taken by this descriptor.
    locks: Vec<Lock>,
    /// The copy gets home's description, with its locks.
    is_passed: bool,
}

fn is_exclusive(lock: &Lock) -> bool {
    i32::from(lock.kind) == libc::F_WRLCK
}

fn is_of_process(lock: &Lock) -> bool {
    matches!(lock.owner, Owner::Process(_))
}

impl Held {
    /// The agent with this PID is about to restore the group at home.
    ///
    /// # Errors
    /// There is no such process.
    pub fn expect(self: &Arc<Self>, agent: i32) -> io::Result<Homecoming> {
        self.guards.set_agent(agent)?;
        let claimant = Claimant::Homecoming(self.numbers.fetch_add(1, Ordering::Relaxed));
        let plan = Arc::new(Plan { claimant, descriptors: Mutex::default(), rivals: Mutex::default(), open_twice: Mutex::default() });
        *lock(&self.homecoming) = Arc::downgrade(&plan);
        self.connections().iter().for_each(|calls| calls.expect_return());
        Ok(Homecoming { held: self.clone(), plan, agent, served: Vec::new() })
    }

    pub(super) fn is_returning(&self) -> bool {
        lock(&self.homecoming).strong_count() > 0
    }

    /// Decides how the frozen guest's locks change their owner. The error says why they cannot.
    pub(super) fn plan_handover(&self, descriptors: Vec<(LockedDescriptor, Arc<File>)>) -> Result<(), MoveError> {
        let plan = lock(&self.homecoming).upgrade().ok_or_else(|| MoveError::failed(ONLY_HOME))?;
        let planned: Result<Vec<_>, _> = descriptors.into_iter().map(|(one, file)| self.plan_one(&plan, one, file)).collect();
        let result = planned.map(|mut planned| {
            // Descriptors of one description must stay such.
            let passed: Vec<Arc<File>> = planned.iter().filter(|one| one.is_passed).map(|one| one.file.clone()).collect();
            planned.iter_mut().for_each(|one| one.is_passed = passed.iter().any(|file| Arc::ptr_eq(file, &one.file)));
            *lock(&plan.descriptors) = planned;
        });
        // The move may have been given up meanwhile.
        if result.is_err() || Arc::strong_count(&plan) == 1 {
            self.guards.end(plan.claimant, None);
            *lock(&plan.rivals) = None;
        }
        result
    }

    fn plan_one(&self, plan: &Plan, descriptor: LockedDescriptor, file: Arc<File>) -> Result<Planned, MoveError> {
        let LockedDescriptor { pid, fd, mut locks, .. } = descriptor;
        let access = rustix::fs::fcntl_getfl(&*file).map_err(MoveError::failed)? & OFlags::ACCMODE;
        // The process has taken the others by another descriptor.
        locks.retain(|lock| !is_of_process(lock) || access != if is_exclusive(lock) { OFlags::RDONLY } else { OFlags::WRONLY });
        let refusal = if locks.iter().any(is_exclusive) { self.claim(&file, plan.claimant, Excludes::All).err() } else { None };
        match refusal {
            Some(why) if locks.iter().any(|lock| is_exclusive(lock) && is_of_process(lock)) => {
                let refused = |why| MoveError::transient(format!("a write lock cannot change its owner while {why}; try again"));
                if self.lock_refusals.load(Ordering::Relaxed) < MAX_LOCK_REFUSALS {
                    self.lock_refusals.fetch_add(1, Ordering::Relaxed);
                    return Err(refused(why));
                }
                lock(&plan.rivals).get_or_insert_default().stop(self, &file, plan.claimant).map_err(refused)?;
                Ok(Planned { pid, fd, file, locks, is_passed: false })
            }
            refusal => Ok(Planned { pid, fd, file, locks, is_passed: refusal.is_some() }),
        }
    }
}

impl Homecoming {
    /// The copy gets the real descriptions of these files if it opens them again.
    #[must_use]
    pub fn with_served(mut self, files: Vec<ServedFile>) -> Self {
        self.served = files;
        self
    }

    /// The copy is complete. Returns the processes that must not run before [`Self::take_over`], by their PIDs in the guest's namespace.
    pub fn restored(&self) -> Vec<i32> {
        self.held.guards.set_restored();
        let mut pids: Vec<i32> = lock(&self.plan.descriptors).iter().map(|planned| planned.pid).collect();
        if !self.served.is_empty() {
            // Without fanotify the files stay served.
            let _ = pidfd_open(self.agent).and_then(|agent| second_open::watch(&self.held, agent, self.served.clone()));
            let open_twice: Vec<ServedFile> = self.served.iter().filter(|file| file.is_open_twice(&self.held)).copied().collect();
            pids.extend(open_twice.iter().map(ServedFile::pid));
            *lock(&self.plan.open_twice) = open_twice;
        }
        pids.sort_unstable();
        pids.dedup();
        pids
    }

    /// The move is committed, and CRIU has detached. Gives the copy its locks, closes the files of former holders, and admits those who wait to open them.
    /// `frozen` has the processes of [`Self::restored`], each with its PID on this node. They are stopped before `thaw` is called.
    ///
    /// # Errors
    /// A lock is lost. These processes have been killed, so that they never run without it.
    pub fn take_over(self, frozen: &[(i32, i32)], thaw: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        let mut planned = std::mem::take(&mut *lock(&self.plan.descriptors));
        let mut visitors = Vec::new();
        let stopped = frozen.iter().try_for_each(|(inner, outer)| Visitor::stop(*outer).map(|visitor| visitors.push((*inner, visitor))));
        let result = stopped.and_then(|()| thaw()).and_then(|()| self.move_locks(&mut planned, &visitors));
        let result = result.and_then(|()| self.replace_served(frozen, &visitors));
        if result.is_err() {
            frozen.iter().for_each(|(_, outer)| drop(mosix_sys::sys::kill(*outer, libc::SIGKILL)));
        }
        // Home's descriptions must not keep a lock that the copy closes.
        drop(planned);
        self.held.lock_refusals.store(0, Ordering::Relaxed);
        result
    }

    /// Runs `work`, which may open the files that are guarded for the guest.
    pub fn unguarded<T>(&self, work: impl FnOnce() -> T) -> T {
        let number = self.held.numbers.fetch_add(1, Ordering::Relaxed);
        self.held.guards.set_threads(number, Some(vec![nix::unistd::gettid().as_raw()]));
        let result = work();
        self.held.guards.set_threads(number, None);
        result
    }

    /// For a rebuild: home's descriptions of the guest's locked files, by PID and descriptor. `None` if other processes had to be stopped for a lock.
    pub fn descriptions(&self) -> Option<Vec<(i32, i32, Arc<File>)>> {
        let all = lock(&self.plan.descriptors).iter().map(|one| (one.pid, one.fd, one.file.clone())).collect();
        lock(&self.plan.rivals).is_none().then_some(all)
    }

    /// The processes have their [`Self::descriptions`]. `take` makes a PID set a record lock by a descriptor.
    ///
    /// # Errors
    /// The first one of `take`. The processes must not run then.
    pub fn pass_record_locks<E>(&self, mut take: impl FnMut(i32, i32, Lock) -> Result<(), E>) -> Result<(), E> {
        let planned = std::mem::take(&mut *lock(&self.plan.descriptors));
        let mut take_all = |exclusive: bool| {
            let locks = planned.iter().flat_map(|one| one.locks.iter().map(move |lock| (one, *lock)));
            let mut wanted = locks.filter(|(_, lock)| is_of_process(lock) && is_exclusive(lock) == exclusive);
            wanted.try_for_each(|(one, lock)| take(one.pid, one.fd, lock))
        };
        take_all(false)?;
        self.held.connections().iter().for_each(|calls| calls.close());
        take_all(true)
    }

    fn replace_served(&self, frozen: &[(i32, i32)], visitors: &[(i32, Visitor)]) -> io::Result<()> {
        let open_twice = std::mem::take(&mut *lock(&self.plan.open_twice));
        for ((inner, outer), (_, visitor)) in frozen.iter().zip(visitors) {
            open_twice.iter().filter(|file| file.pid() == *inner).try_for_each(|file| file.replace(&self.held, *outer, visitor))?;
        }
        Ok(())
    }

    fn move_locks(&self, planned: &mut [Planned], visitors: &[(i32, Visitor)]) -> io::Result<()> {
        let visitor = |pid: i32| {
            let found = visitors.iter().find(|(inner, _)| *inner == pid);
            found.map(|(_, visitor)| visitor).ok_or_else(|| io::Error::other(format!("PID {pid} was not restored")))
        };
        // First, since replacing a descriptor releases the process's locks on the file.
        for one in planned.iter_mut() {
            let visitor = visitor(one.pid)?;
            // A deleted file may have been restored as a copy.
            one.is_passed |= id_of(visitor.descriptor(one.fd)?)? != id_of(&*one.file)?;
            if one.is_passed {
                visitor.replace(one.fd, one.file.clone())?;
                one.locks.retain(is_of_process);
            }
        }
        let take = |exclusive: bool| {
            let locks = planned.iter().flat_map(|one| one.locks.iter().map(move |lock| (one, *lock)));
            locks.filter(|(_, lock)| is_exclusive(lock) == exclusive).try_for_each(|(one, lock)| visitor(one.pid)?.lock(one.fd, lock))
        };
        take(false)?;
        let exchange = || {
            self.held.connections().iter().for_each(|calls| calls.close());
            // These still have the exclusive locks of their descriptions.
            for one in planned.iter().filter(|one| !one.is_passed) {
                for lock in one.locks.iter().filter(|lock| is_exclusive(lock) && !is_of_process(lock)) {
                    calls::take(&one.file, &Lock { kind: libc::F_UNLCK as i16, ..*lock }).map_err(io::Error::from_raw_os_error)?;
                }
            }
            take(true)
        };
        let rivals = lock(&self.plan.rivals).take();
        if rivals.is_some() { lock_gate::close(exchange) } else { exchange() }
    }
}

impl Drop for Homecoming {
    fn drop(&mut self) {
        self.held.guards.end(self.plan.claimant, None);
    }
}
