//! Classification of failed moves, and explanations of CRIU's errors.
//!
//! Errors of this shim have types ([`classify`]). Those of CRIU, agents and other nodes arrive as text, and get their type here ([`failure`]).

use mosix_criu::images::fpu;
use mosix_criu::{CriuError, misses_file};
use mosix_eligibility::judging::JudgeError;
use mosix_protocol::local::{Cause, MoveError, is_passing};

use super::room::is_out_of_space;

const HAS_CONNECTION: &str = "it has a connection to a Unix socket that does not move with it: it moves when it has closed that";

/// CRIU's messages for conditions that cannot be detected in advance, each with an explanation for users.
const EXPLANATIONS: [(&str, &str); 9] = [
    ("half of stream unix connection", HAS_CONNECTION),
    ("unix: Unix socket ", HAS_CONNECTION),
    (
        "Some file locks are hold",
        "it has just locked a file that was not locked when it was looked at: try again when it has given the lock back",
    ),
    ("Dangling connection", "a client is just connecting to one of its Unix sockets: try again"),
    ("unix: FATAL: Peer", "one of its processes has just connected to a Unix socket that does not move with it: try again"),
    ("in-flight socket", "a connection to one of its Unix sockets has not been accepted yet: try again"),
    (
        "Can't create link remap",
        "it has a file open whose name was deleted while the file has others: it moves when it has closed that, or opened it by one of these",
    ),
    (
        "Stale file handle",
        "a file that it has open, or its working folder, was deleted or replaced at home: it moves when it has closed or left that",
    ),
    (
        "ctty inheritance detected",
        "one of its processes has /dev/tty open for a terminal that another one of them has made: CRIU cannot carry that",
    ),
];

/// Replaces a known CRIU message by its explanation, and logs the original.
fn explain(why: String) -> String {
    let Some((_, explanation)) = EXPLANATIONS.iter().find(|(pattern, _)| why.contains(pattern)) else { return why };
    tracing::debug!("{why}");
    (*explanation).to_owned()
}

/// Classifies an error of this shim. The text is that of the whole chain.
pub fn classify(error: &anyhow::Error) -> MoveError {
    let why = format!("{error:#}");
    if let Some(typed) = error.downcast_ref::<MoveError>() {
        MoveError { why, ..typed.clone() }
    } else if let Some(JudgeError::Stays { is_transient: true, .. }) = error.downcast_ref() {
        MoveError::transient(why)
    } else if error.is::<CriuError>() {
        from_text(why)
    } else {
        MoveError::failed(why)
    }
}

/// Classifies a reason that another program has given.
pub fn from_text(why: String) -> MoveError {
    let why = explain(why);
    let cause = if is_out_of_space(&why) { Cause::NoRoom } else { Cause::Failed };
    MoveError { is_transient: is_passing(&why), ..MoveError::new(cause, why) }
}

/// The same for the failure of a move to `target`. `why` may contain the target's own error message.
pub fn failure(target: &str, why: String, refused: bool) -> MoveError {
    let error = from_text(why);
    let target_reason = error.why.split_once(&format!("{target}: ")).map(|(_, reason)| reason);
    let cause = match error.cause {
        Cause::Failed if refused => Cause::Refused,
        Cause::Failed if target_reason.is_some_and(misses_file) => Cause::MissesFile,
        Cause::Failed if !error.is_transient && target_reason.is_some_and(is_lasting) => Cause::Unfit,
        cause => cause,
    };
    MoveError { cause, ..error }
}

/// Whether a target's reason says that it cannot restore the process, other than for a shortage or a Unix connection, which may end.
fn is_lasting(reason: &str) -> bool {
    const PASSING: [&str; 5] =
        ["Cannot allocate memory", "Too many open files", "Resource temporarily unavailable", "killed by signal", "sk-unix.c"];
    reason.contains(fpu::LACKS) || reason.contains("CRIU could not restore") && !PASSING.iter().any(|words| reason.contains(words))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn known_criu_errors_are_explained() {
        let said = "CRIU could not dump: (criu/sk-unix.c:479): unix: Dangling connection 6278639";
        let error = failure("node2", said.to_owned(), false);
        assert!(!error.why.contains("CRIU") && error.is_transient, "{}", error.why);
        let other = "node2: CRIU could not restore: Can't open file a: No such file or directory";
        let error = failure("node2", other.to_owned(), false);
        assert_eq!((error.why.as_str(), error.cause), (other, Cause::MissesFile));
    }

    #[test]
    fn a_target_that_cannot_restore_a_process_is_unfit() {
        let cause = |reason: &str| failure("node2", format!("node2: {reason}"), false).cause;
        assert_eq!(cause(&fpu::FitError::Lacks { thread: 7, what: "a shadow stack" }.to_string()), Cause::Unfit);
        assert_eq!(cause("CRIU could not restore: FPU xsave area present, but host cpu doesn't support it"), Cause::Unfit);
        assert_eq!(cause("CRIU could not restore: Unable to map: Cannot allocate memory"), Cause::Failed);
        assert_eq!(cause("the body broke off"), Cause::Failed);
    }

    #[test]
    fn own_errors_are_classified_by_type_and_not_by_text() {
        let error = classify(&anyhow::Error::new(MoveError::transient("it is busy")).context("cannot freeze it"));
        assert_eq!((error.why.as_str(), error.is_transient), ("cannot freeze it: it is busy", true));
        assert!(!classify(&anyhow::anyhow!("cannot open /tmp/try again")).is_transient);
        let stays = |is_transient| JudgeError::Stays {
            pid: 2,
            program: "sh".into(),
            reasons: "it has /tmp/try again open".into(),
            is_bound: false,
            is_brief: false,
            is_transient,
        };
        assert!(classify(&stays(true).into()).is_transient && !classify(&stays(false).into()).is_transient);
        assert!(classify(&CriuError::Refused { what: "dump", reason: "unix: Dangling connection 7".into() }.into()).is_transient);
    }
}
