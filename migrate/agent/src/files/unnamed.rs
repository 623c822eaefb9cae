//! Files of the guest that have no name, because they are deleted or were made with O_TMPFILE: init makes them, and CRIU opens them through its descriptors.

use std::fs::File;
use std::os::fd::AsRawFd;
use std::path::Path;

use anyhow::Result;
use mosix_criu::images::unnamed;

/// Makes them from the complete images. They must be kept until the guest is restored.
pub(super) fn make(images_dir: &Path) -> Result<Vec<File>> {
    let (mut files, mut provided) = (Vec::new(), Vec::new());
    for unnamed in [unnamed::find(images_dir)?, unnamed::find_deleted(images_dir)?].concat() {
        // If that is impossible CRIU makes the file, which then gets no name.
        if let Ok(file) = unnamed.make(images_dir) {
            provided.push((unnamed, format!("/proc/1/fd/{}", file.as_raw_fd()).into()));
            files.push(file);
        }
    }
    unnamed::provide(images_dir, &provided)?;
    Ok(files)
}
