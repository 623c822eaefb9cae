//! Ways out of an identity namespace that do not lead home.
//!
//! All packets of a guest go home, and on from there. For those to another member of the cluster, or to another guest of the same home, that is a detour. So once a guest
//! says more than a few words to one of them, its holder opens a *direct way* ([`Identity::next_peer`], [`Identity::bypass`]), and the relay to home gives what is for that peer to it.
//! Home knows nothing of it and need not: whenever a direct way ends, however that happens, packets go by way of home again.
//!
//! Members are known by their addresses, and each pair of one of them and one of home's has a direct way of its own. Guests are all at their home's addresses, so home is asked who has the other end of a connection, now and then, when there is much to
//! be carried; the other guest learns of it from the packets that come. A new connection always begins by way of home: who answers there may be another one than before.
//!
//! Before the guest moves all direct ways are left in order ([`Identity::leave_bypasses`]): the peers send everything to home first, where it waits.

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use antidote::{Mutex, MutexGuard};
use mosix_ebpf::steering::{Address, Socket};
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, watch};

use crate::fast::Fast;
use crate::flow::{address, ip};
use crate::frame::{Seen, TCP, UDP};
use crate::wire;
use crate::{Flow, Identity};

/// After so many frames by way of home a direct way is worth its making.
const WORDS: u32 = 32;
/// From the first attempt to get one to the second; after each it is twice as long.
const RETRY: Duration = Duration::from_millis(250);
/// But not longer than this.
const LONGEST_RETRY: Duration = Duration::from_secs(60);
/// Connections to other guests that are known at a time. If there are more, all are learnt anew.
const MOST_CONNECTIONS: usize = 4096;
/// So much waits for a stream. What comes then is lost, as on any wire that is too narrow.
const MOST_BYTES: usize = 8 << 20;

/// To whom a guest has a direct way.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Peer {
    /// A member, to whom a [`crate::Shortcut`] leads from one address of home to one of its own.
    Member {
        /// Home's address, by which the guest is known there.
        home: IpAddr,
        /// The member's.
        member: IpAddr,
    },
    /// Another guest of the same home.
    Guest(Place),
}

/// Where home has a guest.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Place {
    /// Name of the member that holds it.
    pub node: String,
    /// The guest's group.
    pub group: u64,
    /// Number of its move there.
    pub epoch: u32,
}

/// What is known of them in one namespace.
pub(crate) struct Exits {
    /// Home's addresses, while there may be direct ways.
    pub(crate) home: watch::Sender<Option<Vec<Address>>>,
    /// To whom one is wanted.
    wanted: watch::Sender<Option<Peer>>,
    ways: Mutex<Ways>,
}

#[derive(Default)]
struct Ways {
    to: HashMap<Peer, Way>,
    members: HashSet<Address>,
    /// What is sent to other guests of the same home, by the socket that it is for.
    connections: HashMap<Socket, Place>,
    /// Connections of which nothing is known.
    strange: Way,
    question: Option<Socket>,
    /// What has begun on direct ways, until home is told: connections of TCP, and ports of UDP.
    begun: Vec<Socket>,
    /// Ports of UDP of which home knows.
    known: HashSet<u16>,
}

/// The way to one peer.
struct Way {
    direct: Option<Arc<Outbox>>,
    /// That went by way of home since a direct one was wanted.
    frames: u32,
    /// When one was wanted, and for how long none will be.
    wanted: Option<Instant>,
    pause: Duration,
}

impl Default for Way {
    fn default() -> Self {
        Self { direct: None, frames: 0, wanted: None, pause: RETRY }
    }
}

impl Way {
    /// Another frame takes the way over home; true if that should change.
    fn is_busy(&mut self) -> bool {
        self.frames += 1;
        if self.frames < WORDS || self.wanted.is_some_and(|wanted| wanted.elapsed() < self.pause) {
            return false;
        }
        (self.frames, self.wanted) = (0, Some(Instant::now()));
        true
    }
}

impl Ways {
    /// To whom something goes for which there may be a direct way.
    fn peer(&mut self, seen: &Seen, home: &[Address]) -> Option<Peer> {
        let socket = &seen.socket;
        if self.members.contains(&socket.local) && home.contains(&socket.remote) {
            return Some(Peer::Member { home: ip(&socket.remote), member: ip(&socket.local) });
        }
        if seen.begins() {
            self.connections.remove(socket);
            return None;
        }
        if let Some(place) = self.connections.get(socket) {
            return Some(Peer::Guest(place.clone()));
        }
        let is_at_home = socket.local.is_loopback() || home.contains(&socket.local);
        if is_at_home && self.strange.is_busy() {
            self.question = Some(*socket);
        }
        None
    }

