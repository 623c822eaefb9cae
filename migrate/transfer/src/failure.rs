//! Gives each failure of a move its [`Cause`].
//!
//! The program in which an error arises classifies it by its type ([`classify`]), and sends the result. Only the texts of CRIU ([`log`]) are
//! recognised by their wording.

use mosix_criu::images::fpu::FitError;
use mosix_criu::{CriuError, log};
use mosix_eligibility::judging::JudgeError;
use mosix_protocol::local::{Cause, MoveError};

/// Classifies an error of this program. The text is that of the whole chain, unless CRIU's message has a better explanation.
pub fn classify(error: &anyhow::Error) -> MoveError {
    let why = format!("{error:#}");
    let wrapped = || error.downcast_ref::<std::io::Error>()?.get_ref()?.downcast_ref();
    if let Some(typed) = error.downcast_ref::<MoveError>().or_else(wrapped) {
        return MoveError { why, ..typed.clone() };
    }
    if let Some(JudgeError::Stays { is_transient: true, .. }) = error.downcast_ref() {
        return MoveError::transient(why);
    }
    if error.is::<FitError>() {
        return MoveError::new(Cause::Unfit, why);
    }
    match error.downcast_ref() {
        Some(CriuError::Refused { what: "restore", reason }) => {
            explain(reason).unwrap_or_else(|| MoveError::new(restore_cause(reason), why))
        }
        Some(CriuError::Refused { reason, .. } | CriuError::Lost(reason)) => explain(reason).unwrap_or_else(|| MoveError::failed(why)),
        Some(CriuError::Passing(_)) => MoveError::transient(why),
        _ => MoveError::failed(why),
    }
}

/// Replaces a known message of CRIU by its explanation, and logs the original.
fn explain(reason: &str) -> Option<MoveError> {
    let log::Obstacle { why, is_transient } = log::obstacle(reason)?;
    tracing::debug!("{reason}");
    Some(MoveError { is_transient, ..MoveError::failed(why) })
}

fn restore_cause(reason: &str) -> Cause {
    if log::misses_file(reason) {
        Cause::MissesFile
    } else if log::is_permanent(reason) {
        Cause::Unfit
    } else {
        Cause::Failed
    }
}

/// Keeps an error while only its text passes through a commit state machine or CRIU. The first one counts: later errors are its consequences.
#[derive(Debug, Clone, Default)]
pub struct FirstError(Option<MoveError>);

impl FirstError {
    /// Keeps `error` if it is the first, and returns its text. A source that gives a copy up breaks its stream, which the destination may
    /// report first, so that cause always counts.
    pub fn keep(&mut self, error: MoveError) -> String {
        let why = error.why.clone();
        if self.0.is_none() || error.cause == Cause::Unprofitable {
            self.0 = Some(error);
        }
        why
    }

    /// Returns `reported`, with the cause of the kept error if it is that error. The failure may have had another reason, such as a timeout.
    pub fn take(&mut self, reported: MoveError) -> MoveError {
        self.0.take().filter(|kept| kept.why == reported.why || kept.cause == Cause::Unprofitable).unwrap_or(reported)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MISSING: &str = "Can't open file a: No such file or directory";
    const XSAVE: &str = "FPU xsave area present, but host cpu doesn't support it";
    const SHORTAGE: &str = "Unable to map: Cannot allocate memory";
    const DANGLING: &str = "(criu/sk-unix.c:479): unix: Dangling connection 6278639";

    #[test]
    fn a_copy_that_was_given_up_explains_its_broken_stream() {
        let mut first = FirstError::default();
        let why = first.keep(MoveError::failed("the page stream broke"));
        first.keep(MoveError::new(Cause::Unprofitable, "the copy was given up"));
        assert_eq!(first.take(MoveError::failed(why)).cause, Cause::Unprofitable);
    }

    fn decision(error: MoveError) -> (Cause, bool) {
        (error.cause, error.is_transient)
    }

    fn restore(reason: &str) -> anyhow::Error {
        CriuError::Refused { what: "restore", reason: reason.into() }.into()
    }

    /// Errors at a destination, each with its decision.
    fn errors() -> [(anyhow::Error, (Cause, bool)); 8] {
        [
            (restore(MISSING), (Cause::MissesFile, false)),
            (restore(XSAVE), (Cause::Unfit, false)),
            (restore(SHORTAGE), (Cause::Failed, false)),
            (restore(DANGLING), (Cause::Failed, true)),
            (FitError { thread: 7, what: "a shadow stack" }.into(), (Cause::Unfit, false)),
            (std::io::Error::other(MoveError::transient("locked")).into(), (Cause::Failed, true)),
            (MoveError::new(Cause::NoRoom, "full").into(), (Cause::NoRoom, false)),
            (anyhow::Error::new(MoveError::transient("busy")).context("cannot freeze"), (Cause::Failed, true)),
        ]
    }

    #[test]
    fn each_error_has_its_cause() {
        for (error, expected) in errors() {
            assert_eq!(decision(classify(&error)), expected, "{error:#}");
        }
    }

    #[test]
    fn the_name_of_a_file_decides_nothing() {
        let name = "/tmp/try again, Dangling connection";
        let stays = |is_transient| JudgeError::Stays {
            pid: 2,
            program: "sh".into(),
            reasons: format!("{name} is open"),
            is_bound: false,
            is_brief: false,
            is_transient,
        };
        assert!(classify(&stays(true).into()).is_transient);
        for error in [stays(false).into(), anyhow::anyhow!("cannot open {name}"), CriuError::Vetoed(format!("{name} is locked")).into()] {
            assert_eq!(decision(classify(&error)), (Cause::Failed, false), "{error}");
        }
    }

    #[test]
    fn only_the_error_that_was_reported_gives_its_cause() {
        let cause = |reported: &str| {
            let mut first = FirstError::default();
            assert_eq!(first.keep(MoveError::new(Cause::NoRoom, "full")), "full");
            assert_eq!(first.keep(MoveError::gone("closed")), "closed");
            first.take(MoveError::failed(reported)).cause
        };
        assert_eq!([cause("full"), cause("timeout")], [Cause::NoRoom, Cause::Failed]);
    }
}
