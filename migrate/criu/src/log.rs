//! Finds the reason for a failure in CRIU's log. CRIU reports no causes, so this module alone depends on its wording.

use std::path::Path;

/// Longest part of a log that is looked at.
const LOG_TAIL_BYTES: usize = 64 << 10;

pub(crate) fn read_log_tail(path: &Path) -> String {
    let bytes = std::fs::read(path).unwrap_or_default();
    let start = bytes.len().saturating_sub(LOG_TAIL_BYTES);
    String::from_utf8_lossy(bytes.get(start..).unwrap_or_default()).into_owned()
}

/// The first error line of a CRIU log that says something.
pub(crate) fn first_error(log: &str) -> String {
    telling(log).next().unwrap_or_default().to_owned()
}

/// The error lines of a CRIU log that say most: the first, which mostly is the cause, and the last two.
pub(crate) fn errors(log: &str) -> String {
    let mut lines: Vec<&str> = telling(log).collect();
    lines.dedup();
    if let [first, _, .., before, last] = lines[..] {
        lines = vec![first, before, last];
    }
    lines.join("; ")
}

/// Error lines without the noise that appears in good runs, too.
fn telling(log: &str) -> impl Iterator<Item = &str> {
    const NOISE: [&str; 3] = ["RLIMIT_NOFILE", "Restoring FAILED", "Dumping FAILED"];
    let texts = log.lines().filter_map(|line| line.split_once("Error ")).map(|(_, text)| text.trim());
    texts.filter(|text| !NOISE.iter().any(|noise| text.contains(noise)))
}

/// Whether CRIU's reason for a failed restore is a file that is missing on this machine, or is another one than where the process was dumped.
#[must_use]
pub fn misses_file(reason: &str) -> bool {
    (reason.contains("Can't open file ") && reason.contains("No such file")) || (reason.contains("File ") && reason.contains(" has bad "))
}

/// Whether CRIU's reason for a failed restore names this file. CRIU omits the leading slash.
#[must_use]
pub fn names_file(reason: &str, path: &Path) -> bool {
    reason.contains(path.to_string_lossy().trim_start_matches('/'))
}

/// The number of the pseudo-terminal that CRIU could not create, if that is its reason for a failed restore.
#[must_use]
pub fn missed_terminal(reason: &str) -> Option<u32> {
    let (_, rest) = reason.split_once("ptmx with specified index ")?;
    rest.split(|character: char| !character.is_ascii_digit()).next()?.parse().ok()
}

/// Whether a failed restore would fail again. A shortage or a Unix connection may end.
#[must_use]
pub fn is_permanent(reason: &str) -> bool {
    const TEMPORARY: [&str; 5] =
        ["Cannot allocate memory", "Too many open files", "Resource temporarily unavailable", "killed by signal", "sk-unix.c"];
    !TEMPORARY.iter().any(|words| reason.contains(words))
}

/// A state of a process that CRIU refuses, and that cannot be detected in advance.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Obstacle {
    /// Explanation for users.
    pub why: &'static str,
    /// The state may end in a moment.
    pub is_transient: bool,
}

const fn transient(why: &'static str) -> Obstacle {
    Obstacle { why, is_transient: true }
}

const fn lasting(why: &'static str) -> Obstacle {
    Obstacle { why, is_transient: false }
}

const CONNECTED: Obstacle =
    lasting("the process has a connection to a Unix socket that does not move with it; it can move after closing that");

/// CRIU's message for each obstacle.
const OBSTACLES: [(&str, Obstacle); 16] = [
    (
        "has Landlock rules",
        lasting("a thread of the process has Landlock rules, which cannot be copied: it can move only without its sandbox"),
    ),
    ("io_uring that is busy", transient("the process has an io_uring with operations in flight; try again")),
    ("io_uring that has a worker", lasting("the kernel has started a worker thread for an io_uring of the process")),
    ("io_uring that has something", lasting("the process has an io_uring with registered files, buffers or credentials")),
    ("dump an io_uring that", lasting("the process has an io_uring that is not known to be libuv's, or has run millions of operations")),
    ("Zombies with threads", transient("the main thread of a process has exited before its other threads; try again")),
    ("half of stream unix connection", CONNECTED),
    ("unix: Unix socket ", CONNECTED),
    (
        "Some file locks are hold",
        transient("the process holds a file lock that cannot move with it; try again when it has released the lock"),
    ),
    ("Unaccessible path opened", transient("the name of an open file leads to another file; try again if it has just been renamed")),
    ("Dangling connection", transient("a client is connecting to a Unix socket of the process; try again")),
    ("unix: FATAL: Peer", transient("the process has just connected to a Unix socket that does not move with it; try again")),
    ("in-flight socket", transient("a connection to a Unix socket of the process is not accepted yet; try again")),
    (
        "Can't create link remap",
        lasting("the process has a file open by a deleted name, and the file has other hard links; it can move after closing the file"),
    ),
    (
        "Stale file handle",
        lasting(
            "an open file or the working directory of the process was deleted or replaced at home; it can move after closing or leaving that",
        ),
    ),
    (
        "ctty inheritance detected",
        lasting("a process has /dev/tty open for a terminal that another one has created, which CRIU cannot migrate"),
    ),
];

/// The obstacle that CRIU's reason for a failure describes, if any.
#[must_use]
pub fn obstacle(reason: &str) -> Option<Obstacle> {
    OBSTACLES.iter().find(|(message, _)| reason.contains(message)).map(|(_, obstacle)| *obstacle)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_log_line_that_matters_is_found() {
        let log = "(00.001) Error (criu/rlimit.c:1): Can't setup RLIMIT_NOFILE for self: EPERM\n\
                   (00.002) Warn  (x)\n(00.003) Error (criu/files.c:9): Can't open file opt/prog\n(00.004) Error (cr): Restoring FAILED.\n";
        assert_eq!(first_error(log), "(criu/files.c:9): Can't open file opt/prog");
        assert_eq!(first_error(""), "");
    }

    #[test]
    fn of_many_errors_the_cause_and_the_end_are_told() {
        let log = |lines: &[&str]| lines.iter().map(|line| format!("(00.1) Error {line}\n")).collect::<String>();
        assert_eq!(errors(&log(&["a", "b", "b", "c", "d", "(cr): Restoring FAILED."])), "a; c; d");
        assert_eq!((errors(&log(&["a", "b"])), errors("")), ("a; b".into(), String::new()));
    }

    #[test]
    fn the_number_of_a_missed_terminal_is_found() {
        assert_eq!(missed_terminal("(criu/tty.c:624): tty: Unable to open dev/ptmx with specified index 12; (criu/tty.c:9): 7"), Some(12));
        assert_eq!(missed_terminal("(criu/tty.c:605): tty: Can't open dev/ptmx"), None);
    }

    #[test]
    fn a_missing_file_is_told_from_other_failures() {
        assert!(misses_file("restore failed: (criu/files-reg.c:2267): Can't open file tmp/cc1.s: No such file or directory"));
        assert!(misses_file("(criu/files-reg.c:2175): File tmp/cc1.s has bad size 3 (expect 9)"));
        assert!(!misses_file("(criu/files-reg.c:2267): Can't open file tmp/cc1.s: Too many open files"));
    }
}
