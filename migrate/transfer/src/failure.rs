//! What follows from the failure of a move.

use mosix_criu::misses_file;
use mosix_link::local::{Cause, MoveError};

use super::room::was_short;

/// What CRIU says of states that nobody can see beforehand, and what that means for users.
const MEANINGS: [(&str, &str); 5] = [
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

/// The reason in our words, if it is a known one of CRIU's. The log has both.
fn in_plain_words(why: String) -> String {
    let Some((_, meaning)) = MEANINGS.iter().find(|(words, _)| why.contains(words)) else { return why };
    tracing::debug!("{why}");
    (*meaning).to_owned()
}

/// The error of a move to `target`. The reason may be the target's, in its own words.
pub fn failure(target: &str, why: String, refused: bool) -> MoveError {
    let why = in_plain_words(why);
    let told_by_target = why.split_once(&format!("{target}: ")).map(|(_, reason)| reason);
    let cause = if was_short(&why) {
        Cause::NoRoom
    } else if refused {
        Cause::Refused
    } else if told_by_target.is_some_and(misses_file) {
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
    fn what_criu_says_is_told_in_plain_words() {
        let said = "CRIU could not dump: (criu/sk-unix.c:479): unix: Dangling connection 6278639";
        let error = failure("node2", said.to_owned(), false);
        assert!(!error.why.contains("CRIU") && mosix_link::local::is_passing(&error.why), "{}", error.why);
        let other = "node2: CRIU could not restore: Can't open file a: No such file or directory";
        let error = failure("node2", other.to_owned(), false);
        assert_eq!((error.why.as_str(), error.cause), (other, Cause::MissesFile));
    }
}
