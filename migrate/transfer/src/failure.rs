//! Gives each failure of a move its [`Cause`].
//!
//! The program in which an error arises classifies it by its type ([`classify`]), and sends the result ([`MoveError::encode`]). The receiver
//! decodes it ([`from_text`], [`failure`]). Only the texts of CRIU ([`log`]) and of older releases ([`older`]) are recognised by their wording.

use mosix_criu::images::fpu::FitError;
use mosix_criu::{CriuError, log};
use mosix_eligibility::judging::JudgeError;
use mosix_protocol::local::{Cause, MoveError};
use mosix_wire::older::{self, RestoreFailure};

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
    if let Some(FitError::Lacks { .. }) = error.downcast_ref() {
        return MoveError::new(Cause::Unfit, why);
    }
    match error.downcast_ref() {
        Some(CriuError::Refused { what: "restore", reason }) if log::lacks_io_uring(reason) => {
            MoveError::new(Cause::Unfit, "the process has an io_uring, and this node's CRIU lacks the patch for it: update the node")
        }
        Some(CriuError::Refused { what: "restore", reason }) => {
            explain(reason).unwrap_or_else(|| MoveError::new(restore_cause(reason), why))
        }
        Some(CriuError::Refused { reason, .. } | CriuError::Lost(reason)) => explain(reason).unwrap_or_else(|| MoveError::failed(why)),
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

/// Decodes the reason in a message of another program.
pub fn from_text(why: String) -> MoveError {
    MoveError::try_decode(&why).unwrap_or_else(|| from_older(&why))
}

/// Older programs pass CRIU's messages on as they are.
fn from_older(why: &str) -> MoveError {
    explain(why).unwrap_or_else(|| MoveError::decode(why))
}

/// As [`from_text`], for the failure of a move to `target`. `refused`: the message says that the target's policy has declined.
pub fn failure(target: &str, why: String, refused: bool) -> MoveError {
    let error = MoveError::try_decode(&why).unwrap_or_else(|| {
        let error = from_older(&why);
        let cause = match older::restore_failure(target, &error.why) {
            Some(RestoreFailure::Registers) => Cause::Unfit,
            Some(RestoreFailure::Criu(reason)) => restore_cause(reason),
            None => error.cause,
        };
        MoveError { cause, ..error }
    });
    if refused && error.cause == Cause::Failed { MoveError { cause: Cause::Refused, ..error } } else { error }
}

/// Keeps an error while only its text passes through a commit state machine or CRIU. The first one counts: later errors are its consequences.
#[derive(Debug, Default)]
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
            (FitError::Lacks { thread: 7, what: "a shadow stack" }.into(), (Cause::Unfit, false)),
            (std::io::Error::other(MoveError::transient("locked")).into(), (Cause::Failed, true)),
            (MoveError::new(Cause::NoRoom, "full").into(), (Cause::NoRoom, false)),
            (anyhow::Error::new(MoveError::transient("busy")).context("cannot freeze"), (Cause::Failed, true)),
        ]
    }

    #[test]
    fn a_decision_reaches_home_whatever_the_wording() {
        for (error, expected) in errors() {
            let error = classify(&error);
            for why in [error.why.clone(), "reworded".into(), format!("node2: try again; CRIU could not restore: {MISSING} {DANGLING}")] {
                let received = failure("node2", MoveError { why: why.clone(), ..error.clone() }.encode(), false);
                assert_eq!((received.why.clone(), decision(received)), (why, expected));
            }
        }
    }

    #[test]
    fn an_older_home_reaches_the_same_decision() {
        for (error, expected) in errors() {
            // More text after the suffix hides it, so that only the phrases count.
            let why = classify(&error).context("node2").encode() + ".";
            assert_eq!(decision(failure("node2", why.clone(), false)), expected, "{why}");
        }
    }

    #[test]
    fn reasons_of_older_nodes_are_recognised() {
        let older = |why: &str| decision(failure("node2", why.into(), false));
        assert_eq!(older(&format!("node2: CRIU could not restore: {MISSING}")), (Cause::MissesFile, false));
        assert_eq!(older(&format!("node2: CRIU could not restore: {XSAVE}")), (Cause::Unfit, false));
        assert_eq!(older(&format!("node2: CRIU could not restore: {SHORTAGE}")), (Cause::Failed, false));
        assert_eq!(older("node2: thread 7 uses a shadow stack, which this node's CPU lacks"), (Cause::Unfit, false));
        assert_eq!(older("node2: the body broke off"), (Cause::Failed, false));
        assert_eq!(decision(failure("node2", "node2: the node is busy: try again soon".into(), true)), (Cause::Refused, true));
        let error = from_text(format!("CRIU could not dump: {DANGLING}"));
        assert!(!error.why.contains("CRIU") && error.is_transient, "{}", error.why);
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
            assert_eq!(decision(from_text(classify(&error).encode())), (Cause::Failed, false), "{error}");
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
