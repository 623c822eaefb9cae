//! How a node becomes a member by a token: the messages, what the authority decides, and what the new node stores. [`crate::join`] carries them.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use mosix_api::stored::cluster::Member;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use serde::{Deserialize, Serialize};

use super::list::{self, SignedMembers};
use super::tokens::{self, Token, fingerprint};
use super::{CA_CERT, CA_KEY, ClusterError, GOSSIP_KEY, MEMBERS, files, issue, members, parse_address, read_cert};

/// Clocks may differ by so much. A process that moves sees the clock of its new node.
const MAX_SKEW_S: u64 = 10;

/// What the new node sends, once it knows that it talks to the authority.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct JoinRequest {
    token_id: Vec<u8>,
    secret: Vec<u8>,
    name: String,
    address: SocketAddr,
    also: Vec<IpAddr>,
    /// Its clock, in seconds since 1970.
    now_s: u64,
    /// PKCS #10, DER.
    signing_request: Vec<u8>,
}

/// What it gets.
#[derive(Serialize, Deserialize)]
pub(crate) struct Welcome {
    ca_pem: String,
    certificate_pem: String,
    gossip_key: Vec<u8>,
    members: SignedMembers,
}

/// Why a node may not join, in words for the person at that node.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum Refusal {
    /// No such token, or a wrong secret.
    #[error("the token is unknown to that node. Copy the complete token, or create a new one there: mosixctl cluster token")]
    WrongToken,
    /// Its time is over.
    #[error("the token expired {ago_s} s ago. Create a new one there: mosixctl cluster token")]
    Expired {
        /// Seconds since then.
        ago_s: u64,
    },
    /// All uses are gone.
    #[error("the token is used up. Create a new one there: mosixctl cluster token --uses N")]
    UsedUp,
    /// The clocks differ.
    #[error("this node's clock is {by_s} s {}. Synchronise both by NTP (e.g. systemd-timesyncd), then join again", if *.is_ahead { "ahead" } else { "behind" })]
    Clock {
        /// The difference.
        by_s: u64,
        /// Of the authority's clock.
        is_ahead: bool,
    },
    /// Name or address belong to another member, or cannot be a member's.
    #[error("{0}; see --name and --address. If the member no longer exists, remove it there: mosixctl cluster remove NAME")]
    Unfit(String),
    /// Too many failures from this address.
    #[error("too many attempts have failed. Wait a minute, then join again")]
    TooMany,
    /// The authority's own trouble.
    #[error("that node could not add a member. See the log of its mosixd")]
    Broken,
}

/// Decides about a request, and adds the member. Nothing changes if it is refused.
///
/// A node that did not get the answer asks again with the same key: it keeps its number, and costs no second use of the token.
///
/// # Errors
/// Outer: the folder cannot be used. Inner: the node may not join.
pub(crate) fn admit(dir: &Path, request: &JoinRequest, now_s: u64) -> Result<Result<(Member, Welcome), Refusal>, ClusterError> {
    let _lock = files::lock_dir(dir)?;
    let (mut tokens, mut stored) = (tokens::read(dir)?, members::read(&dir.join(MEMBERS))?);
    let known = stored.members.get(&request.name).filter(|member| has_asked(dir, &member.name, request)).map(|member| member.id);
    match tokens::redeem(&mut tokens, &request.token_id, &request.secret, now_s) {
        Err(Refusal::UsedUp) if known.is_some() => {}
        Err(refusal) => return Ok(Err(refusal)),
        Ok(()) => {}
    }
    let by_s = request.now_s.abs_diff(now_s);
    if by_s > MAX_SKEW_S {
        return Ok(Err(Refusal::Clock { by_s, is_ahead: request.now_s > now_s }));
    }
    if known.is_some() {
        stored.members.remove(&request.name);
    }
    let id = known.map_or_else(|| stored.members.next_id(), Ok)?;
    let member = Member { name: request.name.clone(), id, address: request.address, also: request.also.clone() };
    if let Err(why) = parse_address(&member.address.to_string()).and_then(|_| stored.members.insert(member.clone())) {
        return Ok(Err(Refusal::Unfit(why.to_string())));
    }
    let ca_key = files::read_secret(&dir.join(CA_KEY))?;
    let certificate_pem = match issue::requested(&ca_key, &member.name, &request.signing_request, stored.version + 1) {
        Ok(certificate) => certificate,
        Err(why) => return Ok(Err(Refusal::Unfit(why.to_string()))),
    };
    // The token first: after a crash it admits one node too few, not one too many.
    if known.is_none() {
        tokens::write(&tokens, dir)?;
    }
    files::write(&dir.join(format!("{}.pem", member.name)), certificate_pem.as_bytes(), files::PUBLIC)?;
    list::store_next(dir, stored)?;
    let welcome = Welcome {
        ca_pem: String::from_utf8_lossy(&files::read(&dir.join(CA_CERT))?).into_owned(),
        certificate_pem,
        gossip_key: files::read_secret(&dir.join(GOSSIP_KEY))?,
        members: SignedMembers::new(&members::read(&dir.join(MEMBERS))?),
    };
    Ok(Ok((member, welcome)))
}

/// Whether the member of this name was admitted with the key of this request.
fn has_asked(dir: &Path, name: &str, request: &JoinRequest) -> bool {
    read_cert(&dir.join(format!("{name}.pem"))).is_ok_and(|certificate| issue::is_for(&certificate, &request.signing_request))
}

/// A node that wants to join. Its key never leaves it.
pub(crate) struct Applicant {
    pub(crate) request: JoinRequest,
}

impl Applicant {
    /// The key is stored in `dir` at once: if the answer is lost, the authority knows the node by it.
    pub(crate) fn new(
        dir: &Path,
        token: &Token,
        name: &str,
        address: SocketAddr,
        also: &[IpAddr],
        now_s: u64,
    ) -> Result<Self, ClusterError> {
        super::check_name(name)?;
        files::create_dir(dir)?;
        let path = dir.join(format!("{name}.key"));
        let known = files::read_secret(&path).ok().and_then(|pem| String::from_utf8(pem).ok());
        let (key_pem, signing_request) = issue::signing_request(name, known.as_deref())?;
        files::write(&path, key_pem.as_bytes(), files::SECRET)?;
        let (token_id, secret) = (token.id.clone(), token.secret.clone());
        let request = JoinRequest { token_id, secret, name: name.to_owned(), address, also: also.to_vec(), now_s, signing_request };
        Ok(Self { request })
    }

    /// Writes what a member needs to `dir`; the list comes last, for it makes the folder a cluster's.
    pub(crate) fn store(&self, dir: &Path, token: &Token, welcome: &Welcome) -> Result<(), ClusterError> {
        let ca_path = dir.join(CA_CERT);
        let ca = CertificateDer::from_pem_slice(welcome.ca_pem.as_bytes());
        if !ca.is_ok_and(|ca| fingerprint(&ca) == token.fingerprint) {
            return Err(ClusterError::Damaged {
                path: ca_path,
                why: "the certificate is not that of the authority that the token names".to_owned(),
            });
        }
        let name = &self.request.name;
        files::write(&ca_path, welcome.ca_pem.as_bytes(), files::PUBLIC)?;
        files::write(&dir.join(GOSSIP_KEY), &welcome.gossip_key, files::SECRET)?;
        files::write(&dir.join(format!("{name}.pem")), welcome.certificate_pem.as_bytes(), files::PUBLIC)?;
        members::write(&dir.join(MEMBERS), &members::Stored::default())?;
        list::accept(dir, &welcome.members)?;
        super::load(dir, name).map(drop)
    }
}
