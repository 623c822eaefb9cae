//! Restores the attributes that CRIU does not dump, which arrive in a file next to the images.

use std::path::PathBuf;

use anyhow::Result;
use tokio::task::spawn_blocking;

use super::group::GuestGroup;

/// Call this when the guest is restored and does not run yet.
///
/// # Errors
/// The guest would lack a patch, or all its attributes. At home that is accepted, because the way there must stay open.
pub(crate) async fn restore(group: &GuestGroup, dir: PathBuf) -> Result<()> {
    let (attributes, pids) = (group.attributes.clone(), group.freezer.members());
    let restored = spawn_blocking(move || {
        attributes.yield_memory(&pids);
        attributes.restore_code(&pids, &dir).map(|()| attributes.restore(&pids, &dir))
    });
    match restored.await?? {
        Err(error) if group.is_at_home() => tracing::warn!(group = group.id(), "the attributes of a guest are lost: {error}"),
        restored => restored?.refused.iter().for_each(|why| tracing::warn!(group = group.id(), "{why}")),
    }
    Ok(())
}
