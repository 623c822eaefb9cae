//! What the shim at the other end of a connection can do. Both ends send their set directly behind the hello, which costs no round trip.
//!
//! They agree on this exchange by ALPN. For a release without it, the protocol that it accepts implies the set.

use serde::{Deserialize, Serialize};

use crate::tls::Stream;

/// A part of the protocol that some release lacks. The value is its bit on the wire.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Capability {
    /// It compares directory trees and software before an offer, and gives guests home's root directory.
    Trees = 0,
    /// It compares the contents of mapped files.
    FileContents = 1,
    /// As a home, it takes a guest back for a held call, and names a new root.
    Recall = 2,
    /// As a home, it makes the kill(2) calls of guests.
    Kills = 3,
    /// It takes part in a post-copy.
    PostCopy = 4,
    /// The jobs of a burst can share a connection to it.
    SharedConnections = 5,
    /// As a holder, it sends signals in the name of their senders.
    SignalSenders = 6,
    /// As a home, it passes the resource usage of a guest to its ancestors.
    ResourceUsage = 7,
    /// As a holder, it reports the settings and the files of its guests.
    Reports = 8,
    /// As a holder, it freezes a guest on request.
    Freezing = 9,
    /// As a home, it connects guests to its name services.
    NameServices = 10,
    /// It reports and follows the stops and continuations of a guest's children.
    ChildStops = 11,
    /// As a holder, it delivers stamped input without asking home for changes of files.
    Stamps = 12,
    /// On a shared connection, a `Placement` precedes each offer.
    Placements = 13,
    /// As a holder, it delivers the answers of the file stream after the signals and input that a mark names.
    Marks = 14,
    /// The jobs on a shared connection can share an environment, and a `Sharing` follows each `Placement`.
    Environments = 15,
    /// As a holder, it gives a guest the root directory and the ID map of its container.
    Containers = 16,
}

/// A set of capabilities. The default is empty, and the bits of newer releases are ignored.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Capabilities(u64);

impl Capabilities {
    /// Those of this release.
    pub const OWN: Self = Self::up_to(Capability::Containers);
    /// Those of the releases that resume streams, and send no set.
    pub(crate) const IMPLIED: Self = Self::up_to(Capability::SharedConnections);
    /// Maximum size on the wire.
    pub(crate) const MAX_BYTES: usize = 10;

    const fn up_to(last: Capability) -> Self {
        Self((2 << last as u32) - 1)
    }

    /// Those of the peer. The set is empty unless the connection has a [subject](crate::subject).
    pub fn of(stream: &Stream) -> Self {
        stream.get_ref().0.peer_capabilities
    }

    /// Whether the set contains `capability`.
    pub fn has(self, capability: Capability) -> bool {
        self.0 >> capability as u32 & 1 == 1
    }
}
