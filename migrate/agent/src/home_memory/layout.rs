//! What init has found in the images, for the supervisor, which was forked before these arrived.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::{fs, io};

use mosix_protocol::shared_memory::STAND_INS;
use mosix_shm::departure::Object;
use serde::{Deserialize, Serialize};

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Layout {
    /// The objects that home has attached, by their numbers.
    pub(super) objects: Vec<Object>,
    /// The seccomp filter holds the calls that are given one of these addresses.
    pub(super) data: Vec<Range<u64>>,
    /// Those of them at which arrays can be mapped.
    pub(super) arrays: Vec<Range<u64>>,
}

fn path() -> PathBuf {
    Path::new(STAND_INS).join("layout")
}

impl Layout {
    pub(super) fn publish(&self) -> io::Result<()> {
        fs::write(path(), postcard::to_stdvec(self).map_err(io::Error::other)?)
    }

    /// The guest must have been restored.
    pub(super) fn get() -> &'static Self {
        static LAYOUT: OnceLock<Layout> = OnceLock::new();
        LAYOUT.get_or_init(|| fs::read(path()).ok().and_then(|bytes| postcard::from_bytes(&bytes).ok()).unwrap_or_default())
    }
}
