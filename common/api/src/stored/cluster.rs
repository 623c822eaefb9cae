//! The TOML files in the directory of a cluster. The authority signs the list of members, with its table `access`.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::str::FromStr;
use std::{fmt, iter};

use serde::{Deserialize, Serialize};

/// `members.toml`.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MembersFile {
    /// Rises with each change; absent in lists that no authority has signed yet.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub version: u64,
    /// Hexadecimal.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub signature: String,
    /// The nodes.
    #[serde(default)]
    pub member: Vec<Member>,
    /// What they may do.
    #[serde(default, skip_serializing_if = "Access::is_default")]
    pub access: Access,
}

#[allow(clippy::trivially_copy_pass_by_ref, reason = "serde's signature")]
fn is_zero(version: &u64) -> bool {
    *version == 0
}

/// One node of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Member {
    /// Unique name, also the DNS name in its certificate.
    pub name: String,
    /// Unique number, at least 1; never given to another name while the member is listed.
    pub id: u32,
    /// Where its daemon listens: TCP for TLS, UDP for gossip.
    pub address: SocketAddr,
    /// Its other addresses, of IPv6 or in other networks: what comes from them is the member's, too. Listed here and not told by its daemon: whoever can claim an
    /// address speaks from it to all members, and gets what guests send to it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub also: Vec<IpAddr>,
}

impl Member {
    /// All its addresses, that of its daemon first.
    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        iter::once(self.address.ip()).chain(self.also.iter().copied())
    }
}

/// The table `access` of `members.toml`. A list without it keeps its signature from before that table existed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Access {
    /// Of the members that `roles` lacks.
    pub default: Role,
    /// By the names of members.
    pub roles: BTreeMap<String, Role>,
    /// Those that differ from 1.
    pub weights: Vec<Weight>,
    /// The lowest valid serial number of each name's certificates.
    pub serials: BTreeMap<String, u64>,
}

impl Access {
    /// Whether it allows everything.
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// The weight of a user in fair share.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Weight {
    /// The user.
    pub uid: u32,
    /// Relative to the others.
    pub weight: u16,
}

/// For which users a member is trusted. The default allows everything.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Role {
    /// The users whose processes, jobs and orders other nodes accept from it.
    pub sends: Ids,
    /// The users whose processes and jobs other nodes give to it.
    pub holds: Ids,
}

/// A set of user or group IDs. Its text is `all`, `none`, or IDs and ranges such as `1000-1999,65534`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct Ids(Vec<RangeInclusive<u32>>);

impl Ids {
    /// Whether the set has this ID.
    pub fn contains(&self, id: u32) -> bool {
        self.0.iter().any(|range| range.contains(&id))
    }

    /// Whether it is `all`.
    pub fn is_all(&self) -> bool {
        *self == Self::default()
    }
}

/// All IDs.
impl Default for Ids {
    fn default() -> Self {
        Self(vec![0..=u32::MAX])
    }
}

impl FromStr for Ids {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let range = |part: &str| {
            let (first, last) = part.split_once(['-', '\u{2013}']).unwrap_or((part, part));
            let (first, last) = (first.trim().parse().ok()?, if last.trim().is_empty() { u32::MAX } else { last.trim().parse().ok()? });
            (first <= last).then_some(first..=last)
        };
        let malformed = || "give `all`, `none`, or numeric user IDs such as `1000-1999,65534` or `1000-`".to_owned();
        match text.trim().to_ascii_lowercase().as_str() {
            "all" => Ok(Self::default()),
            "none" => Ok(Self(Vec::new())),
            // `1,000-2,000` must not admit user 1.
            text if text.split([',', '-']).any(|number| number.trim().len() > 1 && number.trim().starts_with('0')) => Err(malformed()),
            text => text.split(',').map(range).collect::<Option<_>>().map(Self).ok_or_else(malformed),
        }
    }
}

impl fmt::Display for Ids {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = |range: &RangeInclusive<u32>| match (*range.start(), *range.end()) {
            (0, u32::MAX) if self.is_all() => "all".to_owned(),
            (first, u32::MAX) => format!("{first}-"),
            (first, last) if first == last => first.to_string(),
            (first, last) => format!("{first}-{last}"),
        };
        f.write_str(&if self.0.is_empty() { "none".to_owned() } else { self.0.iter().map(text).collect::<Vec<_>>().join(",") })
    }
}

impl From<Ids> for String {
    fn from(ids: Ids) -> Self {
        ids.to_string()
    }
}

impl TryFrom<String> for Ids {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

/// `tokens.toml`: all tokens of an authority.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tokens {
    /// Valid ones, and those that have lately ended.
    #[serde(default)]
    pub token: Vec<TokenRow>,
}

/// A token as its authority remembers it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenRow {
    /// By which it is revoked.
    pub id: String,
    /// Nodes that can still join with it.
    pub uses: u32,
    /// When it ends, in seconds since 1970.
    pub ends_s: u64,
    /// HMAC of the id with the secret as key.
    pub proof: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_read_as_people_type_them() {
        let shown = |text: &str| text.parse::<Ids>().map(|ids| ids.to_string()).unwrap_or_default();
        assert_eq!([" ALL", "None", "1000 - 1999, 7", "1000-", "0-"].map(shown), ["all", "none", "1000-1999,7", "1000-", "all"]);
        assert_eq!(["", "-5", "9-3", "anna", "1,000-2,000", "1,,2"].map(shown), [""; 6]);
    }
}
