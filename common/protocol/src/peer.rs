//! Messages between nodes, and the specification of the streams that carry them.
//!
//! # Streams
//!
//! All streams are TLS connections on which both certificates are checked (`mosix_wire::tls`). The connecting node first sends one
//! [`Opening`]. `mosix-shim` accepts all streams. It relays those that carry no process (`Record`, `Pair`, `Affinities`) to `mosixd`, and closes
//! them if `mosixd` does not run. Both nodes have the same [protocol number](mosix_wire::frame::PROTOCOL_VERSION); [`crate::unnumbered`] has the
//! streams that work without.
//!
//! The connecting node says before the handshake which group a stream is about ([`crate::subject`]), and the shim with the port passes the
//! connection on to the shim of that group.
//!
//! The streams of a burst's jobs are parts of one such connection (`Opening::Shared`, `mosix_runtime::shared_connections`). The offer of
//! such a job may describe it for execution at the destination ([`crate::placement`]); it then has no body stream.
//!
//! Streams about a group outlive their TCP connections (`mosix_wire::transport`). Below, a stream is *lost* when that has failed, too.
//!
//! * *Group stream* (`Opening::Offer`): home connects to the node that is to hold the group, once for each epoch. The stream first carries
//!   the commit protocol; the module text of `mosix_commit` specifies the order of its messages. Then it carries the traffic
//!   between home and the guest: the agent's own messages, in both directions, wrapped in `Agent`. If the stream is lost before the commit,
//!   the move is aborted. If it is lost later, the holder kills the guest, since a guest must not do anything that its home does not see.
//! * *Body stream* (`Opening::Body`): the node that holds the body connects to the target. Only the source named in the offer may do so.
//!   `mosix-transfer` describes the format. If the stream is lost, the move is aborted.
//! * *Page streams* (`Opening::PostCopy`): before it freezes a fast writer, the source opens two more streams to the target, which answers each with a
//!   `Result<(), String>`.
//!   The target then sends [`PageRequest`]s, gets one frame of `mosix_pages::wire` for each, and closes the streams when it needs no more.
//! * *Tunnel* (`Opening::Tunnel`): if the group has sockets, home connects to the node that is to hold it. Network frames follow
//!   ([`mosix_network`]). Home reconnects after a loss. The tunnel carries nothing while the group is frozen.
//! * *Direct connection* (`Opening::Direct`): the holder of a guest connects to a third node, so that packets need not go through home. The
//!   guest exchanges much traffic with processes of that node, or with a guest there that has the same home. The third node first asks home
//!   to confirm the holder (`Opening::Vouch`). Home answers `true`, and closes that stream when the guest has moved on or ended. Then the
//!   third node answers `true`, too, and network frames follow. Either stream may be closed or refused at any time; packets then go through
//!   home.
//! * *Peer channel* (`Opening::Bridge`): a guest writes to a pipe or Unix socket that another guest reads. On home's order (`Join`), the
//!   writer's holder connects to the reader's holder. That answers `true`, and [`OnBridge`] messages follow. The reader gets none of the
//!   data before home has informed its holder, too (`Open`). Either end may close the stream at any time; undelivered and later data then
//!   goes through home (`peer_channel.rs` of `mosix-holder`).
//! * *Split stream* (`Opening::Part`): one process of a group, with its descendants, is to become a group of its own. Home connects to the
//!   holder, which answers `Part`. Then the stream is the group stream of the new group, which that node holds and home moves. After the
//!   new group has left, events that concern the rest of the old group use the old group's stream: `PartEnded`, `PartSignal`
//!   (`split.rs` of `mosix-holder` and of `mosix-home`).
//! * *Outcome query* (`Opening::NeverRan`): if a group stream breaks between commit and answer, home connects again and asks whether the
//!   copy was dropped before it ran. The answer is `true`; otherwise the stream is closed.
//! * *File stream* (`Opening::Files`): if a guest has files that stay at home, the node that holds it, or is to hold it, connects to home.
//!   `mosix_files::protocol` follows; the holder's shim only relays it to and from the agent. Loss of this stream counts as loss of home.
//! * *File check* (`Opening::CompareFiles`): before the holder of a group copies it, it asks the target whether the group will find its files
//!   there. The target also sends the build IDs or hashes of mapped files.
//! * *Group stream with a tree comparison* (`Opening::Trees`): before the offer, home asks the target which of home's folder trees it has itself. The
//!   target answers a [`TreeMark`] for each. Home serves the other trees by the file stream, and says so in the offer ([`AfterTrees::Offer`]).
//! * *Settings stream* (`Opening::Settings`): home connects to the holder of a guest. Both report changed settings of its processes, such as nice
//!   value and limits ([`Settings`], [`SettingsNews`]). Either end may close it: then changes are applied after the next move.
//! * *Open files stream* (`Opening::OpenFiles`): home connects to the holder of a guest, and names files that it had open when it left. The holder
//!   answers with those that the guest has closed since, as `Vec<(i32, i32)>`, each time when there are some.
//! * *Used files stream* (`Opening::OpenFiles` without files): for each `true` from home, the holder sends a `Vec` of [`UsedFiles`].
//! * *Process stream* (`Opening::Processes`): home connects to the node that is to hold a group, and reports other processes of home
//!   ([`crate::agent::ProcessNews`]). The holder answers each report ([`ProcessReply::Taken`]); home commits the move after the first answer. The holder also
//!   reports signals that the guest sends to these processes.
//! * *Recall* (`Opening::Recall`): the holder asks home to take a guest back that waits in a system call.
//! * *New root* (`Opening::NeedsRoot`): the holder asks home to make an orphan the root of a guest.
//! * *Kill stream* (`Opening::Kills`): home answers `true`. The holder then sends each [`crate::agent::kill::Kill`] of the guest, and home answers
//!   it.
//! * *Load query* (`Opening::Record`): the answer is the node's load record. An [`AdvanceRequest`] may follow.
//! * *Affinities* (`Opening::Affinities`): home tells a holder what users want of the place of its guests. The answer is `true`.
//! * *Compatibility check* (`Opening::Pair`): finds incompatibilities between the two nodes.
//!
//! # Freezing a guest for a hop
//!
//! The guest runs while its memory is copied, and home continues to send it signals and input. Before the holder stops the guest, it sends
//! `Freezing`. Home answers `Quiet` and holds back its orders from then on. Orders that were in transit until `Quiet` are returned before
//! `Dumped` (`Late`).
//!
//! Packets are held back later than orders; otherwise data just sent on the guest's connections would be cut off. Before `Freezing` the
//! holder sends `Settling`. Home answers `KeepsNew` and holds back new connections, and the guest accepts the pending ones. When the guest
//! is stopped, and the connections that it had closed have finished the TCP close, the holder sends `Still`. Home answers `KeepsPackets`.

