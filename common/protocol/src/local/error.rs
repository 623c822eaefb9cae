//! Why a process was not moved, and what follows from that.
//!
//! Many released messages have only a `String` for a failure, and cannot get another field: older nodes reject a frame with extra bytes or
//! an unknown variant. So [`MoveError::encode`] appends the cause to the string, and [`MoveError::decode`] removes it:
//!
//! ```text
//! TEXT [cause: CAUSE]        or        TEXT [cause: CAUSE, transient]
//! ```
//!
//! `CAUSE` is the JSON name of a [`Cause`]. The sender always appends the suffix and the receiver reads only the last one, so `TEXT` decides
//! nothing. Older programs pass the suffix on as text. They decide by phrases ([`older`]), which follow a `;` in the suffix.

use mosix_model::Record;
use mosix_wire::older;
use serde::de::value::StrDeserializer;
use serde::{Deserialize, Serialize};

/// Start of the suffix of an encoded error.
const SUFFIX: &str = " [cause: ";
/// Flag in the suffix.
const TRANSIENT: &str = "transient";

/// Why a process was not moved. Unless it is [gone](Cause::Gone) it continues where it was.
#[derive(Debug, Clone, Serialize, Deserialize, thiserror::Error)]
#[serde(from = "Received")]
#[error("{why}")]
pub struct MoveError {
    /// In words.
    pub why: String,
    /// What follows from it.
    pub cause: Cause,
    /// The same move may succeed in a moment.
    pub is_transient: bool,
    /// The record of the target that declined.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub record: Option<Box<Record>>,
}

/// A [`MoveError`] from a shim of any version.
#[derive(Deserialize)]
struct Received {
    why: String,
    cause: Cause,
    /// Older shims say it in words only.
    is_transient: Option<bool>,
    record: Option<Box<Record>>,
}

impl From<Received> for MoveError {
    fn from(Received { why, cause, is_transient, record }: Received) -> Self {
        Self { is_transient: is_transient.unwrap_or_else(|| older::is_transient(&why)), why, cause, record }
    }
}

/// Kinds of [`MoveError`] that lead to different next steps.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Cause {
    /// The target's admission control declined: another target may accept.
    Refused,
    /// The target lacks a file of the process.
    MissesFile,
    /// The target has no room for its images.
    NoRoom,
    /// The process does not run any more.
    Gone,
    /// The target cannot restore this process, and another try would fail in the same way.
    Unfit,
    /// The copy was given up because it does not pay. The target is not at fault.
    Unprofitable,
    /// Anything else.
    #[serde(other)]
    Failed,
}

impl Cause {
    /// The name in JSON.
    fn name(self) -> &'static str {
        match self {
            Self::Refused => "refused",
            Self::MissesFile => "misses_file",
            Self::NoRoom => "no_room",
            Self::Gone => "gone",
            Self::Unfit => "unfit",
            Self::Unprofitable => "unprofitable",
            Self::Failed => "failed",
        }
    }
}

/// Whether a reason from an older program is transient.
pub fn is_passing(why: &str) -> bool {
    older::is_transient(why)
}

impl MoveError {
    /// One that is not transient.
    pub fn new(cause: Cause, why: impl ToString) -> Self {
        Self { why: why.to_string(), cause, is_transient: false, record: None }
    }

    /// Of the kind [`Cause::Failed`].
    pub fn failed(why: impl ToString) -> Self {
        Self::new(Cause::Failed, why)
    }

    /// The same for a failure that may not recur.
    pub fn transient(why: impl ToString) -> Self {
        Self { is_transient: true, ..Self::failed(why) }
    }

    /// Of the kind [`Cause::Gone`].
    pub fn gone(why: impl ToString) -> Self {
        Self::new(Cause::Gone, why)
    }

    /// The same error, with `context` before its text.
    #[must_use]
    pub fn context(self, context: impl std::fmt::Display) -> Self {
        Self { why: format!("{context}: {}", self.why), ..self }
    }

