//! Joining a cluster by a token, over the port that the members use.
//!
//! A new node has no certificate yet. It asks for the protocol [`ALPN`] in its first TLS message; a daemon that holds the authority's key and a
//! valid token then answers with the authority's own certificate, whose SHA-256 is in the token. So the new node knows whom it talks to before it
//! sends the secret, and no other member can stand in. Any other daemon closes the connection.
//!
//! ```text
//! new node                           authority
//!    | -- TLS 1.3, ALPN mosix-join --> |  no valid token: closed
//!    | <-- certificate of ca.pem ----- |  wrong fingerprint: the new node leaves
//!    | <--------- hello -------------> |  without a protocol number
//!    | -- JoinRequest ---------------> |  token, name, address, signing request
//!    | <-- Welcome or Refusal -------- |
//! ```

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use antidote::Mutex;
use mosix_api::stored::cluster::Member;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{WebPkiSupportedAlgorithms, ring, verify_tls13_signature};
use rustls::version::TLS13;
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, ServerConfig, SignatureScheme};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio::time::timeout;
use tokio_rustls::{StartHandshake, TlsConnector};

use crate::attempts::Attempts;
use crate::cluster::admit::{Applicant, JoinRequest, Welcome, admit};
use crate::cluster::tokens::{fingerprint, is_open, now_s};
use crate::cluster::{self, ClusterError, Refusal, Token};
use crate::frame::{self, FrameError};
use crate::transport::Transport;

/// What a new node asks for in its TLS hello.
pub const ALPN: &[u8] = b"mosix-join";

/// Requests that are answered at a time.
const MAX_AT_ONCE: usize = 4;
const MAX_REQUEST_BYTES: usize = 64 << 10;
/// The list of members is the most of it.
const MAX_WELCOME_BYTES: usize = 4 << 20;

/// Why a node has not joined.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    /// No TCP connection.
    #[error("cannot connect to {address}: {why}. Is mosixd running there, and does its firewall allow TCP and UDP port {}?", .address.port())]
    Unreachable {
        /// Where.
        address: SocketAddr,
        /// The system's reason.
        why: io::Error,
    },
    /// The daemon there closes the connection.
    #[error(
        "{0} accepts no new nodes: its tokens have expired or are used up, or it does not hold the cluster's authority. Run `mosixctl cluster token` on the node where the cluster was created"
    )]
    Closed(SocketAddr),
    /// Somebody else answers.
    #[error("{0} is not the authority that the token names, so the token was not sent. Check the address, and copy the token again")]
    WrongAuthority(SocketAddr),
    /// It speaks another version or another protocol, or the connection broke.
    #[error("{address}: {why}")]
    Frame {
        /// Where.
        address: SocketAddr,
        /// What was wrong.
        why: FrameError,
    },
    /// It took too long.
    #[error("{0} did not answer in time. Try again")]
    Timeout(SocketAddr),
    /// It said no.
    #[error("{address} refuses: {refusal}")]
    Refused {
        /// Where.
        address: SocketAddr,
        /// Why.
        refusal: Refusal,
    },
    /// Keys or files cannot be used.
    #[error(transparent)]
    Cluster(#[from] ClusterError),
}

/// A connection of a node that wants to join.
pub struct Joining {
    pub(crate) start: StartHandshake<Transport>,
    pub(crate) from: SocketAddr,
}

impl Joining {
    /// Whether this first message asks for it.
    pub(crate) fn asks(start: &StartHandshake<Transport>) -> bool {
        start.client_hello().alpn().is_some_and(|mut protocols| protocols.any(|protocol| protocol == ALPN))
    }
}

/// Answers nodes that want to join, if this node holds the authority.
pub struct Door {
    dir: PathBuf,
    attempts: Mutex<Attempts>,
    places: Semaphore,
}

impl Door {
    /// For this cluster folder.
    pub fn new(dir: &Path) -> Self {
        Self { dir: dir.to_owned(), attempts: Mutex::default(), places: Semaphore::new(MAX_AT_ONCE) }
    }

    /// Answers one node; `limit` bounds the whole. Returns the new member, whose name is in the folder's list now.
    ///
    /// # Errors
    /// Why it was not admitted; it has been told, if it could be.
    pub async fn answer(&self, joining: Joining, limit: Duration) -> Result<Member, JoinError> {
        let from = joining.from;
        timeout(limit, self.serve(joining)).await.map_err(|_| JoinError::Timeout(from))?
    }

    async fn serve(&self, joining: Joining) -> Result<Member, JoinError> {
        let address = joining.from;
        let failed = |why| JoinError::Frame { address, why };
        let Ok(_place) = self.places.acquire().await else { return Err(JoinError::Closed(address)) };
        if !is_open(&self.dir) {
            return Err(JoinError::Closed(address));
        }
        let stream = joining.start.into_stream(Arc::new(server_config(&self.dir)?)).await;
        let mut stream = stream.map_err(|e| failed(e.into()))?;
        frame::exchange_hello(&mut stream, frame::UNNUMBERED, true).await.map_err(failed)?;
        let request: JoinRequest = frame::read_json(&mut stream, MAX_REQUEST_BYTES).await.map_err(failed)?;
        let answer = self.decide(address.ip(), request).await;
        let (answer, result) = match answer {
            Ok(Ok((member, welcome))) => (Ok(welcome), Ok(member)),
            Ok(Err(refusal)) => (Err(refusal.clone()), Err(JoinError::Refused { address, refusal })),
            Err(error) => (Err(Refusal::Broken), Err(error.into())),
        };
        // Whether it arrives or not: who was admitted is a member.
        let told = frame::write_json(&mut stream, &answer).await;
        let _ = stream.shutdown().await;
        if result.is_ok() { result } else { told.map_err(failed).and(result) }
    }

