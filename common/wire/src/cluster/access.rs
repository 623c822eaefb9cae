//! What the authority allows: the roles of members, the weights of users, and which certificates are revoked. It is signed with the member list.

use std::collections::BTreeMap;
use std::path::Path;

use mosix_api::stored::cluster::{Ids, Role, Weight};

use super::{ClusterError, MEMBERS, Members, files, holds_authority, list, members, not_member};

/// A role forbids a move or an order.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the role of {node} does not allow it to {verb} processes of user {uid}: `mosixctl cluster roles` lists the roles")]
pub struct Forbidden {
    node: String,
    verb: &'static str,
    uid: u32,
}

impl Members {
    /// The role of a member.
    pub fn role(&self, name: &str) -> &Role {
        self.access().roles.get(name).unwrap_or(self.default_role())
    }

    /// The role of the members that have none of their own.
    pub fn default_role(&self) -> &Role {
        &self.access().default
    }

    /// Whether any role forbids something.
    pub fn has_roles(&self) -> bool {
        self.access().roles.values().chain([self.default_role()]).any(|role| *role != Role::default())
    }

    /// Checks that other nodes may take a member's word for this user.
    ///
    /// # Errors
    /// Its role forbids that.
    pub fn permit_sender(&self, name: &str, uid: u32) -> Result<(), Forbidden> {
        if self.role(name).sends.contains(uid) { Ok(()) } else { Err(Forbidden { node: name.to_owned(), verb: "send", uid }) }
    }

    /// Checks that a process of this user and `home` may run on `holder`. It may always run at home.
    ///
    /// # Errors
    /// One of the two roles forbids that.
    pub fn permit(&self, home: &str, holder: &str, uid: u32) -> Result<(), Forbidden> {
        if home == holder {
            return Ok(());
        }
        self.permit_sender(home, uid)?;
        if self.role(holder).holds.contains(uid) { Ok(()) } else { Err(Forbidden { node: holder.to_owned(), verb: "hold", uid }) }
    }

    /// The weights of users in fair share, where they differ from 1.
    pub fn weights(&self) -> BTreeMap<u32, u16> {
        self.access().weights.iter().map(|row| (row.uid, row.weight.max(1))).collect()
    }

    pub(crate) fn is_revoked(&self, name: &str, serial: u64) -> bool {
        self.access().serials.get(name).is_some_and(|lowest| serial < *lowest)
    }
}

/// Changes the list in the authority's folder, and signs it as its next version, whose number `change` gets.
pub(super) fn change<T>(dir: &Path, change: impl FnOnce(&mut Members, u64) -> Result<T, ClusterError>) -> Result<T, ClusterError> {
    let _lock = files::lock_dir(dir)?;
    if !holds_authority(dir) {
        return Err(ClusterError::NoAuthority(dir.to_owned()));
    }
    let mut stored = members::read(&dir.join(MEMBERS))?;
    let result = change(&mut stored.members, stored.version + 1)?;
    list::store_next(dir, stored).map(|()| result)
}

/// Changes the role of a member, or else the default role. What is `None` stays.
///
/// # Errors
/// [`ClusterError::NoAuthority`], [`ClusterError::NotMember`], or what reading and writing the folder gives.
pub fn set_role(dir: &Path, name: Option<&str>, sends: Option<Ids>, holds: Option<Ids>) -> Result<(), ClusterError> {
    change(dir, |members, _| {
        if let Some(name) = name.filter(|name| members.get(name).is_none()) {
            return Err(not_member(name, dir.join(MEMBERS), members));
        }
        let old = name.map_or(members.default_role(), |name| members.role(name)).clone();
        let (role, access) = (Role { sends: sends.unwrap_or(old.sends), holds: holds.unwrap_or(old.holds) }, members.access_mut());
        match name {
            Some(name) => drop(access.roles.insert(name.to_owned(), role)),
            None => access.default = role,
        }
        Ok(())
    })
}

/// Gives a member the default role again.
///
/// # Errors
/// As [`set_role`].
pub fn reset_role(dir: &Path, name: &str) -> Result<(), ClusterError> {
    change(dir, |members, _| {
        members.get(name).ok_or_else(|| not_member(name, dir.join(MEMBERS), members))?;
        members.access_mut().roles.remove(name);
        Ok(())
    })
}

/// Sets the weight of a user in fair share.
///
/// # Errors
/// [`ClusterError::NoAuthority`], or what reading and writing the folder gives.
pub fn set_weight(dir: &Path, uid: u32, weight: u16) -> Result<(), ClusterError> {
    change(dir, |members, _| {
        let weights = &mut members.access_mut().weights;
        weights.retain(|row| row.uid != uid);
        weights.extend((weight != 1).then_some(Weight { uid, weight }));
        Ok(())
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::{SignedMembers, accept, add, bundle, init, signed};

    #[test]
    fn roles_travel_with_the_list_and_cannot_be_stripped() {
        let [authority, node] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let (dir, node) = (authority.path(), node.path());
        init(dir).unwrap();
        add(dir, "a", "10.0.0.1:1", &[]).and(add(dir, "b", "10.0.0.2:1", &[])).and(bundle(dir, "b", node)).unwrap();
        assert!(!std::fs::read_to_string(dir.join(MEMBERS)).unwrap().contains("access"));
        set_role(dir, None, "1000-".parse().ok(), None).and(set_role(dir, Some("a"), None, "1000".parse().ok())).unwrap();
        set_weight(dir, 1000, 3).unwrap();
        let bytes = postcard::to_stdvec(&signed(dir).unwrap().unwrap()).unwrap();
        let list = |bytes: &[u8]| postcard::from_bytes::<SignedMembers>(bytes).unwrap();
        assert!(matches!(accept(node, &list(&bytes[..bytes.len() - 1])), Err(ClusterError::Unsigned)));
        assert!(accept(node, &list(&bytes)).unwrap());
        let members = crate::cluster::members(node).unwrap();
        let permits = |(home, holder, uid)| members.permit(home, holder, uid).is_ok();
        assert_eq!([("a", "b", 1001), ("b", "a", 1000), ("a", "a", 0)].map(permits), [true; 3]);
        assert_eq!([("a", "b", 0), ("b", "a", 1001)].map(permits), [false; 2]);
        assert_eq!(members.weights(), [(1000, 3)].into());
        assert!(matches!(set_weight(node, 1000, 9), Err(ClusterError::NoAuthority(_))));
    }
}
