//! Tells the guest's kernel the new paths of directories that others have renamed.
//!
//! It answers getcwd(2) and `..` by itself, and FUSE has no notification of a rename. But a lookup of the new path makes it move the directory.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::guest::{Guest, NOBODY};
use crate::lock;
use crate::trees::protocol::{Call, Value};

impl Guest {
    /// Follows the [displaced](super::names::Names::displaced) directories. Nothing waits for that.
    pub(super) fn follow_renames(self: &Arc<Self>) {
        let displaced = std::mem::take(&mut lock(&self.names).displaced);
        if !displaced.is_empty() {
            let guest = self.clone();
            // Until then the kernel may take the new name for absent.
            self.invalidator.wait(Box::new(move || displaced.into_iter().for_each(|node| guest.follow_rename(node))));
        }
    }

    fn follow_rename(self: &Arc<Self>, node: u64) {
        let Ok(place) = self.place(node, None) else { return };
        self.call(NOBODY, Call::Path(place), |guest, _, result| {
            if let Ok(Value::Bytes(path)) = result
                && !path.ends_with(b" (deleted)")
                && let Some(path) = within_mount(&guest.folders, Path::new(OsStr::from_bytes(&path)))
            {
                guest.invalidator.look_up(path);
            }
        });
    }
}

/// A path of home, relative to the root of the file system. That has the trees by their numbers.
fn within_mount(trees: &[String], path: &Path) -> Option<PathBuf> {
    let below = trees.iter().enumerate().filter_map(|(number, tree)| Some((number, path.strip_prefix(tree).ok()?)));
    let (number, rest) = below.min_by_key(|(_, rest)| rest.as_os_str().len())?;
    Some(Path::new(&number.to_string()).join(rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_belongs_to_its_innermost_tree() {
        let trees = ["/srv", "/srv/data"].map(String::from);
        let found = ["/srv/data/run", "/srv/database", "/opt"].map(|path| within_mount(&trees, Path::new(path)));
        assert_eq!(found, [Some("1/run".into()), Some("0/database".into()), None]);
    }
}
