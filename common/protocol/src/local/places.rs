//! Where shims have their sockets.

use std::path::{Path, PathBuf};

/// Folder of the shims' sockets, each with the shim's process number as its name.
pub fn shim_dir(state_dir: &Path) -> PathBuf {
    state_dir.join("shims")
}

/// Folder of the shims that carry one guest each. The socket `PID.sock` takes connections of other nodes, and a link to it is named after each of the
/// guest's groups.
pub fn guests_dir(state_dir: &Path) -> PathBuf {
    state_dir.join("guests")
}

/// Folder of the shims that carry the processes of one login session each, made like [`guests_dir`].
pub fn sessions_dir(state_dir: &Path) -> PathBuf {
    state_dir.join("sessions")
}

/// Process number in the name of a shim's socket.
pub fn pid_of_socket(path: &Path) -> Option<i32> {
    path.file_name()?.to_str()?.strip_suffix(".sock")?.parse().ok()
}
