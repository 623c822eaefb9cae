//! The cluster's folder: who is a member, and the keys that prove it.
//!
//! [`init`] makes a folder with
//!
//! | file | mode | what |
//! |---|---|---|
//! | `ca.pem` | 0644 | certificate of the cluster's authority (ECDSA P-256) |
//! | `ca.key` | 0600 | its key: whoever has it can make members. Keep it on the administrator's machine only |
//! | `gossip.key` | 0600 | 32 random bytes under which load gossip is sealed |
//! | `gossip.signed` | 0600 | that key with the authority's signature, once it has been [replaced](keys) |
//! | `tokens.toml` | 0600 | with which nodes can join; beside `ca.key` only |
//! | `members.toml` | 0644 | `[[member]]` tables with `name`, `id`, `address`, and other addresses of the node (`also`); roles, weights and revoked certificates (`access`); the authority's `version` and `signature` |
//!
//! [`add`] issues `<name>.pem` and `<name>.key` and appends the member. [`bundle`] copies what one node needs (everything
//! but `ca.key` and the other nodes' keys) into a folder of its own, from which that node's daemon [`load`]s its
//! [`Identity`]. A member is revoked by a newer `members.toml` without its table: its certificate stays
//! valid but [`crate::tls`] refuses who is not listed, and gossip under its id is dropped.
//!
//! Certificates do not expire in practice (2020 to 2099): nodes need no synchronised clocks.

mod access;
pub(crate) mod admit;
mod files;
mod issue;
pub mod keys;
mod list;
mod members;
pub(crate) mod tokens;

use std::fmt;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use mosix_api::stored::cluster::Member;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};

pub use access::{Forbidden, reset_role, set_role, set_weight};
pub use admit::Refusal;
pub use list::{Roster, SignedMembers, accept, holds_authority, sign, signature_warning, signed, version};
pub use members::{Members, check_name};
pub use tokens::{BadToken, TOKENS, Token, make_token, revoke_token, tokens};

/// File name of the authority's certificate.
pub const CA_CERT: &str = "ca.pem";
/// File name of the authority's key.
pub const CA_KEY: &str = "ca.key";
/// File name of the key under which gossip is sealed.
pub const GOSSIP_KEY: &str = "gossip.key";
/// File name of the list of members.
pub const MEMBERS: &str = "members.toml";

/// What can go wrong with a cluster's folder. None of these leaves a half-made member behind: a call that failed may be
/// repeated once its cause is gone.
#[derive(Debug, thiserror::Error)]
pub enum ClusterError {
    /// The operating system refused a file operation.
    #[error("cannot {action} {path}")]
    Io {
        /// Verb, e.g. `read`.
        action: &'static str,
        /// File or folder.
        path: PathBuf,
        /// The system's reason.
        source: io::Error,
    },
    /// [`init`] found files of another cluster.
    #[error("{0} already exists: the directory contains a cluster. Use another directory, or delete the old cluster first")]
    Exists(PathBuf),
    /// The name cannot be a member's.
    #[error("{name:?} cannot be a node's name: {why}. Use 1 to 63 of a-z, 0-9 and -, at least one letter, no - at either end")]
    BadName {
        /// The name.
        name: String,
        /// What is wrong with it.
        why: &'static str,
    },
    /// The address is not `ip:port`, or not one machine's.
    #[error(
        "{0:?} is not an address of the form ip:port (e.g. 10.0.0.7:7660 or [2001:db8::7]:7660), with a real ip, not a name, and a port above 0"
    )]
    BadAddress(String),
    /// Name, id or address is taken.
    #[error("the {what} {value} is already in use ({owner}). Choose another one")]
    Duplicate {
        /// `name`, `id` or `address`.
        what: &'static str,
        /// The value that is taken.
        value: String,
        /// The member that has it.
        owner: String,
    },
    /// No such member.
    #[error(
        "{name} is not a member in {path}, which has: {members}. Run `mosixctl join`, or copy a new bundle from the administrator's machine"
    )]
    NotMember {
        /// The name.
        name: String,
        /// The list.
        path: PathBuf,
        /// The names in it.
        members: String,
    },
    /// A file's content is not what it should be.
    #[error("{path} is damaged: {why}. Copy it again from the administrator's machine")]
    Damaged {
        /// File.
        path: PathBuf,
        /// What is wrong.
        why: String,
    },
    /// A list of members of another node that the authority has not signed.
    #[error("ignored a member list that is not signed by this cluster's authority")]
    Unsigned,
    /// The folder cannot make members.
    #[error("{0} has no ca.key: only the node where the cluster was created can do this")]
    NoAuthority(PathBuf),
    /// A key file that others can read.
    #[error("{path} can be read by other users (mode {mode:03o}), who may know the key. Run chmod 600 on it, or create new keys")]
    OpenKey {
        /// File.
        path: PathBuf,
        /// Its permission bits.
        mode: u32,
    },
    /// The certificate could not be made.
    #[error("cannot create a certificate for {name}: {why}")]
    Issue {
        /// For whom.
        name: String,
        /// The library's reason.
        why: String,
    },
}

