//! Read-only handles that stay open at home after the guest's close(2), so that its next open(2) needs no message. Without I/O.
//!
//! A file has at most one such handle. Any change, writer, lock or shared mapping of the file revokes it.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::time::{Duration, Instant};

use super::names::Moment;
use crate::trees::protocol::{MAX_DEFERRED, User};

/// An unused handle is closed after this time, because home tests for writers whenever another process opens its file.
const MAX_IDLE: Duration = Duration::from_secs(60);
/// Maximum number of files that were read ahead, and whose contents wait for an open.
const MAX_AHEAD: usize = 128;
/// Maximum number of unanswered closes. The thread that reads home's answers sends some, and must not fill the stream.
const MAX_CLOSING: usize = 64;

pub(super) type Contents = (Moment, Vec<u8>);

#[derive(Debug, Default)]
pub(super) struct DeferredCloses {
    /// By node.
    files: HashMap<u64, File>,
    idle: BTreeSet<(Instant, u64)>,
    /// The nodes that were last read ahead.
    ahead: VecDeque<u64>,
    /// Handles that home must close.
    due: Vec<(User, u64)>,
    closing: usize,
}

#[derive(Debug)]
struct File {
    user: User,
    handle: u64,
    state: State,
    contents: Option<Contents>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Requested { is_ahead: bool },
    Open,
    Idle(Instant),
}

/// A handle for a new open.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Reuse {
    Ready(u64, Option<Contents>),
    /// The file is being read ahead with this handle.
    Pending(u64),
}

impl DeferredCloses {
    /// Home is about to open a file. Returns false if that has a handle here already.
    pub(super) fn request(&mut self, node: u64, user: User, handle: u64, is_ahead: bool) -> bool {
        self.files.entry(node).or_insert(File { user, handle, state: State::Requested { is_ahead }, contents: None }).handle == handle
    }

    /// Home has answered an open.
    pub(super) fn settle(&mut self, node: u64, handle: u64, is_granted: bool) {
        match self.files.get_mut(&node).filter(|file| file.handle == handle) {
            Some(file) if is_granted => file.state = State::Open,
            Some(_) => self.revoke(node),
            None => {}
        }
    }

    /// The guest does not use a handle any more; or not yet, if it comes with `contents`. Returns false if the caller must close it.
    pub(super) fn defer(&mut self, node: u64, handle: u64, contents: Option<Contents>, now: Instant) -> bool {
        let Some(file) = self.files.get_mut(&node).filter(|file| file.handle == handle && file.state == State::Open) else { return false };
        self.ahead.extend(contents.is_some().then_some(node));
        (file.state, file.contents) = (State::Idle(now), contents);
        self.idle.insert((now, node));
        if self.ahead.len() > MAX_AHEAD
            && let Some(oldest) = self.ahead.pop_front()
            && self.files.get(&oldest).is_some_and(|file| file.contents.is_some())
        {
            self.revoke(oldest);
        }
        true
    }

    pub(super) fn reuse(&mut self, node: u64, user: User) -> Option<Reuse> {
        let file = self.files.get_mut(&node).filter(|file| file.user == user)?;
        match file.state {
            State::Idle(since) => {
                self.idle.remove(&(since, node));
                file.state = State::Open;
                Some(Reuse::Ready(file.handle, file.contents.take()))
            }
            State::Requested { is_ahead: true } => Some(Reuse::Pending(file.handle)),
            State::Requested { .. } | State::Open => None,
        }
    }

    /// The file's handle must not be used again.
    pub(super) fn revoke(&mut self, node: u64) {
        let idle = self.take(node);
        self.due.extend(idle);
    }

    /// The same, but the caller closes the handle if it is idle.
    pub(super) fn take(&mut self, node: u64) -> Option<(User, u64)> {
        let File { user, handle, state: State::Idle(since), .. } = self.files.remove(&node)? else { return None };
        self.idle.remove(&(since, node));
        Some((user, handle))
    }

    /// The handles to close now, the last revoked among them. [`Self::closed`] must follow for each.
    pub(super) fn take_due(&mut self, now: Instant) -> Vec<(User, u64)> {
        while let Some(&(_, node)) = self.idle.first().filter(|(since, _)| self.idle.len() > MAX_DEFERRED || now >= *since + MAX_IDLE) {
            self.revoke(node);
        }
        let count = self.due.len().min(MAX_CLOSING - self.closing);
        self.closing += count;
        self.due.split_off(self.due.len() - count)
    }

    /// Whether home has yet to close a revoked handle.
    pub(super) fn is_closing(&self) -> bool {
        self.closing > 0 || !self.due.is_empty()
    }

    pub(super) fn closed(&mut self) {
        self.closing -= 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const USER: User = User { uid: 1, gid: 1 };

    /// Each handle has the number of its node.
    fn with_idle(count: usize, contents: Option<&Contents>, now: Instant) -> DeferredCloses {
        let mut closes = DeferredCloses::default();
        for node in 0..count as u64 {
            assert!(closes.request(node, USER, node, contents.is_some()));
            closes.settle(node, node, true);
            assert!(closes.defer(node, node, contents.cloned(), now));
        }
        closes
    }

    #[test]
    fn a_handle_serves_one_open_of_its_user_at_a_time() {
        let mut closes = with_idle(1, None, Instant::now());
        assert_eq!([User { gid: 2, ..USER }, USER, USER].map(|user| closes.reuse(0, user)), [None, Some(Reuse::Ready(0, None)), None]);
        assert!(!closes.request(0, USER, 7, false) && !closes.defer(0, 7, None, Instant::now()));
    }

    #[test]
    fn a_revoked_handle_is_closed_exactly_once() {
        for revoked_after in 0..3 {
            let (mut closes, now) = (DeferredCloses::default(), Instant::now());
            let step = |closes: &mut DeferredCloses, number| (number == revoked_after).then(|| closes.revoke(1));
            closes.request(1, USER, 7, false);
            step(&mut closes, 0);
            closes.settle(1, 7, true);
            step(&mut closes, 1);
            let by_caller = !closes.defer(1, 7, None, now);
            step(&mut closes, 2);
            assert_eq!((usize::from(by_caller) + closes.take_due(now).len(), closes.reuse(1, USER)), (1, None));
        }
    }

    #[test]
    fn handles_are_bounded_in_number_and_time() {
        let (now, contents) = (Instant::now(), (Moment { as_of: 0, asked: 0 }, vec![1]));
        assert_eq!(with_idle(MAX_AHEAD + 1, Some(&contents), now).take_due(now), [(USER, 0)]);
        let mut closes = with_idle(MAX_DEFERRED + 1, None, now);
        assert_eq!(closes.take_due(now), [(USER, 0)]);
        assert_eq!(closes.take_due(now + MAX_IDLE).len(), MAX_CLOSING - 1);
        closes.closed();
        assert_eq!(closes.take_due(now + MAX_IDLE).len(), 1);
    }
}
