//! The file server's part of [the ordering rule](mosix_protocol::order), for both of its file systems.
//!
//! A change waits for the guest's earlier effects ([`Shared::before_change`]), and init's messages wait for earlier changes ([`fence`]). An answer
//! waits at the [`barrier`] for earlier signals and input, and until the [`invalidator`] has made the kernel drop what earlier changes have outdated.

pub(crate) mod barrier;
pub(crate) mod counter;
pub(crate) mod fence;
pub(crate) mod invalidator;
pub(crate) mod output_probe;

use std::sync::Arc;

use super::shared::Shared;
use super::shared_descriptors::delegation::{Key, wait_for};
use crate::protocol::Done;
use crate::trees::protocol::{Outcome, Value};

/// What a system call changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Target {
    Trees,
    Description(u16),
}

impl Shared {
    /// Blocks thread `tid` until home has the guest's earlier effects in other lanes. That costs a round trip only if some are under way.
    pub(crate) fn before_change(&self, tid: u32, target: Target) {
        if !self.is_running() {
            return;
        }
        self.home.await_output(Some(tid));
        let file = if let Target::Description(file) = target { Some(file) } else { None };
        self.outputs.finish_others(file);
        // The queue of an output waits for the trees by itself.
        if let Some(trees) = self.trees.get().filter(|_| file.is_some_and(|file| !self.outputs.has(file))) {
            wait_for(|done| trees.clone().flush(done));
        }
    }

    /// The same for the output before a change of locks. Home learns of delegated ones only when the delegation is returned.
    pub(crate) fn before_lock(&self, key: Key, tid: u32) {
        if self.is_running() && !self.delegations.is_held(key) {
            self.home.await_output(Some(tid));
        }
    }

    /// Calls `answer` when the guest has all effects that preceded home's last answer. It must not block.
    pub(crate) fn reveal(&self, answer: impl FnOnce() + Send + 'static) {
        self.invalidator.reveal(None, Box::new(answer));
    }

    /// To be called before the first request.
    pub(crate) fn accept_pushes(self: &Arc<Self>) {
        let shared = self.clone();
        let _ = self.home.on_push.set(Box::new(move |push| match push {
            Done::Tree(Outcome { result: Ok(Value::News(news)), .. }) => {
                if let Some(trees) = shared.trees.get() {
                    trees.clone().accept(news);
                }
            }
            Done::Versions(versions) => shared.apply(&versions, None, || ()),
            Done::Offset(mark) => shared.invalidator.expect_mark(mark),
            Done::Nothing => shared.invalidator.add([barrier::Task::Trees].into(), None),
            _ => {}
        }));
    }
}