/// The symmetric key of the gossip. Its `Debug` shows nothing.
#[derive(Clone)]
pub struct GossipKey([u8; 32]);

impl GossipKey {
    /// Wraps 32 random bytes.
    pub fn new(bytes: [u8; 32]) -> Self {
        Self(bytes)
    }

    pub(crate) fn bytes(&self) -> &[u8; 32] {
        &self.0
    }
}

impl fmt::Debug for GossipKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("GossipKey(hidden)")
    }
}

/// Everything by which one node proves who it is and knows the others. Its `Debug` shows no key.
pub struct Identity {
    name: String,
    id: u32,
    members: Roster,
    gossip_key: GossipKey,
    ca: CertificateDer<'static>,
    cert: CertificateDer<'static>,
    key: PrivateKeyDer<'static>,
    pub(crate) source: Source,
}

/// From where an [`Identity`] was loaded.
#[derive(Debug, Clone)]
pub(crate) struct Source {
    dir: PathBuf,
    name: String,
    key_version: Option<files::Version>,
}

impl Source {
    /// Loads it again if its key has been replaced.
    pub(crate) fn reload(&self) -> Option<Identity> {
        files::version(&self.dir.join(format!("{}.key", self.name))).filter(|now| Some(*now) != self.key_version)?;
        load(&self.dir, &self.name).ok()
    }
}

impl Identity {
    /// This node's member name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// This node's number, unique in the cluster.
    pub fn id(&self) -> u32 {
        self.id
    }

    /// All members, this node among them: the list of this moment.
    pub fn members(&self) -> Arc<Members> {
        self.members.current()
    }

    /// The list that [`crate::tls`] and this identity share.
    pub fn roster(&self) -> &Roster {
        &self.members
    }

    /// The key for [`crate::gossip`].
    pub fn gossip_key(&self) -> &GossipKey {
        &self.gossip_key
    }

    pub(crate) fn ca(&self) -> &CertificateDer<'static> {
        &self.ca
    }

    pub(crate) fn cert(&self) -> &CertificateDer<'static> {
        &self.cert
    }

    pub(crate) fn key(&self) -> &PrivateKeyDer<'static> {
        &self.key
    }
}

impl fmt::Debug for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Identity").field("name", &self.name).field("id", &self.id).field("members", &self.members).finish_non_exhaustive()
    }
}

/// Makes a new cluster in `dir` (created if missing): authority, gossip key and an empty list of members.
///
/// # Errors
/// [`ClusterError::Exists`] if `dir` holds any file of a cluster (nothing is changed); [`ClusterError::Io`].
pub fn init(dir: &Path) -> Result<(), ClusterError> {
    files::create_dir(dir)?;
    let _lock = files::lock_dir(dir)?;
    for name in [CA_CERT, CA_KEY, GOSSIP_KEY, MEMBERS] {
        let path = dir.join(name);
        if path.symlink_metadata().is_ok() {
            return Err(ClusterError::Exists(path));
        }
    }
    let authority = issue::new_authority()?;
    let gossip_key = issue::random_key()?;
    files::write(&dir.join(CA_KEY), authority.key_pem.as_bytes(), files::SECRET)?;
    files::write(&dir.join(CA_CERT), authority.cert_pem.as_bytes(), files::PUBLIC)?;
    files::write(&dir.join(GOSSIP_KEY), &gossip_key, files::SECRET)?;
    members::write(&dir.join(MEMBERS), &members::Stored::default())
}

