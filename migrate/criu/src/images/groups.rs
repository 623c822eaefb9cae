//! The groups with which a saved process accesses files.

use std::path::Path;

use super::messages::Creds;
use super::{ImageError, cores};

/// The filesystem group ID of process `pid` in the images of `dir`, followed by its supplementary groups. A zombie has none.
///
/// # Errors
/// The image cannot be read.
pub fn of_process(dir: &Path, pid: i32) -> Result<Vec<u32>, ImageError> {
    let credentials = cores::of_thread(dir, pid.cast_unsigned())?.thread_core.and_then(|thread| thread.creds);
    Ok(credentials.map(|Creds { fsgid, groups, .. }| [vec![fsgid], groups].concat()).unwrap_or_default())
}
