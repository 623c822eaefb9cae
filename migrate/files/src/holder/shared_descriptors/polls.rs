//! Wakes poll(2) and epoll(7) when a served pipe becomes ready.
//!
//! The kernel asks again after each notification. An edge-triggered epoll that has found the pipe ready asks no more, so a read or write that exhausts
//! the pipe requests the next notification.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use fuser::PollNotifier;

use super::handles::Handle;
use crate::holder::connection::Home;
use crate::lock;
use crate::protocol::What;

/// By file and events, with at most one notifier for each handle. Home is being asked for each entry.
type Waiting = BTreeMap<(u16, i16), Vec<PollNotifier>>;

#[derive(Default)]
pub(crate) struct Polls(Arc<Mutex<Waiting>>);

impl Polls {
    /// Notifies those who have polled `handle` when one of `events` has occurred on its `file`.
    pub(crate) fn notify_later(&self, home: &Home, handle: &Handle, file: u16, events: i16) {
        let Some(notifier) = lock(&handle.notifier).clone() else { return };
        let mut waiting = lock(&self.0);
        let notifiers = waiting.entry((file, events)).or_default();
        let is_first = notifiers.is_empty();
        notifiers.retain(|other| other.handle().0 != notifier.handle().0);
        notifiers.push(notifier);
        drop(waiting);
        if is_first {
            let waiting = self.0.clone();
            home.ask_then(file, &What::Await { events }, move |_| {
                let notifiers = lock(&waiting).remove(&(file, events)).unwrap_or_default();
                notifiers.into_iter().for_each(|notifier| drop(notifier.notify()));
            });
        }
    }
}
