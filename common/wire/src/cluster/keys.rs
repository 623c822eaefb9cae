//! Replaces keys while the cluster runs.
//!
//! The authority signs a new gossip key, and members fetch it from each other over TLS. A member makes its own new key, has the authority
//! certify it, stores it, and only then has its older certificates revoked. So an interruption leaves it with a valid key.

use std::path::Path;

use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use serde::{Deserialize, Serialize};
use webpki::EndEntityCert;

use super::{CA_CERT, CA_KEY, ClusterError, GOSSIP_KEY, GossipKey, MEMBERS, access, files, issue, list, not_member, read_cert};

/// A [`SignedKey`], once the key has been replaced. It overrides `gossip.key`.
pub const SIGNED_GOSSIP_KEY: &str = "gossip.signed";
/// Exists beside `ca.key` while a removed member knows the gossip key.
pub(super) const STALE: &str = "gossip.stale";
/// Keeps this signature apart from any other use of the authority's key.
const DOMAIN: &str = "mosix gossip key 1";

/// A gossip key that the authority has made.
#[derive(Clone, Serialize, Deserialize)]
pub struct SignedKey {
    /// The version of the member list that was made with it.
    version: u64,
    key: [u8; 32],
    signature: Vec<u8>,
}

impl std::fmt::Debug for SignedKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SignedKey").field("version", &self.version).finish_non_exhaustive()
    }
}

impl SignedKey {
    /// Higher is newer.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// The key.
    pub fn key(&self) -> GossipKey {
        GossipKey(self.key)
    }

    fn message(&self) -> Vec<u8> {
        [DOMAIN.as_bytes(), &self.version.to_le_bytes(), &self.key].concat()
    }

    fn store(&self, dir: &Path) -> Result<(), ClusterError> {
        let path = dir.join(SIGNED_GOSSIP_KEY);
        let bytes = serde_json::to_vec(self).map_err(|error| ClusterError::Damaged { path: path.clone(), why: error.to_string() })?;
        files::write(&path, &bytes, files::SECRET)?;
        files::write(&dir.join(GOSSIP_KEY), &self.key, files::SECRET)
    }
}

/// The folder's gossip key; `None` if it is still the first.
///
/// # Errors
/// The file cannot be read.
pub fn signed_gossip_key(dir: &Path) -> Result<Option<SignedKey>, ClusterError> {
    let path = dir.join(SIGNED_GOSSIP_KEY);
    if !path.exists() {
        return Ok(None);
    }
    serde_json::from_slice(&files::read_secret(&path)?).map_err(|error| ClusterError::Damaged { path, why: error.to_string() })
}

/// Whether a member was removed since the authority has made the gossip key.
pub fn is_gossip_key_stale(dir: &Path) -> bool {
    dir.join(STALE).exists()
}

/// Makes a new gossip key.
///
/// # Errors
/// [`ClusterError::NoAuthority`], or what reading and writing the folder gives.
pub fn replace_gossip_key(dir: &Path) -> Result<(), ClusterError> {
    // Each key has a list of its own, which lacks all who were removed before.
    access::change(dir, |_, _| Ok(()))?;
    let _lock = files::lock_dir(dir)?;
    let mut new = SignedKey { version: list::version(dir)?, key: issue::random_key()?, signature: Vec::new() };
    new.signature = issue::sign(&files::read_secret(&dir.join(CA_KEY))?, &new.message())?;
    new.store(dir)?;
    files::remove(&dir.join(STALE))
}

/// Stores a key from another node if it is newer. Returns whether it was. With an older list this node could pass it to a removed member, so
/// the key is then ignored.
///
/// # Errors
/// [`ClusterError::Unsigned`], or what reading and writing the folder gives.
pub fn accept_gossip_key(dir: &Path, news: &SignedKey) -> Result<bool, ClusterError> {
    list::verify(&read_cert(&dir.join(CA_CERT))?, &news.message(), &news.signature)?;
    let _lock = files::lock_dir(dir)?;
    let is_new = signed_gossip_key(dir)?.is_none_or(|own| own.version < news.version) && list::version(dir)? >= news.version;
    if is_new { news.store(dir).map(|()| true) } else { Ok(false) }
}

/// A member's next key, which never leaves its node.
pub struct NewKey {
    name: String,
    key_pem: String,
    request: Vec<u8>,
}

impl NewKey {
    /// Makes one.
    ///
    /// # Errors
    /// [`ClusterError::Issue`].
    pub fn generate(name: &str) -> Result<Self, ClusterError> {
        issue::signing_request(name, None).map(|(key_pem, request)| Self { name: name.to_owned(), key_pem, request })
    }

    /// The argument of [`certify`].
    pub fn request(&self) -> Vec<u8> {
        self.request.clone()
    }

