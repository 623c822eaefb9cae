//! Rebuilds the processes of a group inside their stubs, so that they are ordinary processes of their home again.
//!
//! CRIU cannot do that: it needs root in the process, closes all its descriptors, and kills it on failure.
//!
//! | step | when | what |
//! |---|---|---|
//! | [`Windows`] | the guest runs | its memory is copied to the final addresses in the stubs |
//! | [`Prepared::new`] | the images are complete | they are checked, and all files are opened in this process |
//! | [`Prepared::build`] | the move is committed | the stubs get threads, memory and files, and are detached |
//!
//! Whatever is not known here is refused. The stubs are then unchanged, and the group can come home as a guest.

mod build;
mod check;
mod files;
mod images;
mod windows;

use std::path::{Path, PathBuf};

use anyhow::Result;
pub use build::{BuildError, Hooks};
pub use files::{Channels, Served};
use mosix_criu::{Criu, Region};
use mosix_files::trees::Homecoming;
use mosix_protocol::agent::Carried;
pub use windows::Windows;

/// A group that is ready to be built.
pub struct Prepared {
    dir: PathBuf,
    tree: images::Tree,
    files: files::Opened,
    regions: Vec<Region>,
    locks: Option<Homecoming>,
}

/// The parts of a group that are at home.
pub struct AtHome {
    /// The descriptions that its channels stand for.
    pub channels: Channels,
    /// The [`Windows::regions`].
    pub regions: Vec<Region>,
    /// The locks that home holds for it in served directories.
    pub locks: Option<Homecoming>,
}

impl Prepared {
    /// Reads the images in `dir`, which are of no other use afterwards. `kerndat` is CRIU's cache of kernel features.
    ///
    /// # Errors
    /// Why the group cannot be rebuilt.
    pub fn new(dir: &Path, carried: &Carried, at_home: AtHome, criu: &Criu, kerndat: Option<&Path>) -> Result<Self> {
        let AtHome { channels, regions, locks } = at_home;
        let nameless = files::Nameless::open(dir)?;
        let tree = images::Tree::read(dir, &carried.placeholders)?;
        check::tree(&tree, dir, carried)?;
        let sources = files::Sources { dir, carried, channels, nameless, locks: locks.as_ref(), criu, kerndat };
        let files = files::open(&tree, sources)?;
        Ok(Self { dir: dir.to_owned(), tree, files, regions, locks })
    }

    /// The live processes.
    pub fn pids(&self) -> Vec<i32> {
        self.tree.processes.iter().map(|process| process.pid).collect()
    }
}