/// Issues a certificate for a new member and lists it. Returns the member with its new id.
///
/// `address` is where its daemon listens, `ip:port`; `also` are other addresses of the node. Needs `ca.key`. The list is written last: if the call fails, the
/// name is not a member, and the call may be repeated.
///
/// # Errors
/// [`ClusterError::BadName`], [`ClusterError::BadAddress`], [`ClusterError::Duplicate`], or what reading and writing
/// the folder gives.
pub fn add(dir: &Path, name: &str, address: &str, also: &[IpAddr]) -> Result<Member, ClusterError> {
    check_name(name)?;
    let address = parse_address(address)?;
    let _lock = files::lock_dir(dir)?;
    let mut stored = members::read(&dir.join(MEMBERS))?;
    let member = Member { name: name.to_owned(), id: stored.members.next_id()?, address, also: also.to_vec() };
    stored.members.insert(member.clone())?;
    let ca_key = files::read_secret(&dir.join(CA_KEY))?;
    let issued = issue::member(&ca_key, name, stored.version + 1)?;
    files::write(&dir.join(format!("{name}.key")), issued.key_pem.as_bytes(), files::SECRET)?;
    files::write(&dir.join(format!("{name}.pem")), issued.cert_pem.as_bytes(), files::PUBLIC)?;
    list::store_next(dir, stored)?;
    Ok(member)
}

/// Takes a member out of the list and deletes its certificate and key here. A daemon that has this folder tells the others.
///
/// # Errors
/// [`ClusterError::NotMember`], or what reading and writing the folder gives.
pub fn remove(dir: &Path, name: &str) -> Result<Member, ClusterError> {
    check_name(name)?;
    let _lock = files::lock_dir(dir)?;
    let path = dir.join(MEMBERS);
    let mut stored = members::read(&path)?;
    let Some(member) = stored.members.remove(name) else { return Err(not_member(name, path, &stored.members)) };
    let (next_version, access) = (stored.version + 1, stored.members.access_mut());
    access.roles.remove(name);
    // Otherwise its certificate is valid again if another node gets its name.
    if !access.is_default() {
        access.serials.insert(name.to_owned(), next_version);
    }
    if holds_authority(dir) {
        files::write(&dir.join(keys::STALE), b"", files::PUBLIC)?;
    }
    list::store_next(dir, stored)?;
    for ending in ["key", "pem"] {
        // Without the list they mean nothing.
        let _ = std::fs::remove_file(dir.join(format!("{name}.{ending}")));
    }
    Ok(member)
}

/// Deletes what made the node `name` a member, after it has left. The folder can be used to join again.
///
/// # Errors
/// [`ClusterError::Io`].
pub fn forget(dir: &Path, name: &str) -> Result<(), ClusterError> {
    check_name(name)?;
    // A new list may just be arriving.
    let _lock = files::lock_dir(dir)?;
    for file in [MEMBERS, CA_CERT, GOSSIP_KEY, keys::SIGNED_GOSSIP_KEY, &format!("{name}.pem"), &format!("{name}.key")] {
        files::remove(&dir.join(file))?;
    }
    Ok(())
}

fn not_member(name: &str, path: PathBuf, members: &Members) -> ClusterError {
    let members = members.iter().map(|member| member.name.as_str()).collect::<Vec<_>>().join(", ");
    ClusterError::NotMember { name: name.to_owned(), path, members }
}

/// Reads the list of members without any key. For tools that only look.
///
/// # Errors
/// [`ClusterError::Io`] or [`ClusterError::Damaged`].
pub fn members(dir: &Path) -> Result<Members, ClusterError> {
    Ok(members::read(&dir.join(MEMBERS))?.members)
}