    /// This takes a direct way. Home must know of the guest's socket, for answers come there when the way has ended.
    fn introduce(&mut self, seen: &Seen) {
        let own = seen.socket.peer();
        if seen.is_opening() || own.protocol == UDP && own.local_port != 0 && self.known.insert(own.local_port) {
            self.begun.push(own);
        }
    }

    /// What is for this socket is for the guest that is there.
    fn learn(&mut self, socket: Socket, place: &Place) {
        if self.connections.get(&socket) == Some(place) {
            return;
        }
        if self.connections.len().max(self.to.len()) >= MOST_CONNECTIONS {
            self.connections.clear();
            // Guests move on, and members do not.
            self.to.retain(|peer, way| way.direct.is_some() || matches!(peer, Peer::Member { .. }));
        }
        self.connections.insert(socket, place.clone());
        self.to.entry(Peer::Guest(place.clone())).or_default();
    }
}

impl Exits {
    pub(crate) fn new() -> Self {
        Self { home: watch::Sender::new(None), wanted: watch::Sender::new(None), ways: Mutex::default() }
    }

    /// Takes a frame for which there is a direct way.
    pub(crate) fn takes(&self, frame: &[u8]) -> bool {
        let home = self.home.borrow();
        let (Some(home), Some(seen)) = (&*home, Seen::of(frame)) else { return false };
        let mut ways = self.ways();
        let Some(peer) = ways.peer(&seen, home) else { return false };
        let way = ways.to.entry(peer.clone()).or_default();
        if let Some(outbox) = &way.direct {
            outbox.put(frame);
            ways.introduce(&seen);
            return true;
        }
        if way.is_busy() {
            way.pause = (way.pause * 2).min(LONGEST_RETRY);
            self.wanted.send_replace(Some(peer));
        }
        false
    }

    /// Home is to be asked who has the other end of this.
    pub(crate) fn question(&self) -> Option<Flow> {
        Flow::of(&self.ways().question.take()?)
    }

    /// Home is to be told that the guest speaks by these.
    pub(crate) fn begun(&self) -> Vec<Flow> {
        self.ways().begun.drain(..).filter_map(|socket| Flow::of(&socket)).collect()
    }

    /// Home has answered.
    pub(crate) fn answered(&self, flow: &Flow, place: Place) {
        if let Ok(socket) = flow.key() {
            self.ways().learn(socket, &place);
        }
    }

    /// A frame has come directly from this peer, who gets the answers as well. False if it is not for the peer to send it.
    pub(crate) fn admits(&self, peer: &Peer, frame: &[u8]) -> bool {
        let Some(Seen { socket, .. }) = Seen::of(frame) else { return false };
        let place = match peer {
            Peer::Member { home, member } => return (socket.remote, socket.local) == (address(*member), address(*home)),
            Peer::Guest(place) => place,
        };
        let mut ways = self.ways();
        if matches!(socket.protocol, TCP | UDP) {
            ways.learn(socket.peer(), place);
        } else {
            // Maybe an error, because something came to a port that is that guest's no more.
            ways.connections.retain(|_, other| other != place);
        }
        true
    }

    /// From now on frames for the peer go there; false if they have another direct way.
    pub(crate) fn open(&self, peer: &Peer, outbox: &Arc<Outbox>) -> bool {
        let mut ways = self.ways();
        let way = ways.to.entry(peer.clone()).or_default();
        let is_free = way.direct.is_none();
        way.direct.get_or_insert_with(|| outbox.clone());
        is_free
    }

    /// They go by way of home again.
    pub(crate) fn close(&self, peer: &Peer, outbox: &Arc<Outbox>) {
        if let Some(way) = self.ways().to.get_mut(peer) {
            way.direct.take_if(|other| Arc::ptr_eq(other, outbox));
        }
    }

    fn ways(&self) -> MutexGuard<'_, Ways> {
        self.ways.lock()
    }
}