    /// The text and the cause, for a message that has only a string.
    pub fn encode(&self) -> String {
        let flag = if self.is_transient { format!(", {TRANSIENT}") } else { String::new() };
        let phrases = [
            (self.is_transient && !older::is_transient(&self.why), older::TRANSIENT),
            (self.cause == Cause::NoRoom && !older::is_out_of_space(&self.why), older::NO_ROOM),
        ];
        let phrases: String = phrases.iter().filter(|(is_missing, _)| *is_missing).map(|(_, phrase)| format!("; {phrase}")).collect();
        format!("{}{SUFFIX}{}{flag}{phrases}]", self.why, self.cause.name())
    }

    /// Reverses [`Self::encode`]. `None`: an older program has written the string.
    pub fn try_decode(encoded: &str) -> Option<Self> {
        let (why, suffix) = encoded.strip_suffix(']')?.rsplit_once(SUFFIX)?;
        let mut codes = suffix.split(';').next()?.split(", ");
        let cause = Cause::deserialize(StrDeserializer::<serde::de::value::Error>::new(codes.next()?)).ok()?;
        Some(Self { is_transient: codes.any(|flag| flag == TRANSIENT), ..Self::new(cause, why) })
    }

    /// Reverses [`Self::encode`]. The string of an older program gets its cause from its phrases.
    pub fn decode(encoded: &str) -> Self {
        Self::try_decode(encoded).unwrap_or_else(|| {
            let cause = if older::is_out_of_space(encoded) { Cause::NoRoom } else { Cause::Failed };
            Self { is_transient: older::is_transient(encoded), ..Self::new(cause, encoded) }
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::peer::FromHolder;

    const CAUSES: [Cause; 7] =
        [Cause::Refused, Cause::MissesFile, Cause::NoRoom, Cause::Gone, Cause::Unfit, Cause::Unprofitable, Cause::Failed];

    fn parts(error: MoveError) -> (String, Cause, bool) {
        (error.why, error.cause, error.is_transient)
    }

    proptest! {
        #[test]
        fn no_text_changes_the_cause(
            why in r"(.{0,8}|/tmp/try again|set state_dir to a folder on a larger tmpfs| \[cause: (gone|unfit, transient)\]?|[];\n]){0,4}",
            cause in proptest::sample::select(CAUSES.to_vec()),
            is_transient: bool,
        ) {
            let error = MoveError { is_transient, ..MoveError::new(cause, why) };
            prop_assert_eq!(parts(MoveError::decode(&error.encode())), parts(error));
        }
    }

    #[test]
    fn causes_and_flags_of_newer_programs_are_skipped() {
        assert_eq!(parts(MoveError::decode("x [cause: novel, urgent, transient; more]")), ("x".into(), Cause::Failed, true));
    }

    /// `FromHolder::Failed` as the previous release encodes and decodes it: the variant, the length, and the text, with no byte left over.
    fn released_bytes(why: &str) -> Vec<u8> {
        [&[4, u8::try_from(why.len()).unwrap()], why.as_bytes()].concat()
    }

    #[test]
    fn a_message_of_the_previous_release_gets_its_cause_from_its_phrases() {
        for (text, cause, is_transient) in [
            ("its memory has not come in yet: try again in a moment", Cause::Failed, true),
            ("node2: make room, or set state_dir to a folder on a larger tmpfs", Cause::NoRoom, false),
            ("cannot open pipe:[7]", Cause::Failed, false),
        ] {
            let Ok(FromHolder::Failed { why }) = postcard::from_bytes(&released_bytes(text)) else { panic!("{text}") };
            assert_eq!(parts(MoveError::decode(&why)), (text.into(), cause, is_transient));
        }
    }

    #[test]
    fn the_previous_release_finds_its_layout_and_its_phrases() {
        for (error, text) in [
            (MoveError::transient("busy"), "busy [cause: failed, transient; try again]"),
            (MoveError::transient("busy; try again"), "busy; try again [cause: failed, transient]"),
            (MoveError::new(Cause::NoRoom, "full"), "full [cause: no_room; set state_dir to a folder on a larger tmpfs]"),
            (MoveError::failed("broken"), "broken [cause: failed]"),
        ] {
            assert_eq!(postcard::to_stdvec(&FromHolder::Failed { why: error.encode() }).unwrap(), released_bytes(text));
        }
    }
}
