//! The jobs of one user and session share a connection to each node, and the guest shim at its other end.
//!
//! ```text
//! session's shim                                  guest shim
//!  | -- TLS connection: Shared -------------------> |  once
//!  | -- stream: SharedOffer, then the offer ------> |  for each job; it becomes the job's link
//!  | <- further streams about that job -----------> |  while the link is open
//! ```
//!
//! Memory and packets have their own connections: they must not delay the messages of other jobs.

mod multiplexer;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use mosix_protocol::peer::Opening;
use mosix_protocol::streams::{self, agrees};
use mosix_protocol::subject::Subject;
use mosix_wire::frame;
use mosix_wire::tls::{PeerName, Stream};
pub use multiplexer::Substream;
use multiplexer::{Mode, Multiplexer, Timeouts, User};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{Mutex, mpsc};

use crate::Node;
use crate::pulse::Pulse;

/// Home closes a connection that has had no job for this time.
const IDLE_TIMEOUT: Duration = Duration::from_secs(2);
/// A node that shares no connections is asked again after this time.
const REFUSAL_TIME: Duration = Duration::from_secs(10);

/// A byte stream to another node, or to another process of this one.
pub trait Connection: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Connection for T {}

/// A stream that the other end of a shared connection has opened.
pub struct Incoming {
    /// Its [`Opening`] is still unread.
    pub stream: Substream,
    /// The other end.
    pub peer: PeerName,
    connection: Rc<Multiplexer>,
}

/// While this exists, the streams about a group use a shared connection.
pub struct Route {
    connection: Rc<Multiplexer>,
    _hold: User,
}

/// What home knows of the connection for one burst and node.
#[derive(Default)]
struct Burst {
    connection: Weak<Multiplexer>,
    refused: Option<Instant>,
    /// The last failure to connect, for the jobs that have waited for that attempt.
    failed: Option<(Instant, String)>,
}

impl Burst {
    fn is_refused(&self) -> bool {
        self.refused.is_some_and(|at| at.elapsed() < REFUSAL_TIME)
    }
}

/// A node, and the number of a burst or group.
type Key = (String, u64);

/// The shared connections of a shim. Entries that have ended are removed whenever one is added.
pub struct SharedConnections {
    bursts: RefCell<BTreeMap<Key, Rc<Mutex<Burst>>>>,
    routes: RefCell<BTreeMap<Key, Weak<Route>>>,
    /// Bounded by the number of streams.
    incoming: (mpsc::UnboundedSender<Incoming>, Mutex<mpsc::UnboundedReceiver<Incoming>>),
}

impl SharedConnections {
    pub(crate) fn new() -> Self {
        let (sender, receiver) = mpsc::unbounded_channel();
        Self { bursts: RefCell::default(), routes: RefCell::default(), incoming: (sender, Mutex::new(receiver)) }
    }

    /// Waits for the next stream of any shared connection.
    pub async fn accept(&self) -> Option<Incoming> {
        self.incoming.1.lock().await.recv().await
    }

    /// Answers an [`Opening::SharedOffer`].
    ///
    /// # Errors
    /// Home has closed the stream.
    pub async fn accept_offer(&self, offer: &mut Incoming, group: u64) -> Result<Rc<Route>> {
        frame::write_frame(&mut offer.stream, &true).await?;
        Ok(self.add_route(&offer.peer.name, group, offer.connection.clone()))
    }

    /// The heartbeat for the link of `group` with `member`: that of their shared connection, or else a new one.
    pub fn pulse(&self, member: &str, group: u64) -> Pulse {
        let route = self.routes.borrow().get(&(member.to_owned(), group)).and_then(Weak::upgrade);
        route.map(|route| route.connection.pulse.clone()).unwrap_or_default()
    }

    /// The group is offered to `member` again, and may get another shim there.
    pub fn remove_route(&self, member: &str, group: u64) {
        self.routes.borrow_mut().remove(&(member.to_owned(), group));
    }

    fn add_route(&self, member: &str, group: u64, connection: Rc<Multiplexer>) -> Rc<Route> {
        let (route, mut routes) = (Rc::new(Route { _hold: connection.hold(), connection }), self.routes.borrow_mut());
        routes.retain(|_, route| route.strong_count() > 0);
        routes.insert((member.to_owned(), group), Rc::downgrade(&route));
        route
    }

    fn burst(&self, member: &str, number: u64) -> Rc<Mutex<Burst>> {
        let mut bursts = self.bursts.borrow_mut();
        let has_ended = |burst: &Burst| burst.connection.strong_count() == 0 && !burst.is_refused();
        bursts.retain(|_, burst| Rc::strong_count(burst) > 1 || !burst.try_lock().is_ok_and(|burst| has_ended(&burst)));
        bursts.entry((member.to_owned(), number)).or_default().clone()
    }