impl Identity {
    /// From now on there may be direct ways: to other guests of the same home, and to members with these addresses for what the guest sends from those of its home.
    pub fn allow_bypasses(&self, home: impl IntoIterator<Item = IpAddr>, members: impl IntoIterator<Item = IpAddr>) {
        *self.exits.ways() = Ways { members: members.into_iter().map(address).collect(), ..Ways::default() };
        self.exits.home.send_replace(Some(home.into_iter().map(address).collect()));
    }

    /// Whether there may be.
    #[must_use]
    pub fn allows_bypasses(&self) -> bool {
        self.exits.home.borrow().is_some()
    }

    /// All packets go by way of home again. Resolves when nothing is under way elsewhere.
    pub async fn leave_bypasses(&self) {
        self.exits.home.send_replace(None);
        // Each has one of its receivers.
        self.exits.home.closed().await;
    }

    /// The next one to whom a direct way would be good.
    pub async fn next_peer(&self) -> Peer {
        let mut wanted = self.exits.wanted.subscribe();
        loop {
            // The sender lives as long as this, so there is no error.
            let _sender_lives = wanted.changed().await;
            if let Some(peer) = wanted.borrow_and_update().clone() {
                return peer;
            }
        }
    }
}

/// Frames that wait for a stream.
#[derive(Default)]
pub(crate) struct Outbox {
    frames: Mutex<Vec<u8>>,
    filled: Notify,
    /// Those that follow may go beside it.
    fast: Option<Arc<Fast>>,
}

impl Outbox {
    pub(crate) fn beside(fast: Arc<Fast>) -> Self {
        Self { fast: Some(fast), ..Self::default() }
    }

    fn put(&self, frame: &[u8]) {
        self.fast.iter().for_each(|fast| fast.board(frame));
        let mut frames = self.frames();
        if frames.len() + frame.len() <= MOST_BYTES {
            frames.extend(wire::frame_header(frame.len()));
            frames.extend(frame);
            self.filled.notify_one();
        }
    }

    /// Resolves when there is something.
    pub(crate) async fn filled(&self) {
        self.filled.notified().await;
    }

    /// Exchanges all that waits for an empty buffer.
    pub(crate) fn take(&self, batch: &mut Vec<u8>) {
        batch.clear();
        std::mem::swap(batch, &mut *self.frames());
    }

    fn frames(&self) -> MutexGuard<'_, Vec<u8>> {
        self.frames.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::frame::tests::frame;

    const TCP: u8 = 6;
    const SYN: u8 = 2;

    /// A guest that talks to another one at `10.0.0.1`, where both are at home; and who that is.
    fn exits() -> (Exits, Place) {
        let (exits, place) = (Exits::new(), Place { node: "ws2".to_owned(), group: 7, epoch: 1 });
        exits.home.send_replace(Seen::of(&frame(4, TCP, 0)).map(|seen| vec![seen.socket.local]));
        (exits, place)
    }

    #[test]
    fn a_new_connection_begins_by_way_of_home() {
        let (exits, place) = exits();
        let (peer, outbox) = (Peer::Guest(place.clone()), Arc::default());
        assert!(exits.open(&peer, &outbox) && !exits.open(&peer, &Arc::default()));
        assert!(!exits.takes(&frame(4, TCP, 0)), "nobody has said who is there");
        // The other guest says something in this connection.
        let mut answer = frame(4, TCP, 0);
        answer[44..48].copy_from_slice(&[3, 4, 1, 2]);
        assert!(exits.admits(&peer, &answer));
        assert!(exits.takes(&frame(4, TCP, 0)));
        assert!(!exits.takes(&frame(4, TCP, SYN)) && !exits.takes(&frame(4, TCP, 0)));
        let mut sent = Vec::new();
        outbox.take(&mut sent);
        assert_eq!(sent.len(), 4 + answer.len());
    }

    #[test]
    fn home_is_asked_about_much_talk_only() {
        let (exits, place) = exits();
        (1..WORDS).for_each(|_| assert!(!exits.takes(&frame(4, TCP, 0)) && exits.question().is_none()));
        exits.takes(&frame(4, TCP, 0));
        let flow = exits.question().unwrap();
        assert_eq!((flow.local.port(), exits.question()), (772, None));
        exits.answered(&flow, place.clone());
        (0..WORDS).for_each(|_| assert!(!exits.takes(&frame(4, TCP, 0))));
        assert_eq!(*exits.wanted.borrow(), Some(Peer::Guest(place)));
        // While it moves nothing leaves but to home.
        exits.home.send_replace(None);
        assert!(!exits.takes(&frame(4, TCP, 0)));
    }
}
