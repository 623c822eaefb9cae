//! Restores the attributes that CRIU does not dump, which arrive in a file next to the images.

use std::path::PathBuf;

use anyhow::Result;
use mosix_attributes::carried::Restored;
use tokio::task::spawn_blocking;

use super::group::GuestGroup;

/// Attributes that the guest's threads must set themselves once they run.
#[derive(Default)]
pub(crate) struct OwnAttributes(Restored);

impl OwnAttributes {
    /// Sets all attributes that can be set from outside, and returns the rest. Call this when the guest is restored and does not run yet.
    ///
    /// # Errors
    /// The guest would lack a patch, or all its attributes. At home that is accepted, because the way there must stay open.
    pub(crate) async fn restore_others(group: &GuestGroup, dir: PathBuf) -> Result<Self> {
        let (attributes, pids) = (group.attributes.clone(), group.freezer.members());
        let restored = spawn_blocking(move || {
            attributes.yield_memory(&pids);
            attributes.restore_code(&pids, &dir).map(|()| attributes.restore(&pids, &dir))
        });
        match restored.await?? {
            Err(error) if group.is_at_home() => {
                tracing::warn!(group = group.id(), "the attributes of a guest are lost: {error}");
                Ok(Self::default())
            }
            restored => Ok(Self(restored?)),
        }
    }

    /// Makes the guest's threads set the remaining attributes themselves. This needs ptrace, which CRIU holds until the guest runs, so the guest
    /// lacks these attributes for about a millisecond. Only a program that it starts in that time is affected.
    pub(crate) fn set(self, group: u64) {
        if !self.0.own.is_empty() || !self.0.refused.is_empty() {
            spawn_blocking(move || self.0.finish().iter().for_each(|why| tracing::warn!(group, "{why}")));
        }
    }
}
