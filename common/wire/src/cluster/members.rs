//! The list of members and its file.

use std::net::IpAddr;
use std::path::Path;

use data_encoding::{HEXLOWER, HEXLOWER_PERMISSIVE};
use mosix_api::stored::cluster::{Access, Member, MembersFile};
use rustls_pki_types::DnsName;

use super::{ClusterError, files};

/// All members, ordered by id, with unique names, ids and addresses.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Members(Vec<Member>, Access);

impl Members {
    /// A list that came from a file or from another node.
    ///
    /// # Errors
    /// In words, what is wrong with it.
    pub(super) fn checked(list: Vec<Member>, access: Access) -> Result<Self, String> {
        let mut members = Self(Vec::new(), access);
        for member in list {
            if member.id == 0 {
                return Err(format!("{} has the id 0", member.name));
            }
            members.insert(member).map_err(|e| e.to_string())?;
        }
        Ok(members)
    }

    pub(super) fn access(&self) -> &Access {
        &self.1
    }

    pub(super) fn access_mut(&mut self) -> &mut Access {
        &mut self.1
    }

    /// The member of that name.
    pub fn get(&self, name: &str) -> Option<&Member> {
        self.0.iter().find(|m| m.name == name)
    }

    /// The member with that number.
    pub fn by_id(&self, id: u32) -> Option<&Member> {
        self.0.binary_search_by_key(&id, |m| m.id).ok().and_then(|at| self.0.get(at))
    }

    /// The member with that address.
    pub fn at(&self, address: IpAddr) -> Option<&Member> {
        self.0.iter().find(|m| m.addresses().any(|own| own == address))
    }

    /// The members in the order of their ids.
    pub fn iter(&self) -> std::slice::Iter<'_, Member> {
        self.0.iter()
    }

    /// Number of members.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether the cluster has no member yet.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds one; nothing changes on error.
    ///
    /// # Errors
    /// [`ClusterError::BadName`], [`ClusterError::BadAddress`] or [`ClusterError::Duplicate`].
    pub fn insert(&mut self, member: Member) -> Result<(), ClusterError> {
        check_name(&member.name)?;
        if let Some(bad) = member.also.iter().find(|address| !is_unicast(**address)) {
            return Err(ClusterError::BadAddress(bad.to_string()));
        }
        for other in &self.0 {
            let (what, value) = if other.name == member.name {
                ("name", member.name)
            } else if other.id == member.id {
                ("id", member.id.to_string())
            } else if other.address == member.address {
                ("address", member.address.to_string())
            } else if let Some(shared) = shared(&member, other) {
                ("address", shared.to_string())
            } else {
                continue;
            };
            return Err(ClusterError::Duplicate { what, value, owner: other.name.clone() });
        }
        let at = self.0.partition_point(|m| m.id < member.id);
        self.0.insert(at, member);
        Ok(())
    }

    /// Takes one out, and returns it.
    pub(super) fn remove(&mut self, name: &str) -> Option<Member> {
        let at = self.0.iter().position(|member| member.name == name)?;
        Some(self.0.remove(at))
    }

    /// One above the highest: ids of deleted members come back as late as possible.
    pub(super) fn next_id(&self) -> Result<u32, ClusterError> {
        let highest = self.0.last().map_or(0, |m| m.id);
        highest.checked_add(1).ok_or_else(|| ClusterError::Duplicate {
            what: "id",
            value: highest.to_string(),
            owner: "the highest possible ID".to_owned(),
        })
    }
}

/// An address that both have. Only daemons may share one, by different ports.
fn shared(one: &Member, other: &Member) -> Option<IpAddr> {
    let of_one = one.also.iter().copied().find(|address| other.addresses().any(|own| own == *address));
    of_one.or_else(|| other.also.iter().copied().find(|address| one.address.ip() == *address))
}

/// Whether an address is one machine's, and the same seen from everywhere.
pub(super) fn is_unicast(address: IpAddr) -> bool {
    let is_link_local = matches!(address, IpAddr::V6(address) if address.is_unicast_link_local());
    !address.is_unspecified() && !address.is_multicast() && !is_link_local
}

impl<'a> IntoIterator for &'a Members {
    type Item = &'a Member;
    type IntoIter = std::slice::Iter<'a, Member>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

/// Checks that `name` can be a member's: `[a-z0-9-]{1,63}`, a valid DNS label that no one can take for a number, and
/// none of the names that this folder or the command line gives another meaning.
///
/// # Errors
/// [`ClusterError::BadName`] with the reason.
pub fn check_name(name: &str) -> Result<(), ClusterError> {
    let bad = |why| Err(ClusterError::BadName { name: name.chars().take(80).collect(), why });
    if name.is_empty() || name.len() > 63 {
        return bad("the name is empty or too long");
    }
    if !name.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-') {
        return bad("the name contains invalid characters");
    }
    if name.starts_with('-') || name.ends_with('-') {
        return bad("the name starts or ends with -");
    }
    if matches!(name, "ca" | "gossip" | "members" | "home") {
        return bad("the name is reserved");
    }
    if !name.bytes().any(|b| b.is_ascii_lowercase()) || DnsName::try_from(name).is_err() {
        return bad("the name looks like a number");
    }
    Ok(())
}

/// The content of `members.toml`.
#[derive(Debug, Clone, Default)]
pub(super) struct Stored {
    pub(super) version: u64,
    /// Empty without one; not verified.
    pub(super) signature: Vec<u8>,
    pub(super) members: Members,
}

pub(super) fn read(path: &Path) -> Result<Stored, ClusterError> {
    let damaged = |why: String| ClusterError::Damaged { path: path.to_owned(), why };
    let text = String::from_utf8(files::read(path)?).map_err(|_| damaged("the file is not UTF-8 text".to_owned()))?;
    let file: MembersFile = toml::from_str(&text).map_err(|error| damaged(mosix_api::format::toml_error(&text, &error)))?;
    let members = Members::checked(file.member, file.access).map_err(damaged)?;
    let signature = HEXLOWER_PERMISSIVE.decode(file.signature.as_bytes()).map_err(|e| damaged(format!("signature: {e}")))?;
    Ok(Stored { version: file.version, signature, members })
}

pub(super) fn write(path: &Path, stored: &Stored) -> Result<(), ClusterError> {
    let Stored { version, signature, members } = stored;
    let file =
        MembersFile { version: *version, signature: HEXLOWER.encode(signature), member: members.0.clone(), access: members.1.clone() };
    let body = toml::to_string(&file).map_err(|e| ClusterError::Damaged { path: path.to_owned(), why: e.to_string() })?;
    let text = format!("# Members of this cluster. The same file must be on every node.\n{body}");
    files::write(path, text.as_bytes(), files::PUBLIC)
}
