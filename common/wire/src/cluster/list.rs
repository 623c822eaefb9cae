//! Versions of the list of members, and how a node gets a newer one.
//!
//! Each change by the holder of `ca.key` raises the version and signs the list. A node takes a list from any member if the signature is
//! the authority's and the version is higher than that of its own, so lists can only move forward. Lists without a signature
//! (made by hand, or by an older `mosixctl`) are valid on the node that has them, but are not passed on.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::{Arc, PoisonError, RwLock};

use mosix_api::stored::cluster::{Access, Member};
use rustls_pki_types::CertificateDer;
use serde::{Deserialize, Serialize};
use webpki::EndEntityCert;
use webpki::ring::ECDSA_P256_SHA256;

use super::members::{self, Stored};
use super::{CA_CERT, CA_KEY, ClusterError, MEMBERS, Members, files, issue, read_cert};

/// Keeps this signature apart from any other use of the authority's key.
const DOMAIN: &str = "mosix list of members 1";

/// The list of members as one node passes it to another.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SignedMembers {
    version: u64,
    members: Vec<Row>,
    signature: Vec<u8>,
    /// Left out if it is the default, so a list must end its message.
    #[serde(default, skip_serializing_if = "Access::is_default", deserialize_with = "if_present")]
    access: Access,
}

/// The signature tells whether something is missing.
fn if_present<'de, D: serde::Deserializer<'de>>(rest: D) -> Result<Access, D::Error> {
    Ok(Access::deserialize(rest).unwrap_or_default())
}

/// Name, id, address and further addresses. [`Member`] leaves out fields in its file, which a binary format cannot do.
type Row = (String, u32, SocketAddr, Vec<IpAddr>);

impl SignedMembers {
    /// Number of the list; higher is newer.
    pub fn version(&self) -> u64 {
        self.version
    }

    pub(super) fn new(stored: &Stored) -> Self {
        let (members, access) = (rows(&stored.members), stored.members.access().clone());
        Self { version: stored.version, members, signature: stored.signature.clone(), access }
    }

    /// The members, if the owner of the certificate `ca` has signed them.
    fn verify(&self, ca: &CertificateDer<'_>) -> Result<Members, ClusterError> {
        verify(ca, &message(self.version, &self.members, &self.access)?, &self.signature)?;
        let members = self.members.iter().cloned().map(|(name, id, address, also)| Member { name, id, address, also });
        Members::checked(members.collect(), self.access.clone()).map_err(|why| ClusterError::Damaged { path: MEMBERS.into(), why })
    }
}

pub(super) fn verify(ca: &CertificateDer<'_>, message: &[u8], signature: &[u8]) -> Result<(), ClusterError> {
    let ca = EndEntityCert::try_from(ca).map_err(|_| ClusterError::Unsigned)?;
    ca.verify_signature(ECDSA_P256_SHA256, message, signature).map_err(|_| ClusterError::Unsigned)
}

fn rows(members: &Members) -> Vec<Row> {
    members.iter().cloned().map(|member| (member.name, member.id, member.address, member.also)).collect()
}

fn message(version: u64, rows: &[Row], access: &Access) -> Result<Vec<u8>, ClusterError> {
    let list = (DOMAIN, version, rows);
    let message = if access.is_default() { postcard::to_stdvec(&list) } else { postcard::to_stdvec(&(list, access)) };
    message.map_err(|e| ClusterError::Damaged { path: MEMBERS.into(), why: e.to_string() })
}

/// The current list of members, shared by everything that must see a change at once.
#[derive(Debug, Clone, Default)]
pub struct Roster(Arc<RwLock<Arc<Members>>>);

impl Roster {
    /// Starts with this list.
    pub fn new(members: Members) -> Self {
        Self(Arc::new(RwLock::new(Arc::new(members))))
    }

    /// The list of this moment.
    pub fn current(&self) -> Arc<Members> {
        self.0.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Replaces the list for all who share it.
    pub fn replace(&self, members: Members) {
        *self.0.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(members);
    }
}

/// Whether the folder has the authority's key: this node can make members.
pub fn holds_authority(dir: &Path) -> bool {
    dir.join(CA_KEY).exists()
}

/// Version of the folder's list; 0 if the authority has never signed one.
///
/// # Errors
/// [`ClusterError::Io`] or [`ClusterError::Damaged`].
pub fn version(dir: &Path) -> Result<u64, ClusterError> {
    Ok(members::read(&dir.join(MEMBERS))?.version)
}

/// The folder's list with its signature, to be passed on; `None` if the authority has not signed it.
///
/// # Errors
/// [`ClusterError::Io`] or [`ClusterError::Damaged`].
pub fn signed(dir: &Path) -> Result<Option<SignedMembers>, ClusterError> {
    let list = SignedMembers::new(&members::read(&dir.join(MEMBERS))?);
    let is_good = !list.signature.is_empty() && list.verify(&read_cert(&dir.join(CA_CERT))?).is_ok();
    Ok(Some(list).filter(|_| is_good))
}

/// A warning if the folder's list was changed by hand, and will not be signed again here.
pub fn signature_warning(dir: &Path) -> Option<String> {
    let was_signed = members::read(&dir.join(MEMBERS)).is_ok_and(|stored| !stored.signature.is_empty());
    (was_signed && !holds_authority(dir) && signed(dir).is_ok_and(|list| list.is_none())).then(|| {
        format!(
            "{} was changed after it was signed, so the change applies only to this node, until the next list replaces it. \
             Make the change with `mosixctl cluster` on the node that has {CA_KEY}",
            dir.join(MEMBERS).display()
        )
    })
}

/// Stores a list that another node sent, if it is newer than the folder's own. Returns whether it was.
///
/// # Errors
/// [`ClusterError::Unsigned`] if the authority has not signed it, or what reading and writing the folder gives.
pub fn accept(dir: &Path, news: &SignedMembers) -> Result<bool, ClusterError> {
    let members = news.verify(&read_cert(&dir.join(CA_CERT))?)?;
    let _lock = files::lock_dir(dir)?;
    let path = dir.join(MEMBERS);
    if news.version <= members::read(&path)?.version {
        return Ok(false);
    }
    members::write(&path, &Stored { version: news.version, signature: news.signature.clone(), members })?;
    Ok(true)
}

/// Signs the folder's list as a new version unless its signature is good: after a change by hand, or for a folder of an older `mosixctl`.
/// Does nothing without `ca.key`.
///
/// # Errors
/// What reading and writing the folder gives.
pub fn sign(dir: &Path) -> Result<(), ClusterError> {
    if !holds_authority(dir) || signed(dir)?.is_some() {
        return Ok(());
    }
    let _lock = files::lock_dir(dir)?;
    store_next(dir, members::read(&dir.join(MEMBERS))?)
}

/// Writes a changed list as the next version. Without `ca.key` it is a change of this folder only. The caller holds the folder's lock.
pub(super) fn store_next(dir: &Path, mut stored: Stored) -> Result<(), ClusterError> {
    stored.signature = Vec::new();
    if holds_authority(dir) {
        let key = files::read_secret(&dir.join(CA_KEY))?;
        stored.version += 1;
        stored.signature = issue::sign(&key, &message(stored.version, &rows(&stored.members), stored.members.access())?)?;
    }
    members::write(&dir.join(MEMBERS), &stored)
}
