//! The device that a served descriptor has at home. FUSE cannot set `st_dev`, so a guest's programs are told which number to replace by which.

use std::path::Path;

/// The extended attribute whose value is that device, as a 64-bit word.
pub(crate) const DEVICE_ATTRIBUTE: &[u8] = b"trusted.mosix.device";

/// Asks home for the device of the served descriptor behind a link in `/proc`. The caller must be root. `None`: the guest has closed
/// the file.
#[must_use]
pub fn device_at_home(link: &Path) -> Option<u64> {
    let mut value = [0; 8];
    (rustix::fs::getxattr(link, DEVICE_ATTRIBUTE, &mut value).ok()? == value.len()).then(|| u64::from_le_bytes(value))
}
