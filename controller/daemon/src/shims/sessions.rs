//! Which shim carries a process that leaves home for the first time: that of its login session and user, so that a crash or a stall costs no
//! other one.
//!
//! The shim of a relative that has already moved takes precedence, so a pipeline mostly shares one shim.
//! The PID namespace of a resumed job counts as one session, whose shim runs inside it.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use mosix_eligibility::facts::descendants;
use mosix_eligibility::judging::parent_of;
use mosix_protocol::local::ToShim;
use mosix_sys::job_namespace::JobNamespace;
use nix::unistd::{Pid, getsid};
use tokio::sync::oneshot;

use super::{Shim, Shims};

/// For a new one to come up on a busy machine. Otherwise the node's shim carries the process.
const STARTING: Duration = Duration::from_secs(20);
/// Parents that are followed upwards.
const MAX_DEPTH: usize = 64;

impl Shim {
    /// It takes new processes of its session, and has the program and configuration of the newest one.
    pub(super) fn is_for_session_beside(&self, newest: &Shim) -> bool {
        self.hello.session.is_some() && !self.is_leaving.get() && self.hello.edition == newest.hello.edition
    }
}

impl Shims {
    /// Ends a shim that has reported idleness, unless an order has crossed that report.
    pub(crate) fn dismiss(&self, shim: &Rc<Shim>) {
        let has_order = self.migrations.borrow().values().any(|migration| Rc::ptr_eq(&migration.shim, shim))
            || self.checkpoints.borrow().values().any(|(_, asked)| Rc::ptr_eq(asked, shim));
        if !has_order {
            shim.is_leaving.set(true);
            shim.tell(ToShim::Retire);
        }
    }

    /// It takes processes that have never moved.
    pub(super) fn takes_new(&self, shim: &Shim) -> bool {
        !shim.hello.is_retired || self.newest().is_some_and(|newest| shim.is_for_session_beside(&newest))
    }

    /// The one that has this process, or has been told to move it.
    fn carrier_of(&self, pid: i32) -> Option<Rc<Shim>> {
        let known = self.processes.borrow().shim(&pid).cloned();
        known.or_else(|| self.migrations.borrow().values().find(|migration| migration.pid == pid).map(|migration| migration.shim.clone()))
    }

    /// The one that has an ancestor or a descendant of this process, perhaps in another session: a tree whose stubs are in one shim moves as a whole.
    fn carrier_of_relative(&self, pid: i32, user: Option<u32>) -> Option<Rc<Shim>> {
        let above = std::iter::successors(parent_of(pid), |pid| parent_of(*pid)).take(MAX_DEPTH);
        let relatives: BTreeSet<i32> = above.chain(descendants(pid).unwrap_or_default()).collect();
        relatives.into_iter().find_map(|pid| self.carrier_of(pid).filter(|shim| self.takes(shim, user)))
    }

    /// Whether it takes new processes, and serves no other user than this one. `None`: any user.
    fn takes(&self, shim: &Rc<Shim>, user: Option<u32>) -> bool {
        let processes = self.processes.borrow();
        let is_carried = |pid| processes.shim(pid).is_some_and(|known| Rc::ptr_eq(known, shim));
        let carried = || processes.states().iter().find(|(pid, _)| is_carried(pid)).map(|(_, process)| process.uid);
        self.takes_new(shim) && (user.is_none() || shim.user.get().or_else(carried).is_none_or(|served| Some(served) == user))
    }

    fn of_session(&self, session: i32, user: Option<u32>) -> Option<Rc<Shim>> {
        self.all.borrow().iter().find(|shim| shim.hello.session == Some(session) && self.takes(shim, user)).cloned()
    }

    /// The shim for a process of this home. `None`: none is up.
    pub(super) async fn carrier(&self, pid: i32) -> Option<Rc<Shim>> {
        if let Some(shim) = self.carrier_of(pid) {
            return Some(shim);
        }
        let newest = self.newest()?;
        let namespace = JobNamespace::of(pid);
        let Ok(session) = getsid(Some(Pid::from_raw(pid))).map(Pid::as_raw) else { return Some(newest) };
        let session = namespace.as_ref().map_or(session, JobNamespace::init);
        // A namespace has only one shim.
        let user = self.owner(pid).filter(|_| namespace.is_none());
        let assign = |shim: &Rc<Shim>| shim.user.set(user.filter(|_| shim.hello.session.is_some()));
        loop {
            if let Some(shim) = self.carrier_of_relative(pid, user).or_else(|| self.of_session(session, user)).inspect(assign) {
                return Some(shim);
            }
            if self.starting.borrow_mut().insert(session) {
                let _starting = Starting { shims: self, session };
                return self.start_session(&newest, session).await.inspect(assign).or(namespace.is_none().then_some(newest));
            }
            self.started.notified().await;
        }
    }

    async fn start_session(&self, newest: &Rc<Shim>, session: i32) -> Option<Rc<Shim>> {
        let (id, (reply, answer)) = (self.new_id(), oneshot::channel());
        self.session_starts.borrow_mut().insert(id, (reply, newest.clone()));
        newest.tell(ToShim::StartSession { id, session });
        tokio::time::timeout(STARTING, answer).await.ok()?.ok()?
    }

    /// The shim for a session is connected; `None`: there is none.
    pub(crate) fn session_has_started(&self, id: u64, pid: Option<i32>) {
        let shim = self.all.borrow().iter().find(|shim| Some(shim.hello.pid) == pid).cloned();
        if let Some((asked, _)) = self.session_starts.borrow_mut().remove(&id) {
            // Whoever asked may have gone.
            let _ = asked.send(shim);
        }
    }
}

/// Others wait until this is dropped.
struct Starting<'a> {
    shims: &'a Shims,
    session: i32,
}

impl Drop for Starting<'_> {
    fn drop(&mut self) {
        self.shims.starting.borrow_mut().remove(&self.session);
        self.shims.started.notify_waiters();
    }
}
