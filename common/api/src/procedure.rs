//! Typed calls of `mosixctl` to the `mosixd` of any node, through the control socket of its own.
//!
//! A [`Procedure`] is a type of its own. A daemon of another release that lacks it says so.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The arguments of a call.
pub trait Procedure: Serialize + DeserializeOwned {
    /// Identifies the procedure in a request.
    const NAME: &'static str;
    /// The result of a call that succeeds.
    type Output: Serialize + DeserializeOwned;
}

/// Asks for the flags of `/proc/cpuinfo` that all known nodes have.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub struct CommonFeatures {}

impl Procedure for CommonFeatures {
    const NAME: &'static str = "common_features";
    type Output = Vec<String>;
}

/// Asks for the release of each member that has named one, by node name.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub struct Releases {}

impl Procedure for Releases {
    const NAME: &'static str = "releases";
    type Output = std::collections::BTreeMap<String, String>;
}

/// Asks what `mosixctl node` has ordered last.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub struct OrderedStance {}

impl Procedure for OrderedStance {
    const NAME: &'static str = "ordered_stance";
    type Output = crate::control::Stance;
}

/// Freezes the guests before the node sleeps (root). The next order of a stance thaws them, as soon as their homes have been heard.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub struct FreezeGuests;

impl Procedure for FreezeGuests {
    const NAME: &'static str = "freeze_guests";
    type Output = ();
}

/// Replaces the node's TLS key, and revokes its older ones (root, on that node).
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub struct ReplaceKey {}

impl Procedure for ReplaceKey {
    const NAME: &'static str = "replace_key";
    type Output = ();
}

/// The request line. It is answered by a [`Return`], or by [`crate::control::Reply::Error`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Invocation {
    /// [`Procedure::NAME`].
    pub procedure: String,
    /// The node that runs it; `None` for the caller's own.
    pub node: Option<String>,
    /// The [`Procedure`].
    pub arguments: Value,
}

impl Invocation {
    /// Encodes a call.
    ///
    /// # Errors
    /// The arguments have no form in JSON.
    pub fn new<P: Procedure>(node: Option<&str>, arguments: &P) -> serde_json::Result<Self> {
        Ok(Self { procedure: P::NAME.to_owned(), node: node.map(str::to_owned), arguments: serde_json::to_value(arguments)? })
    }
}

/// The answer line of a call that has succeeded.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Return {
    /// The [`Procedure::Output`].
    pub output: Value,
}

impl From<Value> for Return {
    fn from(output: Value) -> Self {
        Self { output }
    }
}
