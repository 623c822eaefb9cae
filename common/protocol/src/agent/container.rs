//! The description of a group that runs in mount and user namespaces of its own.
//!
//! It travels as the only entry of [`Setup::names`](super::Setup::names). Such a guest finds the files for name lookups in its own root directory.

use serde::{Deserialize, Serialize};

/// No file has this relative path.
const NAME: &str = "container";

/// What an agent needs to give a guest the surroundings of its container.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Container {
    /// The files `setgroups`, `uid_map` and `gid_map` of user_namespaces(7), each with its contents. Empty without a user namespace.
    pub maps: Vec<(String, String)>,
    /// The prefixes in the [table of paths](super::paths) that it has.
    pub prefixes: Vec<String>,
    /// Mount points whose directory it also sees at another path. Each is a mount of its own, or `..` and getcwd(3) would mix them up.
    pub aliases: Vec<String>,
    /// Directories with mounts that a holder would mix up with others. A lookup of one is a recall.
    pub home_only: Vec<String>,
}

impl Container {
    /// The entry for the names.
    #[must_use]
    pub fn to_name(&self) -> (String, Vec<u8>) {
        (NAME.to_owned(), serde_json::to_vec(self).unwrap_or_default())
    }

    /// Finds it there.
    ///
    /// # Errors
    /// The entry is malformed.
    pub fn among(names: &[(String, Vec<u8>)]) -> std::io::Result<Option<Self>> {
        names.iter().find(|(name, _)| name == NAME).map(|(_, text)| Ok(serde_json::from_slice(text)?)).transpose()
    }
}
