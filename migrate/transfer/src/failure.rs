//! Classification of failed moves, and explanations of CRIU's errors.

use mosix_criu::misses_file;
use mosix_link::local::{Cause, MoveError};

use super::room::is_out_of_space;

/// CRIU's messages for conditions that cannot be detected in advance, each with an explanation for users.
const EXPLANATIONS: [(&str, &str); 5] = [
    (
        "Some file locks are hold",
        "it has just locked a file that was not locked when it was looked at: try again when it has given the lock back",
    ),
    ("Dangling connection", "somebody is just connecting to one of its Unix sockets: try again"),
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

/// Classifies the failure of a move to `target`. `why` may contain the target's own error message.
pub fn failure(target: &str, why: String, refused: bool) -> MoveError {
    let why = explain(why);
    let target_reason = why.split_once(&format!("{target}: ")).map(|(_, reason)| reason);
    let cause = if is_out_of_space(&why) {
        Cause::NoRoom
    } else if refused {
        Cause::Refused
    } else if target_reason.is_some_and(misses_file) {
        Cause::MissesFile
    } else {
        Cause::Failed
    };
    MoveError { why, cause, record: None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn known_criu_errors_are_explained() {
        let said = "CRIU could not dump: (criu/sk-unix.c:479): unix: Dangling connection 6278639";
        let error = failure("node2", said.to_owned(), false);
        assert!(!error.why.contains("CRIU") && mosix_link::local::is_passing(&error.why), "{}", error.why);
        let other = "node2: CRIU could not restore: Can't open file a: No such file or directory";
        let error = failure("node2", other.to_owned(), false);
        assert_eq!((error.why.as_str(), error.cause), (other, Cause::MissesFile));
    }
}
