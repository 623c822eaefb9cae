//! The Unix sockets at which the C library looks up users, groups and hosts. Home connects a guest to them, so that they need no recall.

use std::path::Path;

use serde::{Deserialize, Serialize};

/// All nodes must agree on the indices: only add to the end.
const PATHS: [&str; 13] = [
    "/run/nscd/socket",
    "/run/nslcd/socket",
    "/var/lib/sss/pipes/nss",
    "/run/samba/winbindd/pipe",
    "/run/avahi-daemon/socket",
    "/run/systemd/resolve/io.systemd.Resolve",
    "/run/systemd/userdb/io.systemd.DropIn",
    "/run/systemd/userdb/io.systemd.DynamicUser",
    "/run/systemd/userdb/io.systemd.Home",
    "/run/systemd/userdb/io.systemd.Machine",
    "/run/systemd/userdb/io.systemd.Multiplexer",
    "/run/systemd/userdb/io.systemd.NameServiceSwitch",
    "/run/systemd/userdb/io.systemd.NamespaceResource",
];
/// The listeners of a guest have lower IDs.
const FIRST_LISTENER: u16 = 0xff00;

/// One of these sockets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct NameService(u8);

impl NameService {
    /// The one at this path. `/var/run` is a link to `/run`.
    pub fn at(path: &Path) -> Option<Self> {
        let path = path.strip_prefix("/var/run").map_or_else(|_| path.to_owned(), |rest| Path::new("/run").join(rest));
        (0..).zip(PATHS).find(|(_, known)| path == Path::new(known)).map(|(index, _)| Self(index))
    }

    /// `None`: only a newer release knows it.
    pub fn path(self) -> Option<&'static str> {
        PATHS.get(usize::from(self.0)).copied()
    }

    /// Its ID in [`ToAgent::Connect`](super::ToAgent::Connect).
    pub fn listener(self) -> u16 {
        FIRST_LISTENER + u16::from(self.0)
    }

    /// The inverse.
    pub fn of_listener(id: u16) -> Option<Self> {
        id.checked_sub(FIRST_LISTENER)?.try_into().ok().map(Self)
    }
}
