//! The cache of kernel features that each start of CRIU would otherwise probe for (35-50 ms).
//!
//! CRIU keeps it as `/run/criu.kdat`, and only if `/run` is a tmpfs (it must not survive a reboot). With our patch it goes to a file of our choice;
//! [`prepare`] fills that.

use std::fs;
use std::path::Path;

use crate::Criu;
use crate::spawn;
use crate::swrk::CriuError;

/// Makes the cache in `file` unless it is there already. To be given as [`crate::DumpOptions::kerndat`].
///
/// # Errors
/// CRIU's own words when the kernel lacks something it needs.
pub fn prepare(criu: &Criu, file: &Path) -> Result<(), CriuError> {
    remove_unfinished(file);
    let mut command = spawn::criu(criu.path());
    command.arg("check").env("CRIU_KERNDAT", file);
    crate::run_check(criu, command)
}

/// What a run of CRIU has left on a full disk: as long as it is there none writes a cache.
fn remove_unfinished(file: &Path) {
    let _ = fs::remove_file(file.with_extension("kdat.tmp"));
}
