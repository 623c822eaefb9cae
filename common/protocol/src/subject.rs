//! The group that a stream is about, named before its handshake (`mosix_wire::subject`): guests and sessions have shims of their own, to which the node's shim passes
//! the connection.

use std::fmt;
use std::str::FromStr;

use crate::peer::{Opening, Whom};

const OFFER: &str = "mosix-offer";
const BURST: &str = "mosix-burst/";
const GROUP: &str = "mosix-group/";

/// Subject of a stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Subject {
    /// The node is offered a group.
    Offer,
    /// A group that the node holds or has accepted, or whose home it is.
    Group(u64),
    /// The node is offered jobs of the burst with this number.
    Burst(u64),
}

impl Subject {
    /// That of a stream with this first message; `None` if it is for the node's shim or for `mosixd`.
    pub fn of(opening: &Opening) -> Option<Self> {
        let group = match opening {
            Opening::Offer(_) | Opening::Trees(_) | Opening::Shared | Opening::SharedOffer { .. } => return Some(Self::Offer),
            Opening::Body { stamp }
            | Opening::PostCopy { stamp, .. }
            | Opening::Tunnel { stamp }
            | Opening::NeverRan { stamp }
            | Opening::Processes { stamp }
            | Opening::CompareFiles { stamp, .. }
            | Opening::Files { stamp }
            | Opening::NeedsRoot { stamp }
            | Opening::Recall { stamp, .. }
            | Opening::Direct { to: Whom::Guest(stamp), .. } => stamp.group,
            Opening::Part(order) => order.whole.group,
            Opening::Bridge { to, .. } => to.group,
            Opening::Settings { group }
            | Opening::OpenFiles { group, .. }
            | Opening::Kills { group }
            | Opening::OverdueRecall { group } => *group,
            Opening::Direct { to: Whom::Node { .. }, .. }
            | Opening::Record
            | Opening::Vouch { .. }
            | Opening::Pair
            | Opening::Affinities(_)
            | Opening::Bandwidth => return None,
        };
        Some(Self::Group(group))
    }
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Offer => f.write_str(OFFER),
            Self::Group(group) => write!(f, "{GROUP}{group:x}"),
            Self::Burst(number) => write!(f, "{BURST}{number:x}"),
        }
    }
}

/// It is something else.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Unknown;

impl FromStr for Subject {
    type Err = Unknown;

    fn from_str(text: &str) -> Result<Self, Unknown> {
        match text.strip_prefix(GROUP) {
            Some(group) => u64::from_str_radix(group, 16).map(Self::Group).map_err(|_| Unknown),
            None if text == OFFER => Ok(Self::Offer),
            None => text.strip_prefix(BURST).and_then(|number| u64::from_str_radix(number, 16).ok()).map(Self::Burst).ok_or(Unknown),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_subject_is_understood_as_it_was_meant(group: u64, text in ".{0,30}") {
            for subject in [Subject::Offer, Subject::Group(group)] {
                prop_assert_eq!(subject.to_string().parse(), Ok(subject));
            }
            let _ = text.parse::<Subject>();
            let _ = format!("{GROUP}{text}").parse::<Subject>();
        }
    }
}
