//! A daemon of version 0.1.0 has the node when the service manager starts this one after an upgrade: it is asked to make room, and stays for its processes.

use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use mosix_wire::control::{MAX_LINE_BYTES, Reply, Request};
use nix::sys::socket::getsockopt;
use nix::sys::socket::sockopt::PeerCredentials;

/// For the older one, which waits for moves to end.
const PATIENCE: Duration = Duration::from_secs(120);

/// What became of the older daemon.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Older {
    /// There is none.
    None,
    /// It makes room, and takes it back if this daemon does not come up.
    Leaves {
        /// Its number.
        pid: i32,
    },
    /// It is the service again, and this one is not needed.
    Stays,
}

/// Where the daemon of this service answers, whatever its configuration says.
fn address() -> PathBuf {
    let groups = std::fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let unit = groups.lines().find_map(|line| line.strip_prefix("0::")?.rsplit('/').next()).unwrap_or_default();
    Path::new("/run/mosix").join(format!("service-{unit}.sock"))
}

/// Asks it; who is not `able` to take over only tells that it was started.
///
/// # Errors
/// It goes on, for a reason that it gives.
pub(crate) fn take_over(able: bool) -> Result<Older> {
    let Ok(mut stream) = UnixStream::connect(address()) else { return Ok(Older::None) };
    let pid = getsockopt(&stream, PeerCredentials).context("cannot identify the process at the control socket")?.pid();
    stream.set_read_timeout(Some(PATIENCE))?;
    let mut line = serde_json::to_vec(&Request::TakeOver { able })?;
    line.push(b'\n');
    stream.write_all(&line).context("the old mosixd does not listen")?;
    line.clear();
    BufReader::new(stream.take(MAX_LINE_BYTES as u64)).read_until(b'\n', &mut line).context("the old mosixd does not answer")?;
    match serde_json::from_slice(&line).context("the old mosixd does not answer")? {
        Reply::Done => {
            // It leads to this daemon from now on, which needs no such address.
            let _ = std::fs::remove_file(address());
            Ok(Older::Leaves { pid })
        }
        Reply::Stays => Ok(Older::Stays),
        Reply::Error { message, .. } => bail!("the old mosixd keeps running: {message}"),
        other => bail!("the old mosixd keeps running, and sent an unexpected answer: {other:?}"),
    }
}
