//! Restores the attributes that CRIU does not dump, which arrive in a file next to the images.

use std::sync::Arc;

use mosix_attributes::carried::{Group, Restored};
use mosix_attributes::own;
use tokio::task::spawn_blocking;

use crate::task::GuestTask;

impl GuestTask {
    /// Sets all attributes that can be set from outside. Call this when the guest is restored and does not run yet.
    pub(crate) async fn restore_attributes(&mut self) {
        let (attributes, pids, dir) = (self.attributes.clone(), self.freezer.members(), self.images_dir.clone());
        let restored = spawn_blocking(move || {
            attributes.yield_memory(&pids);
            attributes.restore(&pids, &dir)
        })
        .await;
        match restored.map_err(anyhow::Error::from).and_then(|restored| Ok(restored?)) {
            Ok(Restored { own, refused }) => {
                refused.iter().for_each(|why| tracing::warn!(group = self.stamp.group, comm = self.process.comm, "{why}"));
                self.own_attributes = own;
            }
            Err(error) => tracing::warn!(group = self.stamp.group, "the attributes of a guest are lost: {error:#}"),
        }
    }

    /// Makes the guest's threads set the remaining attributes themselves. This needs ptrace, which CRIU holds until the guest runs, so the guest
    /// lacks these attributes for about a millisecond. Only a program that it starts in that time is affected.
    pub(crate) fn set_own_attributes(&mut self) {
        for (thread, attributes) in std::mem::take(&mut self.own_attributes) {
            let group = self.stamp.group;
            spawn_blocking(move || match own::set(thread, &attributes) {
                Ok(refused) => refused.iter().for_each(|why| tracing::warn!(group, thread, "a guest cannot have {why}")),
                Err(error) => tracing::warn!(group, "a guest lacks {attributes:?}: {error}"),
            });
        }
    }

    /// Sets the attribute state of a group that was split off another guest.
    pub(crate) fn take_attributes(&mut self, attributes: Group) {
        self.attributes = Arc::new(attributes);
        if let Some(guest) = self.host.guests.borrow_mut().get_mut(&self.stamp.group) {
            guest.attributes = self.attributes.clone();
        }
    }
}
