//! What came with a guest beside its images: attributes that CRIU does not carry.

use std::sync::Arc;

use mosix_attributes::carried::{Group, Restored};
use mosix_attributes::own;
use tokio::task::spawn_blocking;

use super::GuestTask;

impl GuestTask {
    /// The guest is complete and does not run yet: it gets all that can be set from outside.
    pub(super) async fn restore_attributes(&mut self) {
        let (attributes, pids, dir) = (self.attributes.clone(), self.freezer.members(), self.images_dir.clone());
        let restored = spawn_blocking(move || attributes.restore(&pids, &dir)).await;
        match restored.map_err(anyhow::Error::from).and_then(|restored| Ok(restored?)) {
            Ok(Restored { own, refused }) => {
                refused.iter().for_each(|why| tracing::warn!(group = self.stamp.group, comm = self.process.comm, "{why}"));
                self.own_attributes = own;
            }
            Err(error) => tracing::warn!(group = self.stamp.group, "the attributes of a guest are lost: {error:#}"),
        }
    }

    /// The guest has begun to run: its threads set the rest themselves. CRIU traces them until then, and lets nobody else do so; for this moment (a
    /// millisecond) the guest runs without. Only a program that it starts just then would notice.
    pub(super) fn set_own_attributes(&mut self) {
        for (thread, attributes) in std::mem::take(&mut self.own_attributes) {
            let group = self.stamp.group;
            spawn_blocking(move || match own::set(thread, &attributes) {
                Ok(refused) => refused.iter().for_each(|why| tracing::warn!(group, thread, "a guest cannot have {why}")),
                Err(error) => tracing::warn!(group, "a guest lacks {attributes:?}: {error}"),
            });
        }
    }

    /// It was a part of another guest.
    pub(super) fn take_attributes(&mut self, attributes: Group) {
        self.attributes = Arc::new(attributes);
        if let Some(guest) = self.host.guests.borrow_mut().get_mut(&self.stamp.group) {
            guest.attributes = self.attributes.clone();
        }
    }
}
