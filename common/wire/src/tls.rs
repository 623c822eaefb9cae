//! Connections on which both sides have proved which member they are.
//!
//! TLS 1.3 only. Both sides show a certificate; each must be signed by the cluster's authority. The one who connects
//! accepts only the very member that it wanted; the one who accepts takes the name from the certificate and looks it up
//! in the list of members. Then both exchange a [hello](crate::frame::exchange_hello), so that a node which the other
//! side refuses learns why in [`Tls::connect`] and not at its first request. Sessions are resumed as rustls does by
//! default; membership is checked on every connection nevertheless.
//!
//! A connection with a subject [outlives its TCP connection](crate::transport) if both nodes are [`Tls::resuming`]. They agree on that by ALPN.

use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use antidote::Mutex;
use rustls::client::{Resumption, WebPkiServerVerifier};
use rustls::crypto::{CryptoProvider, ring};
use rustls::server::{Acceptor, WebPkiClientVerifier};
use rustls::version::TLS13;
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use rustls_pki_types::{CertificateDer, ServerName};
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::{Instant, timeout_at};
use tokio_rustls::{LazyConfigAcceptor, TlsAcceptor, TlsConnector};
use webpki::EndEntityCert;

use crate::cluster::{Identity, Members, Roster, Source, keys};
use crate::frame::{self, FrameError};
use crate::join::Joining;
use crate::transport::{self, Patience, Role, SECRET_BYTES, Transport};

/// An authenticated, encrypted connection to a member. Split it with [`tokio::io::split`].
pub type Stream = tokio_rustls::TlsStream<Transport>;

/// Prepares the socket of each outgoing connection.
pub(crate) type Dialer = Arc<dyn Fn(&TcpSocket) + Send + Sync>;

/// The protocol (ALPN) of streams that are resumed. A client names it after the subject.
const RESUMED: &[u8] = b"mosix-resumed";
/// The protocol (ALPN) of connections that are [`frame::UNNUMBERED`].
const UNNUMBERED: &[u8] = b"mosix-unnumbered";
/// Label of the secret by which they are resumed (RFC 5705).
const SECRET_LABEL: &[u8] = b"EXPORTER-mosix-resumed";
/// Handshakes of one such connection: until its handshake is complete, a reset ends it.
const MAX_HANDSHAKES: usize = 3;

/// Why there is no connection. The stream, if there was one, is closed.
// Each message contains its cause. `r#source` keeps the cause out of the error chain, which would print it again.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// The node's own keys cannot be used.
    #[error("cannot use this node's certificate or key: {0}. Copy the node's bundle again")]
    Setup(String),
    /// The wanted peer is not in the list.
    #[error("{0} is not a member of this cluster. See members.toml for the names")]
    NoSuchMember(String),
    /// No TCP connection.
    #[error("cannot reach {member} at {address}: {source}. Is its daemon running?")]
    Unreachable {
        /// The wanted member.
        member: String,
        /// Its address.
        address: SocketAddr,
        /// The system's reason.
        r#source: io::Error,
    },
    /// It took too long.
    #[error("{peer} did not complete the connection within {after_ms} ms")]
    Timeout {
        /// Member name or address.
        peer: String,
        /// The limit.
        after_ms: u128,
    },
    /// TLS failed: wrong authority, wrong name, no certificate, not TLS at all, or the connection ended.
    #[error("{peer} {}: {source}", handshake_problem(r#source))]
    Handshake {
        /// Member name or address.
        peer: String,
        /// The library's reason.
        r#source: io::Error,
    },
    /// The peer's certificate is good but its name is not listed (a revoked member, or our list is old).
    #[error("a node with a certificate for {0:?} connected, but is not a member according to members.toml")]
    Stranger(String),
    /// The peer's certificate was replaced by a newer one.
    #[error("a node uses a revoked key of {0}. If it is that member, remove it from the cluster and let it join again")]
    Revoked(String),
    /// The hello failed.
    #[error("{peer}: {source}")]
    Hello {
        /// Member name or address.
        peer: String,
        /// What was wrong.
        r#source: FrameError,
    },
}

/// A connection that just ends says nothing about the peer's keys.
fn handshake_problem(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe | io::ErrorKind::UnexpectedEof => {
            "closed the connection, perhaps because it is overloaded or restarting"
        }
        _ => "did not prove that it is a member of this cluster",
    }
}

/// The member at the other end of an accepted connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerName {
    /// Member name, proved by its certificate.
    pub name: String,
    /// Its id.
    pub id: u32,
}

impl fmt::Display for PeerName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)
    }
}

/// Who has connected.
pub enum Accepted {
    /// A member.
    Member(Box<Stream>, PeerName),
    /// A member, by [`Tls::connect_unnumbered`].
    Unnumbered(Box<Stream>, PeerName),
    /// A node that wants to become a member.
    Joining(Box<Joining>),
}

