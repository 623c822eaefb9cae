//! A device of whose packets the kernel tells its programs where they go on to: it does so only of those that forward.

use std::fs::File;
use std::io::{self, Read as _};
use std::os::unix::fs::FileExt as _;

use crate::NetworkError;
use crate::tap::{Tap, set};

pub(crate) fn make() -> Result<Tap, NetworkError> {
    let born_so = Forwarding::begin().map_err(NetworkError::os("preparing a forwarding device"))?;
    let tap = Tap::make("mosix%d", None)?;
    drop(born_so);
    set(&format!("ipv4/conf/{}/forwarding", tap.name()), "1")?;
    Ok(tap)
}

/// As long as there is this, new interfaces forward IPv6. To change that afterwards makes the kernel forget all default routes that routers have told it, of all interfaces.
struct Forwarding {
    setting: File,
    former: Vec<u8>,
    _alone: File,
}

impl Forwarding {
    /// `None`: there is no IPv6.
    fn begin() -> io::Result<Option<Self>> {
        let open = |name: &str| File::options().read(true).write(true).open(format!("/proc/sys/net/ipv6/conf/default/{name}"));
        // Other daemons of this machine wait here. Only root can open this one, so that no user can hold them up.
        let alone = match open("stable_secret") {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            file => file?,
        };
        alone.lock()?;
        let mut setting = open("forwarding")?;
        let mut former = Vec::new();
        setting.read_to_end(&mut former)?;
        setting.write_all_at(b"1", 0)?;
        Ok(Some(Self { setting, former, _alone: alone }))
    }
}

impl Drop for Forwarding {
    fn drop(&mut self) {
        if let Err(error) = self.setting.write_all_at(&self.former, 0) {
            tracing::warn!("new interfaces of this machine now forward IPv6 (net.ipv6.conf.default.forwarding): {error}");
        }
    }
}
