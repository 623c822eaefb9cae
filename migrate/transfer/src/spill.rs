//! Images on disk, for a guest whose memory does not fit into the state directory when it is dumped for a checkpoint.

use std::fs::DirBuilder;
use std::hash::{BuildHasher, RandomState};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

use mosix_protocol::agent::SPILL_PARENT;
use nix::unistd::geteuid;

use super::room;

/// The directories for such images on `node` that nobody else can have created or changed.
pub fn existing(node: &str) -> impl Iterator<Item = PathBuf> + use<> {
    let name = name(node);
    let entries = std::fs::read_dir(SPILL_PARENT).into_iter().flatten().flatten().map(|entry| entry.path());
    entries.filter(move |dir| (dir.ends_with(&name) || dir.to_string_lossy().contains(&format!("/{name}+"))) && is_private(dir))
}

/// Returns `usual`, a new directory below `state_dir`, if `bytes` of images fit there, and else one of the same name on disk.
///
/// # Errors
/// They fit into neither.
pub fn choose(usual: PathBuf, state_dir: &Path, node: &str, bytes: u64) -> Result<PathBuf, String> {
    let Err(why) = room::expect(state_dir, bytes) else { return Ok(usual) };
    // Small images are not worth a slower downtime: the state directory is full.
    if bytes == 0 || room::expect(Path::new(SPILL_PARENT), bytes).is_err() {
        return Err(why);
    }
    // Another user may have taken the plain name.
    let random = format!("{}+{:x}", name(node), RandomState::new().hash_one(0));
    let create = |name: String| {
        let dir = Path::new(SPILL_PARENT).join(name);
        DirBuilder::new().mode(0o700).create(&dir).ok().map(|()| dir)
    };
    let dir = existing(node).next().or_else(|| create(name(node))).or_else(|| create(random));
    dir.zip(usual.file_name()).map(|(dir, name)| dir.join(name)).ok_or(why)
}

fn name(node: &str) -> String {
    format!("mosix-images-{node}")
}

/// Any user can create an entry of this name.
fn is_private(dir: &Path) -> bool {
    dir.symlink_metadata().is_ok_and(|found| found.is_dir() && found.uid() == geteuid().as_raw() && found.mode() & 0o077 == 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_and_open_directories_are_not_used() {
        let parent = tempfile::tempdir().unwrap();
        let [private, open, link] = ["private", "open", "link"].map(|name| parent.path().join(name));
        DirBuilder::new().mode(0o700).create(&private).unwrap();
        DirBuilder::new().mode(0o755).create(&open).unwrap();
        std::os::unix::fs::symlink(&private, &link).unwrap();
        assert_eq!([private, open, link].map(|dir| is_private(&dir)), [true, false, false]);
    }
}