/// Opens and accepts connections as one node. Cheap to clone. Shares the list of members with the [`Identity`] that it was made from.
#[derive(Clone)]
pub struct Tls {
    members: Roster,
    ends: Arc<Mutex<Ends>>,
    prepare: Dialer,
    /// `None`: no stream is resumed.
    patience: Option<Patience>,
    /// Counts the dropped streams that deliver their last bytes.
    closing: Arc<AtomicUsize>,
    /// Added to the time limit of a connection once the peer's kernel has accepted it.
    start_time: Duration,
}

/// Both ends of TLS, with one key of this node.
struct Ends {
    source: Source,
    connector: TlsConnector,
    acceptor: TlsAcceptor,
}

impl Ends {
    fn new(identity: &Identity) -> Result<Self, TlsError> {
        let provider = Arc::new(ring::default_provider());
        let mut roots = RootCertStore::empty();
        roots.add(identity.ca().clone()).map_err(setup)?;
        let roots = Arc::new(roots);
        Ok(Self {
            source: identity.source.clone(),
            connector: TlsConnector::from(Arc::new(client_config(identity, &provider, &roots)?)),
            acceptor: TlsAcceptor::from(Arc::new(server_config(identity, provider, roots)?)),
        })
    }
}

impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tls").field("members", &self.members).finish_non_exhaustive()
    }
}

impl Tls {
    /// Prepares both roles.
    ///
    /// # Errors
    /// [`TlsError::Setup`] if certificate and key do not fit together.
    pub fn new(identity: &Identity) -> Result<Self, TlsError> {
        Ok(Self {
            members: identity.roster().clone(),
            ends: Arc::new(Mutex::new(Ends::new(identity)?)),
            prepare: Arc::new(|_| ()),
            patience: None,
            closing: Arc::default(),
            start_time: Duration::ZERO,
        })
    }

    /// Those with this node's present key.
    fn ends(&self) -> (TlsConnector, TlsAcceptor) {
        let mut ends = self.ends.lock();
        if let Some(Ok(new)) = ends.source.reload().as_ref().map(Ends::new) {
            *ends = new;
        }
        (ends.connector.clone(), ends.acceptor.clone())
    }

    fn is_revoked(&self, name: &str, stream: &Stream) -> bool {
        let certificate = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
        self.members().is_revoked(name, certificate.map_or(0, keys::serial))
    }

    /// The same, with something to be done to the socket of each connection before it is made.
    #[must_use]
    pub fn preparing(self, prepare: impl Fn(&TcpSocket) + Send + Sync + 'static) -> Self {
        Self { prepare: Arc::new(prepare), ..self }
    }

    /// The same, resuming the connections that have a subject. This node's port must call [`transport::route`].
    #[must_use]
    pub fn resuming(self, patience: Patience) -> Self {
        Self { patience: Some(patience), ..self }
    }

    /// The same for connections whose handshake waits up to `start_time` for a new process on the peer.
    #[must_use]
    pub fn awaiting_start(self, start_time: Duration) -> Self {
        Self { start_time, ..self }
    }

    /// Whether a dropped stream still delivers its last bytes. They may be lost if the process ends now.
    pub fn is_closing(&self) -> bool {
        self.closing.load(Ordering::Relaxed) > 0
    }

    /// The members that this instance knows.
    pub fn members(&self) -> Arc<Members> {
        self.members.current()
    }

    /// Connects to `member` at its listed address; `timeout` bounds the whole.
    ///
    /// # Errors
    /// [`TlsError::NoSuchMember`], [`TlsError::Unreachable`], [`TlsError::Timeout`], [`TlsError::Handshake`] (also if
    /// another member answers at that address), [`TlsError::Hello`] (also if the peer refuses us).
    pub async fn connect(&self, member: &str, timeout: Duration) -> Result<Stream, TlsError> {
        self.connect_by(&self.ends().0, member, timeout).await
    }

    /// The same whatever the member's protocol number is: see [`frame::UNNUMBERED`].
    ///
    /// # Errors
    /// As [`Tls::connect`].
    pub async fn connect_unnumbered(&self, member: &str, timeout: Duration) -> Result<Stream, TlsError> {
        let mut config = ClientConfig::clone(self.ends().0.config());
        config.alpn_protocols = vec![UNNUMBERED.into()];
        self.connect_by(&TlsConnector::from(Arc::new(config)), member, timeout).await
    }

