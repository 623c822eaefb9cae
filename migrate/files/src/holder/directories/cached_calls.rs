//! Sends calls to home. Those that return the contents of files use the [node's cache](crate::node_cache).

use std::sync::Arc;

use super::guest::Guest;
use super::job::Caller;
use crate::lock;
use crate::node_cache::Offer;
use crate::protocol::{Done, NO_FILE, What};
use crate::trees::protocol::{Call, Value};

type Then = Box<dyn FnOnce(Result<Done, i32>) + Send>;

impl Guest {
    /// `then` gets a complete answer.
    pub(super) fn send(self: &Arc<Self>, user: Caller, call: Call, then: impl FnOnce(Result<Done, i32>) + Send + 'static) {
        match self.node_cache.as_ref().and_then(|store| store.offer()).filter(|_| self.only_reads(&call)) {
            Some(offer) => self.send_cached(offer, user, call, Box::new(then)),
            None => self.shared().home.ask_for(user.job, NO_FILE, &What::Tree(*user, Box::new(call)), then),
        }
    }

    /// A read may have to be repeated, which is harmless in the files that the kernel may cache.
    fn only_reads(&self, call: &Call) -> bool {
        match call {
            Call::Open { flags, is_new, .. } => *is_new && flags & libc::O_ACCMODE == libc::O_RDONLY,
            Call::Read { handle, .. } => lock(&self.files).get(handle).is_some_and(|file| file.is_cached && !file.is_written),
            _ => false,
        }
    }

    fn send_cached(self: &Arc<Self>, offer: Offer, user: Caller, call: Call, then: Then) {
        let guest = self.clone();
        self.shared().home.ask_for(user.job, NO_FILE, &What::Cached(offer, *user, Box::new(call.clone())), move |answer| {
            let Ok(Done::Cached(mut outcome, contents)) = answer else { return then(answer) };
            if !guest.node_cache.as_ref().is_some_and(|store| store.complete(&mut outcome, contents)) {
                match &mut outcome.result {
                    // The first read fetches them.
                    Ok(Value::Opened { contents, .. }) => *contents = None,
                    _ if offer.wants_bytes => return then(Err(libc::EIO)),
                    _ => return guest.send_cached(Offer { wants_bytes: true, ..offer }, user, call, then),
                }
            }
            then(Ok(Done::Tree(outcome)));
        });
    }
}