/// Reads what the daemon of member `name` needs.
///
/// # Errors
/// [`ClusterError::NotMember`], [`ClusterError::OpenKey`] if a key can be read by others, [`ClusterError::Damaged`] or
/// [`ClusterError::Io`].
pub fn load(dir: &Path, name: &str) -> Result<Identity, ClusterError> {
    check_name(name)?;
    let members_path = dir.join(MEMBERS);
    let members = members::read(&members_path)?.members;
    let Some(member) = members.get(name) else {
        return Err(not_member(name, members_path, &members));
    };
    let id = member.id;
    let gossip_path = dir.join(GOSSIP_KEY);
    let gossip = files::read_secret(&gossip_path)?;
    let gossip = <[u8; 32]>::try_from(gossip.as_slice())
        .map_err(|_| ClusterError::Damaged { path: gossip_path, why: format!("the file has {} bytes instead of 32", gossip.len()) })?;
    let key_path = dir.join(format!("{name}.key"));
    let (key_version, pem) = (files::version(&key_path), files::read_secret(&key_path)?);
    let key = PrivateKeyDer::from_pem_slice(&pem).map_err(|e| ClusterError::Damaged { path: key_path, why: e.to_string() })?;
    Ok(Identity {
        name: name.to_owned(),
        id,
        members: Roster::new(members),
        gossip_key: keys::signed_gossip_key(dir)?.map_or(GossipKey(gossip), |signed| signed.key()),
        ca: read_cert(&dir.join(CA_CERT))?,
        cert: CertificateDer::from_pem_slice(&pem).or_else(|_| read_cert(&dir.join(format!("{name}.pem"))))?,
        key,
        source: Source { dir: dir.to_owned(), name: name.to_owned(), key_version },
    })
}

/// Copies what the node `name` needs from `dir` to `out_dir` (created if missing, mode 0700): `ca.pem`, `<name>.pem`,
/// `<name>.key`, `gossip.key` and `members.toml`; not `ca.key`. Files of an older bundle are replaced.
///
/// # Errors
/// As [`load`], which is tried first: a bundle that was made can be loaded.
pub fn bundle(dir: &Path, name: &str, out_dir: &Path) -> Result<(), ClusterError> {
    load(dir, name)?;
    files::create_dir(out_dir)?;
    let cert = format!("{name}.pem");
    for file in [CA_CERT, &cert, MEMBERS] {
        files::write(&out_dir.join(file), &files::read(&dir.join(file))?, files::PUBLIC)?;
    }
    let key = format!("{name}.key");
    for file in [GOSSIP_KEY, &key].into_iter().chain(Some(keys::SIGNED_GOSSIP_KEY).filter(|file| dir.join(file).exists())) {
        files::write(&out_dir.join(file), &files::read_secret(&dir.join(file))?, files::SECRET)?;
    }
    Ok(())
}

/// The authority's certificate and key.
pub(crate) fn authority(dir: &Path) -> Result<(CertificateDer<'static>, PrivateKeyDer<'static>), ClusterError> {
    let path = dir.join(CA_KEY);
    let key = PrivateKeyDer::from_pem_slice(&files::read_secret(&path)?).map_err(|e| ClusterError::Damaged { path, why: e.to_string() })?;
    Ok((read_cert(&dir.join(CA_CERT))?, key))
}

fn read_cert(path: &Path) -> Result<CertificateDer<'static>, ClusterError> {
    CertificateDer::from_pem_slice(&files::read(path)?).map_err(|e| ClusterError::Damaged { path: path.to_owned(), why: e.to_string() })
}

/// Whether other nodes could reach a member at this address.
///
/// # Errors
/// [`ClusterError::BadAddress`].
pub fn check_address(address: SocketAddr) -> Result<(), ClusterError> {
    parse_address(&address.to_string()).map(drop)
}

/// Other nodes must be able to connect to what is written here: a wildcard or link-local address or port 0 is a mistake.
fn parse_address(text: &str) -> Result<SocketAddr, ClusterError> {
    match text.parse::<SocketAddr>() {
        Ok(address) if address.port() != 0 && members::is_unicast(address.ip()) => Ok(address),
        _ => Err(ClusterError::BadAddress(text.to_owned())),
    }
}