    /// As [`Tls::connect`], with a [subject](crate::subject), by which the other node chooses the process that accepts.
    ///
    /// # Errors
    /// As [`Tls::connect`].
    pub async fn connect_about(&self, subject: &str, member: &str, timeout: Duration) -> Result<Stream, TlsError> {
        let mut config = ClientConfig::clone(self.ends().0.config());
        config.alpn_protocols = [subject.as_bytes()].into_iter().chain(self.patience.map(|_| RESUMED)).map(Vec::from).collect();
        // That process does not know the sessions of others.
        config.resumption = Resumption::disabled();
        let (connector, began) = (TlsConnector::from(Arc::new(config)), Instant::now());
        for _ in 1..MAX_HANDSHAKES {
            match self.connect_by(&connector, member, timeout.saturating_sub(began.elapsed())).await {
                Err(TlsError::Handshake { source, .. } | TlsError::Unreachable { source, .. }) if is_reset(&source) => {}
                result => return result,
            }
        }
        self.connect_by(&connector, member, timeout.saturating_sub(began.elapsed())).await
    }

    async fn connect_by(&self, connector: &TlsConnector, member: &str, timeout: Duration) -> Result<Stream, TlsError> {
        let Some(address) = self.members().get(member).map(|known| known.address) else {
            return Err(TlsError::NoSuchMember(member.to_owned()));
        };
        let deadline = Instant::now() + timeout;
        let tcp = timeout_at(deadline, dial(&self.prepare, address))
            .await
            .map_err(|_| timed_out(member, timeout))?
            .map_err(|source| TlsError::Unreachable { member: member.to_owned(), address, source })?;
        let handshake = timeout_at(deadline + self.start_time, self.client(connector, tcp, member, address));
        handshake.await.map_err(|_| timed_out(member, timeout + self.start_time))?
    }

    async fn client(&self, connector: &TlsConnector, tcp: TcpStream, member: &str, address: SocketAddr) -> Result<Stream, TlsError> {
        let failed = |source| TlsError::Handshake { peer: member.to_owned(), source };
        let name = ServerName::try_from(member.to_owned()).map_err(|_| TlsError::NoSuchMember(member.to_owned()))?;
        let mut stream = Stream::Client(connector.connect(name, Transport::new(tcp).map_err(failed)?).await.map_err(failed)?);
        if self.is_revoked(member, &stream) {
            return Err(TlsError::Revoked(member.to_owned()));
        }
        self.resume_if_agreed(&stream, address).map_err(failed)?;
        hello(&mut stream, member, protocol_of(connector.config().alpn_protocols.iter().map(Vec::as_slice))).await?;
        Ok(stream)
    }

    /// `peer` is the port of the other node.
    fn resume_if_agreed(&self, stream: &Stream, peer: SocketAddr) -> io::Result<()> {
        let (transport, session) = stream.get_ref();
        let Some(patience) = self.patience.filter(|_| session.alpn_protocol() == Some(RESUMED)) else {
            return Ok(());
        };
        let (role, secret) = match stream {
            Stream::Client(stream) => (Role::Client, stream.get_ref().1.export_keying_material([0; SECRET_BYTES], SECRET_LABEL, None)),
            Stream::Server(stream) => (Role::Server, stream.get_ref().1.export_keying_material([0; SECRET_BYTES], SECRET_LABEL, None)),
        };
        let (secret, dialer, closing) = (secret.map_err(io::Error::other)?, self.prepare.clone(), self.closing.clone());
        transport.resume(transport::Resumption { role, secret, peer, dialer, patience, closing })
    }

    /// Completes a connection that came in; `timeout` bounds the whole, so that a silent stranger holds nothing for long.
    /// Run it in a task of its own, and bound the number of those.
    ///
    /// # Errors
    /// [`TlsError::Timeout`], [`TlsError::Handshake`], [`TlsError::Stranger`] (the peer is told), [`TlsError::Hello`].
    pub async fn accept(&self, tcp: TcpStream, timeout: Duration) -> Result<(Stream, PeerName), TlsError> {
        let from = tcp.peer_addr().map_or_else(|_| "a peer".to_owned(), |a| a.to_string());
        match self.accept_any(tcp, timeout).await? {
            Accepted::Member(stream, peer) => Ok((*stream, peer)),
            Accepted::Unnumbered(..) => Err(TlsError::Handshake { peer: from, source: io::Error::other("it names no protocol number") }),
            Accepted::Joining(_) => Err(TlsError::Handshake { peer: from, source: io::Error::other("the node is not a member yet") }),
        }
    }

    /// The same where nodes may also [join](crate::join).
    ///
    /// # Errors
    /// As [`Tls::accept`].
    pub async fn accept_any(&self, tcp: TcpStream, timeout: Duration) -> Result<Accepted, TlsError> {
        let from = tcp.peer_addr().map_or_else(|_| "a peer".to_owned(), |a| a.to_string());
        tokio::time::timeout(timeout, self.server(tcp, &from)).await.map_err(|_| timed_out(&from, timeout))?
    }

