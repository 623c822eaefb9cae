//! The shim's log under systemd. A shim runs outside of `mosixd`'s cgroup in order to outlive the service, so `journalctl -u mosixd` would not show its lines.
//! They are therefore sent with the journal's native protocol, as messages about that unit. Lines about a move carry its ID in a separate field: `journalctl
//! MOSIX_MOVE=ID`.

use std::io::{self, Write};
use std::os::unix::net::UnixDatagram;

use nix::sys::stat::fstat;
use tracing::{Level, Metadata};
use tracing_subscriber::fmt::MakeWriter;

const SOCKET: &str = "/run/systemd/journal/socket";
const UNIT: &str = "mosixd.service";

/// Connection to the journal.
pub(crate) struct Journal(UnixDatagram);

impl Journal {
    /// Connects to the journal. Returns `None` if, according to `JOURNAL_STREAM`, standard error is not connected to it.
    pub(crate) fn connect() -> Option<Self> {
        let stream = std::env::var("JOURNAL_STREAM").ok()?;
        let stderr = fstat(io::stderr()).ok()?;
        if stream != format!("{}:{}", stderr.st_dev, stderr.st_ino) {
            return None;
        }
        let socket = UnixDatagram::unbound().ok()?;
        socket.connect(SOCKET).ok()?;
        // A full journal must not stop moves.
        socket.set_nonblocking(true).ok()?;
        Some(Self(socket))
    }
}

impl<'a> MakeWriter<'a> for Journal {
    type Writer = Entry<'a>;

    fn make_writer(&'a self) -> Entry<'a> {
        Entry { socket: &self.0, priority: priority(Level::INFO) }
    }

    fn make_writer_for(&'a self, meta: &Metadata<'_>) -> Entry<'a> {
        Entry { socket: &self.0, priority: priority(*meta.level()) }
    }
}

/// Writer for one log line, which must be passed in a single `write`.
pub(crate) struct Entry<'a> {
    socket: &'a UnixDatagram,
    priority: u8,
}

impl Write for Entry<'_> {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.socket.send(&entry(line, self.priority))?;
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The syslog priority of a level.
fn priority(level: Level) -> u8 {
    match level {
        Level::ERROR => 3,
        Level::WARN => 4,
        Level::INFO => 6,
        _ => 7,
    }
}

/// ID of the move that a line is about. Such a line begins with the span of [`mosix_transfer::span`].
fn move_id(line: &[u8]) -> Option<&str> {
    let id = line.strip_prefix(b"move{id=")?.split(|byte| *byte == b'}').next()?;
    str::from_utf8(id).ok().filter(|id| !id.contains(char::is_control))
}

/// Builds a datagram of the journal's native protocol. The message is length-prefixed, because it may contain line breaks.
fn entry(line: &[u8], priority: u8) -> Vec<u8> {
    let message = line.strip_suffix(b"\n").unwrap_or(line);
    let id = move_id(line).map(|id| format!("MOSIX_MOVE={id}\n")).unwrap_or_default();
    let mut datagram = format!("PRIORITY={priority}\nSYSLOG_IDENTIFIER=mosix-shim\nOBJECT_SYSTEMD_UNIT={UNIT}\n{id}MESSAGE\n").into_bytes();
    datagram.extend((message.len() as u64).to_le_bytes());
    datagram.extend(message);
    datagram.push(b'\n');
    datagram
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use mosix_commit::MigrationId;

    use super::*;

    /// A log with the format of [`crate::start`], in memory.
    #[derive(Clone, Default)]
    struct Lines(Arc<Mutex<Vec<Vec<u8>>>>);

    impl Write for Lines {
        fn write(&mut self, line: &[u8]) -> io::Result<usize> {
            self.0.lock().unwrap().push(line.to_vec());
            Ok(line.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn a_message_may_have_several_lines() {
        let datagram = entry(b"a\nb\n", 6);
        let expected = b"PRIORITY=6\nSYSLOG_IDENTIFIER=mosix-shim\nOBJECT_SYSTEMD_UNIT=mosixd.service\nMESSAGE\n\x03\0\0\0\0\0\0\0a\nb\n";
        assert_eq!(datagram, expected);
    }
    #[test]
    fn lines_about_a_move_have_its_id_as_a_field() {
        let lines = Lines::default();
        let writer = lines.clone();
        let log = tracing_subscriber::fmt().with_ansi(false).without_time().with_level(false).with_writer(move || writer.clone());
        tracing::subscriber::with_default(log.finish(), || {
            let id = MigrationId { group: 0x5a, epoch: 2 };
            mosix_transfer::span(id).in_scope(|| tracing::info!(pid = 4711, "has come"));
            tracing::info!("move{{id=1}} is no move");
        });
        let lines = lines.0.lock().unwrap();
        assert!(String::from_utf8_lossy(&entry(&lines[0], 6)).contains("\nMOSIX_MOVE=5a-2\nMESSAGE\n"));
        assert_eq!(move_id(&lines[1]), None);
    }
}
