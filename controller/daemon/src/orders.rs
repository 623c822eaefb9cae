//! What `mosixctl` has ordered of this node, and what it has measured of itself: kept until the machine is restarted.

use std::path::Path;

use mosix_scheduler::Orders;

const FILE: &str = "orders.json";

/// Those of the `mosixd` before. A file that cannot be read is as good as none.
pub(crate) fn load(state_dir: &Path) -> Orders {
    std::fs::read(state_dir.join(FILE)).ok().and_then(|text| serde_json::from_slice(&text).ok()).unwrap_or_default()
}

/// They were for a cluster that this node has left.
pub(crate) fn forget(state_dir: &Path) {
    // There may have been none.
    let _ = std::fs::remove_file(state_dir.join(FILE));
}

/// Keeps them for the next `mosixd`.
pub(crate) fn save(orders: &Orders, state_dir: &Path) {
    let path = state_dir.join(FILE);
    let new = path.with_extension("new");
    let written = serde_json::to_vec(orders)
        .map_err(std::io::Error::from)
        .and_then(|text| std::fs::write(&new, text))
        .and_then(|()| std::fs::rename(&new, &path));
    if let Err(error) = written {
        tracing::warn!("this setting will be lost when mosixd restarts: {}: {error}", path.display());
    }
}

#[cfg(test)]
mod tests {
    use mosix_policy::Balancing;

    use super::*;

    #[test]
    fn a_damaged_file_is_none() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(load(dir.path()), Orders::default());
        std::fs::write(dir.path().join(FILE), "{\"stance\":").unwrap();
        assert_eq!(load(dir.path()), Orders::default());
        std::fs::write(dir.path().join(FILE), r#"{"balance":false,"new":1}"#).unwrap();
        assert_eq!(load(dir.path()).balance, Some(Balancing::Off));
    }
}
