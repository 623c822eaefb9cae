//! The groups with which a saved process accesses files.

use std::path::Path;

use super::ImageError;
use super::file::{Image, Kind};

/// The fields of `core_entry` that lead to them.
#[derive(Clone, PartialEq, prost::Message)]
struct Core {
    #[prost(message, optional, tag = "5")]
    thread_core: Option<ThreadCore>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct ThreadCore {
    #[prost(message, optional, tag = "10")]
    credentials: Option<Credentials>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Credentials {
    #[prost(uint32, required, tag = "8")]
    fsgid: u32,
    #[prost(uint32, repeated, packed = "false", tag = "14")]
    groups: Vec<u32>,
}

/// The filesystem group ID of process `pid` in the images of `dir`, followed by its supplementary groups. A zombie has none.
///
/// # Errors
/// The image cannot be read.
pub fn of_process(dir: &Path, pid: i32) -> Result<Vec<u32>, ImageError> {
    let core: Core = Image::open(&dir.join(format!("core-{pid}.img")), Kind::Core)?.only()?;
    let credentials = core.thread_core.and_then(|thread| thread.credentials);
    Ok(credentials.map(|Credentials { fsgid, groups }| [vec![fsgid], groups].concat()).unwrap_or_default())
}