mod advance;
mod beside;
mod group;
mod opening;

use std::time::Duration;

use serde::{Deserialize, Serialize};

pub use advance::{AdvanceAnswer, AdvanceRequest};
pub use beside::{ImageFrame, OnBridge, PageRequest, ProcessReply, Settings, SettingsNews, Trusted, UsedFiles};
pub use group::{Crossing, FromHolder, Offer, Part, PartSignal, Process, Share, ToHolder};
pub use opening::{AfterTrees, Digest, FileVersion, Inlet, Opening, PartOrder, TreeMark, Whom};

/// Maximum message size on these streams: an agent message with its wrapping.
pub const MAX_MESSAGE_BYTES: usize = crate::agent::MAX_MESSAGE_BYTES + 1024;

/// Files of a group whose end home is told of.
pub const MAX_WATCHED_FILES: usize = 256;

/// Timeout of a group stream. Home chooses it and sends it with the offer. Both ends must use the same value; otherwise a guest could
/// continue to run after home has given it up.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    ms: u64,
}

impl Lease {
    /// A shorter lease would lose guests on a busy machine; a longer one would keep the guests of a lost node for too long.
    pub const BOUNDS_MS: std::ops::RangeInclusive<u64> = 1_000..=600_000;

    /// Values out of bounds are clamped.
    pub fn new(ms: u64) -> Self {
        Self { ms: ms.clamp(*Self::BOUNDS_MS.start(), *Self::BOUNDS_MS.end()) }
    }

    /// Clamps a lease that was received from another node.
    pub fn checked(self) -> Self {
        Self::new(self.ms)
    }

    /// The holder kills the guest after this time without a message from home.
    pub fn guest(self) -> Duration {
        Duration::from_millis(self.ms)
    }

    /// The guest's agent ends the guest after this time without a message from the holder's shim, which then hangs and cannot kill the
    /// guest itself.
    pub fn agent(self) -> Duration {
        Duration::from_millis(self.ms + self.ms / 4)
    }

    /// Home considers the holder lost after this time. It is longer than the lease, so that no guest runs unseen.
    pub fn home(self) -> Duration {
        Duration::from_millis(self.ms + self.ms / 2)
    }

    /// Maximum interval between messages of each side.
    pub fn beat(self) -> Duration {
        Duration::from_millis(self.ms / 10)
    }
}

#[cfg(test)]
mod tests {
    use mosix_wire::frame::read_frame;
    use proptest::prelude::*;
    use serde::de::DeserializeOwned;

    use super::*;

    /// A whole frame is either a message or an error, and no more than the frame is read.
    async fn consume<T: DeserializeOwned>(body: &[u8]) {
        let bytes = [&(body.len() as u32).to_le_bytes()[..], body, b"next"].concat();
        let mut rest = bytes.as_slice();
        let _ = read_frame::<T>(&mut rest, MAX_MESSAGE_BYTES).await;
        assert_eq!(rest, b"next");
    }

    proptest! {
        // Small bytes are valid tags and lengths, and so get further.
        #[test]
        fn no_frame_makes_a_reader_panic(body in proptest::collection::vec(prop_oneof![4 => 0_u8..4, 2 => 0_u8..48, 1 => any::<u8>()], 1..200)) {
            tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(async {
                consume::<Opening>(&body).await;
                consume::<ToHolder>(&body).await;
                consume::<FromHolder>(&body).await;
                consume::<AdvanceRequest>(&body).await;
                consume::<OnBridge>(&body).await;
                consume::<ImageFrame>(&body).await;
                consume::<PageRequest>(&body).await;
                consume::<SettingsNews>(&body).await;
            });
        }
    }

    #[test]
    fn home_waits_longer_than_any_holder() {
        for ms in [0, 1_000, 10_000, u64::MAX] {
            let lease = Lease { ms }.checked();
            assert!(lease.home() > lease.agent() + lease.beat() && lease.guest() > 5 * lease.beat(), "{lease:?}");
            assert!(lease.agent() > lease.guest() + lease.beat(), "{lease:?}");
        }
    }
}