    async fn decide(&self, from: IpAddr, request: JoinRequest) -> Result<Result<(Member, Welcome), Refusal>, ClusterError> {
        let attempts = || self.attempts.lock();
        if !attempts().may_try(from, Instant::now()) {
            return Ok(Err(Refusal::TooMany));
        }
        let dir = self.dir.clone();
        let decided = tokio::task::spawn_blocking(move || admit(&dir, &request, now_s())).await;
        let decided = decided.unwrap_or(Ok(Err(Refusal::Broken)));
        if matches!(decided, Ok(Err(_))) {
            attempts().failed(from, Instant::now());
        }
        decided
    }
}

/// What a new node wants to be.
#[derive(Debug, Clone)]
pub struct Wanted {
    /// Its member name.
    pub name: String,
    /// Where its daemon will listen; by default the address from which it reaches the authority.
    pub ip: Option<IpAddr>,
    /// Port of its daemon.
    pub port: u16,
    /// Its other addresses.
    pub also: Vec<IpAddr>,
}

/// Joins the cluster whose authority is at `address`, and writes the keys to `dir`. Returns the address that the others now know.
///
/// # Errors
/// Any [`JoinError`]; in words for the person who asked for it. `dir` has then no list of members, but the node's key: with it the call can be repeated even if
/// the node was admitted and has not heard of it.
pub async fn join(address: SocketAddr, token: &Token, wanted: &Wanted, dir: &Path, limit: Duration) -> Result<SocketAddr, JoinError> {
    if dir.join(cluster::MEMBERS).exists() {
        return Err(ClusterError::Exists(dir.join(cluster::MEMBERS)).into());
    }
    let late = |_| JoinError::Timeout(address);
    let connected = timeout(limit, TcpStream::connect(address)).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
    let tcp = connected.map_err(|why| JoinError::Unreachable { address, why })?;
    let own = tcp.local_addr().map_err(|why| JoinError::Unreachable { address, why })?;
    let own = SocketAddr::new(wanted.ip.unwrap_or(own.ip()), wanted.port);
    let applicant = Applicant::new(dir, token, &wanted.name, own, &wanted.also, now_s())?;
    let welcome = timeout(limit, ask(address, tcp, token, &applicant.request)).await.map_err(late)??;
    applicant.store(dir, token, &welcome)?;
    Ok(own)
}

async fn ask(address: SocketAddr, tcp: TcpStream, token: &Token, request: &JoinRequest) -> Result<Welcome, JoinError> {
    let failed = |why| JoinError::Frame { address, why };
    let connector = TlsConnector::from(Arc::new(client_config(token.fingerprint.clone())?));
    let mut stream = connector.connect(ServerName::from(address.ip()), tcp).await.map_err(|error| {
        let is_other = error.get_ref().and_then(|e| e.downcast_ref::<rustls::Error>()) == Some(&not_the_authority());
        if is_other { JoinError::WrongAuthority(address) } else { JoinError::Closed(address) }
    })?;
    frame::exchange_hello(&mut stream, frame::UNNUMBERED, true).await.map_err(failed)?;
    frame::write_json(&mut stream, request).await.map_err(failed)?;
    let answer: Result<Welcome, Refusal> = frame::read_json(&mut stream, MAX_WELCOME_BYTES).await.map_err(failed)?;
    answer.map_err(|refusal| JoinError::Refused { address, refusal })
}

fn setup(error: impl std::fmt::Display) -> ClusterError {
    ClusterError::Issue { name: "joining nodes".to_owned(), why: error.to_string() }
}

fn server_config(dir: &Path) -> Result<ServerConfig, ClusterError> {
    let (certificate, key) = cluster::authority(dir)?;
    let builder =
        ServerConfig::builder_with_provider(Arc::new(ring::default_provider())).with_protocol_versions(&[&TLS13]).map_err(setup)?;
    let mut config = builder.with_no_client_auth().with_single_cert(vec![certificate], key).map_err(setup)?;
    config.alpn_protocols = vec![ALPN.to_vec()];
    config.send_tls13_tickets = 0;
    Ok(config)
}

fn client_config(fingerprint: Vec<u8>) -> Result<ClientConfig, ClusterError> {
    let provider = Arc::new(ring::default_provider());
    let verifier = Pinned { fingerprint, algorithms: provider.signature_verification_algorithms };
    let builder = ClientConfig::builder_with_provider(provider).with_protocol_versions(&[&TLS13]).map_err(setup)?;
    let mut config = builder.dangerous().with_custom_certificate_verifier(Arc::new(verifier)).with_no_client_auth();
    config.alpn_protocols = vec![ALPN.to_vec()];
    Ok(config)
}

/// Accepts the one certificate that a token names, if the server has its key.
#[derive(Debug)]
struct Pinned {
    fingerprint: Vec<u8>,
    algorithms: WebPkiSupportedAlgorithms,
}

fn not_the_authority() -> rustls::Error {
    CertificateError::ApplicationVerificationFailure.into()
}

impl ServerCertVerifier for Pinned {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        if fingerprint(certificate) == self.fingerprint { Ok(ServerCertVerified::assertion()) } else { Err(not_the_authority()) }
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        // Not offered.
        Err(not_the_authority())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
