//! Messages that may follow a load query.

use mosix_model::Request;
use serde::{Deserialize, Serialize};

/// Asks for room for a process that the sender is about to offer.
#[derive(Debug, Serialize, Deserialize)]
pub struct AdvanceRequest {
    /// The same request as in the offer.
    pub request: Request,
    /// Pid of the process at home.
    pub pid: i32,
    /// Its command name.
    pub comm: String,
}

/// Answer to an [`AdvanceRequest`].
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AdvanceAnswer {
    /// The room is reserved while the stream is open, for some seconds at most.
    Reserved,
    /// Admission control declines, for this reason.
    Refused(String),
}
