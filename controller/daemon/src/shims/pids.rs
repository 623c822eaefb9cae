//! Translates the PIDs in the messages of a shim that runs in a job's namespace. The rest of the daemon knows only the node's PIDs.

use std::collections::BTreeMap;

use mosix_api::events::What;
use mosix_protocol::local::{FromShim, ToShim};
use mosix_sys::job_namespace::JobNamespace;

/// Stands for a process that exited before its other PID was known. The kernel never assigns it.
const UNKNOWN: i32 = i32::MAX;
/// Number of recent processes at which those that have exited are forgotten.
const MAX_RECENT: usize = 4096;

/// The outer PIDs of a shim's processes, by inner PID. Messages about a process still arrive after its exit.
pub(super) struct PidMap {
    pub(super) namespace: JobNamespace,
    /// The processes that the shim has reported, and not yet withdrawn.
    reported: BTreeMap<i32, i32>,
    /// All that messages have named. Their PIDs may have been reused.
    recent: BTreeMap<i32, i32>,
}

impl PidMap {
    pub(super) fn new(namespace: JobNamespace) -> Self {
        Self { namespace, reported: BTreeMap::new(), recent: BTreeMap::new() }
    }

    pub(super) fn translate_order(&mut self, order: &mut ToShim) {
        match order {
            ToShim::Migrate { pid, .. } | ToShim::Checkpoint { pid, .. } | ToShim::LimitDowntime { pid, .. } => *pid = self.inner(*pid),
            ToShim::WishPart { key, .. } => translate_key(key, |pid| self.inner(pid)),
            _ => {}
        }
    }

    /// Returns false if the message is about a process that has come and gone unseen.
    pub(super) fn translate_message(&mut self, message: &mut FromShim) -> bool {
        match message {
            FromShim::Process { pid, state } => {
                let inner = *pid;
                *pid = self.outer(inner);
                match state {
                    _ if *pid == UNKNOWN => return false,
                    Some(state) => {
                        self.reported.insert(inner, *pid);
                        state.root = self.outer(state.root);
                    }
                    None => drop(self.reported.remove(&inner)),
                }
            }
            FromShim::Guest { state: Some(guest), .. } => guest.outer_pid = guest.outer_pid.map(|pid| self.outer(pid)),
            FromShim::Moved { moved, .. } => moved.pid = self.outer(moved.pid),
            FromShim::Completed { key, moved } => {
                translate_key(key, |pid| self.outer(pid));
                moved.pid = self.outer(moved.pid);
            }
            FromShim::Departing { key, pid, .. } => {
                translate_key(key, |pid| self.outer(pid));
                *pid = self.outer(*pid);
            }
            FromShim::Departed { key }
            | FromShim::Remains { key }
            | FromShim::Answered { key }
            | FromShim::Declined { key, .. }
            | FromShim::Files { key, .. }
            | FromShim::Note { key, .. } => translate_key(key, |pid| self.outer(pid)),
            FromShim::Bound { pid, .. } | FromShim::Recalled { pid, .. } => *pid = self.outer(*pid),
            FromShim::Event { event, .. } => {
                if let What::MoveBegan(of) | What::Moved { of, .. } | What::MoveFailed { of, .. } = &mut event.what {
                    of.pid = self.outer(of.pid);
                }
            }
            // A checkpoint has the PIDs with which it is restored.
            _ => {}
        }
        true
    }

    fn inner(&mut self, outer: i32) -> i32 {
        let Some(inner) = self.namespace.inner(outer) else { return UNKNOWN };
        self.remember(inner, outer);
        inner
    }

    fn outer(&mut self, inner: i32) -> i32 {
        if let Some(outer) = self.reported.get(&inner) {
            return *outer;
        }
        let last = self.recent.get(&inner).copied();
        let current = last.filter(|outer| self.namespace.inner(*outer) == Some(inner)).or_else(|| self.namespace.outer(inner));
        if let Some(outer) = current {
            self.remember(inner, outer);
        }
        current.or(last).unwrap_or(UNKNOWN)
    }

    fn remember(&mut self, inner: i32, outer: i32) {
        if self.recent.len() >= MAX_RECENT + self.reported.len() {
            self.recent.retain(|inner, outer| self.reported.contains_key(inner) || self.namespace.inner(*outer) == Some(*inner));
        }
        self.recent.insert(inner, outer);
    }
}

/// A policy key is a PID, or the much larger number of a group.
fn translate_key(key: &mut u64, translate: impl FnOnce(i32) -> i32) {
    if let Ok(pid) = i32::try_from(*key) {
        *key = translate(pid).unsigned_abs().into();
    }
}
