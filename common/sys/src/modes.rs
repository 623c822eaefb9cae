//! The permissions of a node's own files.
//!
//! A user who can open a file can read it and lock it. So `mosixd` and its shims create everything for root alone, and name the exceptions.

use std::fs::{self, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use rustix::fs::Mode;
use rustix::process::umask;

/// Makes all later files of this process and its children private.
pub fn keep_files_private() {
    umask(Mode::RWXG | Mode::RWXO);
}

/// Undoes that, for a program whose files a guest must see.
pub fn use_default_umask() {
    umask(Mode::WGRP | Mode::WOTH);
}

/// Takes the permissions of other users from a file or directory that an earlier release may have created.
///
/// # Errors
/// From chmod(2). A missing file is no error.
pub fn make_private(path: &Path) -> io::Result<()> {
    match fs::metadata(path) {
        Ok(found) if found.permissions().mode() & 0o077 != 0 => {
            fs::set_permissions(path, Permissions::from_mode(found.permissions().mode() & 0o700))
        }
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Creates a directory that all users can read, unless it exists.
///
/// # Errors
/// From mkdir(2).
pub fn create_public_dir(dir: &Path) -> io::Result<()> {
    match fs::create_dir(dir) {
        Ok(()) => fs::set_permissions(dir, Permissions::from_mode(0o755)),
        Err(_) if dir.is_dir() => Ok(()),
        Err(error) => Err(error),
    }
}

/// The same with its missing parents.
///
/// # Errors
/// From mkdir(2).
pub fn create_public_dirs(dir: &Path) -> io::Result<()> {
    let missing: Vec<&Path> = dir.ancestors().take_while(|dir| !dir.as_os_str().is_empty() && !dir.is_dir()).collect();
    missing.into_iter().rev().try_for_each(create_public_dir)
}