    /// Replaces the member's key, and returns the argument of [`revoke_older`]. The key's file gets the certificate too, so that both change
    /// in one step.
    ///
    /// # Errors
    /// The certificate is not for this key, or the folder cannot be written.
    pub fn store(&self, dir: &Path, certificate_pem: &str) -> Result<u64, ClusterError> {
        let certificate = CertificateDer::from_pem_slice(certificate_pem.as_bytes()).ok().filter(|it| issue::is_for(it, &self.request));
        let misfit = || ClusterError::Issue { name: self.name.clone(), why: "the authority has certified another key".to_owned() };
        let serial = serial(&certificate.ok_or_else(misfit)?);
        let _lock = files::lock_dir(dir)?;
        files::write(&dir.join(format!("{}.key", self.name)), [&self.key_pem, certificate_pem].concat().as_bytes(), files::SECRET)?;
        files::write(&dir.join(format!("{}.pem", self.name)), certificate_pem.as_bytes(), files::PUBLIC).map(|()| serial)
    }
}

/// Issues a certificate for a member's [`NewKey`], as PEM text. Its serial number is higher than that of all earlier ones.
///
/// # Errors
/// [`ClusterError::NoAuthority`], [`ClusterError::NotMember`], or what reading and writing the folder gives.
pub fn certify(dir: &Path, name: &str, request: &[u8]) -> Result<String, ClusterError> {
    access::change(dir, |members, version| {
        members.get(name).ok_or_else(|| not_member(name, dir.join(MEMBERS), members))?;
        issue::requested(&files::read_secret(&dir.join(CA_KEY))?, name, request, version)
    })
}

/// Revokes a member's certificates below this serial number, and deletes the authority's copy of such a key.
///
/// # Errors
/// As [`certify`].
pub fn revoke_older(dir: &Path, name: &str, lowest: u64) -> Result<(), ClusterError> {
    access::change(dir, |members, version| {
        members.get(name).ok_or_else(|| not_member(name, dir.join(MEMBERS), members))?;
        let known = members.access_mut().serials.entry(name.to_owned()).or_default();
        *known = lowest.min(version - 1).max(*known);
        let [certificate, key] = ["pem", "key"].map(|ending| dir.join(format!("{name}.{ending}")));
        let is_old = read_cert(&certificate).is_ok_and(|old| serial(&old) < *known);
        if is_old { files::remove(&key).and(files::remove(&certificate)) } else { Ok(()) }
    })
}

/// The version of the list that was made with a certificate. That of an older release has a long random number, which counts as 0.
pub(crate) fn serial(certificate: &CertificateDer<'_>) -> u64 {
    let number = |bytes: &[u8]| bytes.iter().try_fold(0_u64, |number, byte| number.checked_mul(256).map(|high| high + u64::from(*byte)));
    EndEntityCert::try_from(certificate).ok().and_then(|certificate| number(certificate.serial())).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::{accept, add, bundle, init, load, members, remove, signed};
    use crate::gossip::{Opener, Sealer};

    /// The folders of the authority, and of the members `a` and `b`.
    fn cluster() -> [tempfile::TempDir; 3] {
        let dirs = [(); 3].map(|()| tempfile::tempdir().unwrap());
        let dir = dirs[0].path();
        init(dir).and(add(dir, "a", "10.0.0.1:1", &[])).and(add(dir, "b", "10.0.0.2:1", &[])).unwrap();
        bundle(dir, "a", dirs[1].path()).and(bundle(dir, "b", dirs[2].path())).unwrap();
        dirs
    }

    #[test]
    fn a_removed_member_can_neither_read_nor_forge_gossip() {
        let dirs = cluster();
        let [dir, a, b] = dirs.each_ref().map(|dir| dir.path());
        remove(dir, "b").unwrap();
        assert!(is_gossip_key_stale(dir));
        replace_gossip_key(dir).unwrap();
        let key = signed_gossip_key(dir).unwrap().unwrap();
        assert!(!is_gossip_key_stale(dir) && !accept_gossip_key(a, &key).unwrap(), "`a` still lists `b`");
        accept(a, &signed(dir).unwrap().unwrap()).unwrap();
        assert!(matches!(accept_gossip_key(a, &SignedKey { key: [0; 32], ..key.clone() }), Err(ClusterError::Unsigned)));
        assert_eq!([(); 2].map(|()| accept_gossip_key(a, &key).unwrap()), [true, false]);
        let [new, old] = [load(a, "a"), load(b, "b")].map(|identity| identity.unwrap().gossip_key().clone());
        let opens = |(from, to)| Opener::new(to, [1]).unwrap().open(&Sealer::new(from, 1).unwrap().seal(b"load").unwrap()).is_ok();
        assert_eq!([(&new, &key.key()), (&new, &old), (&old, &new)].map(opens), [true, false, false]);
    }

    #[test]
    fn a_new_key_revokes_all_that_were_certified_before() {
        let dirs = cluster();
        let [dir, a, _] = dirs.each_ref().map(|dir| dir.path());
        let [stolen, new] = [(); 2].map(|()| NewKey::generate("a").unwrap());
        let [of_thief, certificate] = [&stolen, &new].map(|key| certify(dir, "a", &key.request()).unwrap());
        let first = serial(load(a, "a").unwrap().cert());
        assert!(new.store(a, &of_thief).is_err());
        revoke_older(dir, "a", new.store(a, &certificate).unwrap()).unwrap();
        let serials = [first, serial(&CertificateDer::from_pem_slice(of_thief.as_bytes()).unwrap()), serial(load(a, "a").unwrap().cert())];
        assert_eq!(serials.map(|serial| members(dir).unwrap().is_revoked("a", serial)), [true, true, false]);
    }
}