    async fn server(&self, tcp: TcpStream, from: &str) -> Result<Accepted, TlsError> {
        let failed = |source| TlsError::Handshake { peer: from.to_owned(), source };
        let address = tcp.peer_addr().map_err(failed)?;
        let start = LazyConfigAcceptor::new(Acceptor::default(), Transport::new(tcp).map_err(failed)?).await.map_err(failed)?;
        if Joining::asks(&start) {
            return Ok(Accepted::Joining(Box::new(Joining { start, from: address })));
        }
        let protocol = protocol_of(start.client_hello().alpn().into_iter().flatten());
        let mut config = self.ends().1.config().clone();
        if self.patience.is_some() && start.client_hello().alpn().is_some_and(|mut protocols| protocols.any(|name| name == RESUMED)) {
            let config = Arc::make_mut(&mut config);
            config.alpn_protocols = vec![RESUMED.into()];
            // A client that names a subject resumes no TLS session.
            config.send_tls13_tickets = 0;
        }
        let stream = start.into_stream(config).await.map_err(failed)?;
        let certificate = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
        let name = certificate.and_then(certified_name).unwrap_or_default();
        let mut stream = Stream::Server(stream);
        let is_revoked = self.is_revoked(&name, &stream);
        let Some((id, port)) = self.members().get(&name).filter(|_| !is_revoked).map(|member| (member.id, member.address)) else {
            // Best effort: the peer learns why it is refused. What it answers does not matter.
            let _ = frame::exchange_hello(&mut stream, protocol, false).await;
            let _ = stream.shutdown().await;
            return Err(if is_revoked { TlsError::Revoked(name) } else { TlsError::Stranger(name) });
        };
        let peer = PeerName { name, id };
        self.resume_if_agreed(&stream, port).map_err(failed)?;
        hello(&mut stream, &peer.name, protocol).await?;
        Ok(if protocol == frame::UNNUMBERED { Accepted::Unnumbered } else { Accepted::Member }(Box::new(stream), peer))
    }
}

pub(crate) async fn dial(prepare: &Dialer, address: SocketAddr) -> io::Result<TcpStream> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    prepare(&socket);
    socket.connect(address).await
}

fn is_reset(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::ConnectionReset | io::ErrorKind::ConnectionAborted)
}

/// The number in the hello of a connection whose client has named these protocols.
fn protocol_of<'a>(mut names: impl Iterator<Item = &'a [u8]>) -> u16 {
    if names.any(|name| name == UNNUMBERED) { frame::UNNUMBERED } else { frame::PROTOCOL_VERSION }
}

async fn hello(stream: &mut Stream, peer: &str, protocol: u16) -> Result<(), TlsError> {
    frame::exchange_hello(stream, protocol, true).await.map_err(|source| match source {
        // In TLS 1.3 a client hears of a refused certificate only when it first reads.
        FrameError::Io(source) => TlsError::Handshake { peer: peer.to_owned(), source },
        source => TlsError::Hello { peer: peer.to_owned(), source },
    })
}

fn client_config(identity: &Identity, provider: &Arc<CryptoProvider>, roots: &Arc<RootCertStore>) -> Result<ClientConfig, TlsError> {
    let verifier = WebPkiServerVerifier::builder_with_provider(Arc::clone(roots), Arc::clone(provider)).build().map_err(setup)?;
    ClientConfig::builder_with_provider(Arc::clone(provider))
        .with_protocol_versions(&[&TLS13])
        .map_err(setup)?
        .with_webpki_verifier(verifier)
        .with_client_auth_cert(vec![identity.cert().clone()], identity.key().clone_key())
        .map_err(setup)
}

fn server_config(identity: &Identity, provider: Arc<CryptoProvider>, roots: Arc<RootCertStore>) -> Result<ServerConfig, TlsError> {
    let verifier = WebPkiClientVerifier::builder_with_provider(roots, Arc::clone(&provider)).build().map_err(setup)?;
    ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&TLS13])
        .map_err(setup)?
        .with_client_cert_verifier(verifier)
        .with_single_cert(vec![identity.cert().clone()], identity.key().clone_key())
        .map_err(setup)
}

/// The one DNS name of a certificate that was already verified.
fn certified_name(certificate: &CertificateDer<'static>) -> Option<String> {
    let certificate = EndEntityCert::try_from(certificate).ok()?;
    let mut names = certificate.valid_dns_names();
    let name = names.next()?.to_owned();
    // Our authority issues exactly one name: anything else is not ours, and ambiguous.
    names.next().is_none().then_some(name)
}

fn setup(error: impl fmt::Display) -> TlsError {
    TlsError::Setup(error.to_string())
}

fn timed_out(peer: &str, after: Duration) -> TlsError {
    TlsError::Timeout { peer: peer.to_owned(), after_ms: after.as_millis() }
}
