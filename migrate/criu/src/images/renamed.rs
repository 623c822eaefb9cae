//! Files whose names have changed on another node. They are dumped as external, so that CRIU does not look for them, and then get their new names in `files.img`.

use std::collections::BTreeMap;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use super::messages::RegFile;
use super::{ImageError, Records};

/// Turns the external files with these keys (`file[MNT:INODE]`) into ordinary ones with these paths.
///
/// # Errors
/// `files.img` cannot be read or written, or is malformed.
pub fn give_names(dir: &Path, paths: &BTreeMap<String, PathBuf>) -> Result<(), ImageError> {
    if paths.is_empty() {
        return Ok(());
    }
    let mut files = Records::files(dir)?;
    for file in files.edit_regular() {
        if let Some(path) = new_path(file, paths) {
            give_name(file, path);
        }
    }
    files.save()
}

/// `None` if it is not among these external files.
pub(super) fn new_path<'a>(file: &RegFile, paths: &'a BTreeMap<String, PathBuf>) -> Option<&'a PathBuf> {
    paths.get(str::from_utf8(&file.name).ok()?)
}

pub(super) fn give_name(file: &mut RegFile, path: &Path) {
    (file.name, file.ext) = (path.as_os_str().as_bytes().to_vec(), None);
    // The path may be a link of `/proc`.
    if path.starts_with("/proc") {
        file.flags &= !libc::O_NOFOLLOW.cast_unsigned();
    }
}
