//! A node's need for free memory.

use serde::{Deserialize, Serialize};

/// How soon memory must be freed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Urgency {
    /// There is enough.
    #[default]
    None,
    /// Processes must leave, and are copied at full speed.
    Leave,
    /// Growers must also be stopped until then.
    Stop,
}
