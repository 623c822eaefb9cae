//! The protocol between `mosixd` and the shims of its node.
//!
//! `mosixd` measures, decides and answers users, and may end at any time. A shim has what must not end with it: stubs, channels, guests and the node's port.
//!
//! ```text
//! mosixd                                  shim
//!  | -- connects to its socket ------------> |   mosixd finds all shims in one folder
//!  | -- Hello ------------------------------> |
//!  | <-- Hello, Process..., Guest..., Ready - |   the state, then each change of it
//!  | <-- Departing, Expected ---------------- |   what is under way counts in the new ledger, too
//!  | -- Migrate, Wish, Evict, Figures ------> |
//!  | <-- Admit ------------------------------ |   may a guest come? Without an answer the shim asks the next mosixd
//!  | -- Admitted or Refused ----------------> |
//! ```
//!
//! Each line is one JSON message. Unknown fields are ignored and unknown messages skipped, so the two programs may be of different releases.
//! These messages are outside the protocol number, and only grow.
//!
//! The node's shim starts further ones for guests and for the login sessions of this home. `mosixd` talks to all alike.
//!
//! Connections of other nodes for `mosixd` arrive at the shim, which passes each on over a connection of its own, after an [`Introduction`].

mod error;
mod libraries;
mod lines;
mod messages;
mod places;
mod state;

pub use crate::agent::Stay;
pub use error::{Cause, MoveError};
pub use libraries::is_library;
pub use lines::{MAX_LINE_BYTES, Receiver, parse, send};
pub use messages::{Edition, FromShim, Hello, Introduction, ToShim, Took};
pub use places::{guests_dir, pid_of_socket, sessions_dir, shim_dir};
pub use state::{Guest, Moment, PostCopyEnd, Process};

#[cfg(test)]
mod tests {
    use std::io;
    use std::time::Duration;

    use mosix_api::control::{Downtime, Round};
    use proptest::prelude::*;
    use tokio::io::AsyncWriteExt;

    use super::*;

    #[tokio::test(flavor = "current_thread")]
    async fn messages_of_a_newer_version_are_skipped_and_unknown_fields_ignored() {
        let (ours, theirs) = tokio::net::UnixStream::pair().unwrap();
        let (reader, _writer) = ours.into_split();
        let (_reader, mut writer) = theirs.into_split();
        writer.write_all(b"{\"dance\":{\"id\":1}}\nnonsense\n{\"examine\":{\"id\":7,\"loudly\":true}}\n").await.unwrap();
        let mut receiver = Receiver::new(reader);
        assert!(matches!(receiver.next::<ToShim>().await.unwrap(), ToShim::Examine { id: 7 }));
        send(&mut writer, &ToShim::Retire).await.unwrap();
        assert!(matches!(receiver.next::<ToShim>().await.unwrap(), ToShim::Retire));
        writer.write_all(b"\"reti").await.unwrap();
        drop(writer);
        assert_eq!(receiver.next::<ToShim>().await.unwrap_err().kind(), io::ErrorKind::InvalidData);
        assert_eq!(receiver.next::<ToShim>().await.unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
    }

    #[test]
    fn a_cause_of_a_newer_version_is_a_failure() {
        let error: MoveError = parse(br#"{"why":"","cause":"phase_of_the_moon","is_transient":false}"#).unwrap();
        assert_eq!(error.cause, Cause::Failed);
    }

    #[test]
    fn a_moment_is_the_same_for_all_processes() {
        let then = Moment::ago(Duration::from_secs(2));
        let told: Moment = parse(&serde_json::to_vec(&then).unwrap()).unwrap();
        assert_eq!(told, then);
        assert!(told.elapsed() >= Duration::from_secs(2) && Moment::now() > told);
    }

    #[test]
    fn copying_is_no_work() {
        let rounds = vec![Round { bytes: 8 << 20, ms: 100.0 }, Round { bytes: 2 << 20, ms: 10.0 }, Round { bytes: 5000, ms: 0.001 }];
        let record = Downtime { precopy_ms: 4000.0, rounds, ..Downtime::default() };
        let took = Took::new(Duration::from_secs(5), 0.25, &record);
        assert_eq!(took, Took { still_s: 0.25, work_s: 0.75, link_bytes_per_s: Some(f64::from(2 << 20) * 100.0) });
    }

    proptest! {
        #[test]
        fn no_line_makes_it_panic(line in proptest::collection::vec(any::<u8>(), 0..300), cut in 0_usize..200) {
            let _ = parse::<FromShim>(&line);
            let _ = parse::<ToShim>(&line);
            let evict = serde_json::to_vec(&ToShim::Evict { group: Some(1), why: "x".into() }).unwrap();
            let _ = parse::<ToShim>(evict.get(..cut).unwrap_or(&evict));
        }
    }
}