    fn stream_about(&self, member: &str, opening: &Opening) -> Option<Substream> {
        let Subject::Group(group) = Subject::of(opening)? else { return None };
        let route = self.routes.borrow().get(&(member.to_owned(), group))?.upgrade()?;
        route.connection.open()
    }
}

/// Opens a stream about a group, on its shared connection if it has one.
///
/// # Errors
/// The member cannot be reached.
pub async fn open(node: &Node, member: &str, opening: &Opening) -> Result<Box<dyn Connection>> {
    let Some(mut stream) = node.shared_connections.stream_about(member, opening) else {
        return Ok(Box::new(streams::open(&node.tls, member, node.config.connect_timeout(), opening).await?));
    };
    frame::write_frame(&mut stream, opening).await?;
    Ok(Box::new(stream))
}

/// As [`open`], and waits for the answer `true`.
///
/// # Errors
/// The member cannot be reached, or refuses.
pub async fn ask(node: &Node, member: &str, opening: &Opening) -> Result<Box<dyn Connection>> {
    let mut stream = open(node, member, opening).await?;
    agrees(&mut stream, node.config.connect_timeout()).await?;
    Ok(stream)
}

/// Opens the stream for the offer of `group`, a job of `burst`. `connect` reaches a new shim of `target`. `None`: the job needs its own connection.
///
/// # Errors
/// Those of `connect`.
pub async fn open_offer(
    node: &Node,
    target: PeerName,
    (burst, group): (u64, u64),
    connect: impl Future<Output = Result<Stream>>,
) -> Result<Option<(Substream, Rc<Route>)>> {
    let limit = node.config.connect_timeout();
    let offer = async |connection: Option<Rc<Multiplexer>>| {
        let mut stream = connection.as_ref()?.open()?;
        frame::write_frame(&mut stream, &Opening::SharedOffer { group }).await.ok()?;
        agrees(&mut stream, limit).await.ok()?;
        Some((stream, node.shared_connections.add_route(&target.name, group, connection?)))
    };
    let (burst, begun) = (node.shared_connections.burst(&target.name, burst), Instant::now());
    let known = burst.lock().await.connection.clone();
    if let Some(opened) = offer(known.upgrade()).await {
        return Ok(Some(opened));
    }
    let mut burst = burst.lock().await;
    if let Some((_, why)) = burst.failed.as_ref().filter(|(at, _)| *at > begun) {
        bail!("{why}");
    }
    // Another job may have connected meanwhile.
    if (burst.connection.ptr_eq(&known) || burst.connection.strong_count() == 0) && !burst.is_refused() {
        let mut stream = connect.await.inspect_err(|error| burst.failed = Some((Instant::now(), format!("{error:#}"))))?;
        let is_accepted = frame::write_frame(&mut stream, &Opening::Shared).await.is_ok() && agrees(&mut stream, limit).await.is_ok();
        burst.refused = (!is_accepted).then(Instant::now);
        burst.connection = if is_accepted { start(node, stream, target.clone(), Mode::Client, IDLE_TIMEOUT) } else { Weak::new() };
    }
    let connection = burst.connection.upgrade();
    drop(burst);
    Ok(offer(connection).await)
}

/// Answers an [`Opening::Shared`], and serves the connection in the background.
///
/// # Errors
/// Home has closed it.
pub async fn serve(node: &Node, mut stream: Stream, home: PeerName) -> Result<()> {
    frame::write_frame(&mut stream, &true).await?;
    // Home closes first, unless it is lost.
    start(node, stream, home, Mode::Server, 2 * IDLE_TIMEOUT + node.config.connect_timeout());
    Ok(())
}

fn start(node: &Node, stream: Stream, peer: PeerName, mode: Mode, idle: Duration) -> Weak<Multiplexer> {
    let (incoming, name, needed) = (node.shared_connections.incoming.0.clone(), peer.name.clone(), node.needed.clone());
    let timeouts = Timeouts { idle, lease: node.config.lease().guest() };
    let (connection, running) = Multiplexer::new(Box::new(stream), mode, timeouts, move |connection, stream| {
        // The receiver lives as long as the shim.
        let _ = incoming.send(Incoming { stream, peer: peer.clone(), connection: connection.clone() });
    });
    tokio::task::spawn_local(async move {
        if let Err(error) = running.await {
            tracing::warn!("the connection to {name} for the jobs of a session is lost: {error}");
        }
        drop(needed);
    });
    Rc::downgrade(&connection)
}
