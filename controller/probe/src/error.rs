//! What can go wrong while measuring.

use mosix_sys::btf::BtfError;
use std::io;
use thiserror::Error;

/// Why a probe could not be opened or a sample not be taken. After a failed sample the probe stays usable, but
/// forgets what it knew: the next sample is a first one again.
// `r#source` keeps a cause that the message contains out of the error chain.
#[derive(Debug, Error)]
pub enum ProbeError {
    /// A file of the kernel could not be read.
    #[error("cannot read {path}: {source}")]
    Read {
        /// Path of the file.
        path: String,
        /// What the kernel said.
        r#source: io::Error,
    },
    /// A file of the kernel has a content that this program does not understand.
    #[error("{path} has unexpected content: {what}")]
    Content {
        /// Path of the file.
        path: String,
        /// What was missing or wrong.
        what: String,
    },
    /// `/proc` shows another pid namespace than the one this process lives in.
    #[error("the /proc mounted here belongs to another pid namespace: mount one of this namespace (mount -t proc proc /proc)")]
    ForeignProc,
    /// The kernel's type information lacks something.
    #[error(transparent)]
    Btf(#[from] BtfError),
    /// The BPF program was refused.
    #[error("the kernel refused the BPF program while {step}: {why}")]
    Bpf {
        /// What was being done.
        step: &'static str,
        /// What the kernel or the loader said, one line.
        why: String,
    },
    /// The BPF program was accepted, but what it tells of this very process is not true.
    #[error("the BPF program misreads this kernel: {0}")]
    Implausible(String),
}

impl ProbeError {
    pub(crate) fn read(path: &str, source: io::Error) -> Self {
        Self::Read { path: path.to_owned(), source }
    }

    pub(crate) fn content(path: &str, what: impl Into<String>) -> Self {
        Self::Content { path: path.to_owned(), what: what.into() }
    }

    pub(crate) fn bpf(step: &'static str, error: &dyn std::error::Error) -> Self {
        let mut why = essence(&error.to_string());
        let mut cause = error.source();
        while let Some(error) = cause {
            let line = essence(&error.to_string());
            if !why.contains(&line) {
                why = format!("{why}: {line}");
            }
            cause = error.source();
        }
        Self::Bpf { step, why }
    }
}

/// How the loader library announces the verifier's log.
const VERIFIER_LOG: &str = "Verifier output:";

/// How the lines begin that follow the reason in it.
const STATISTICS: [&str; 3] = ["processed ", "verification time ", "stack depth "];

/// One line. Verifier logs can have thousands, and it is the last that gives the reason, but for a line of statistics.
fn essence(text: &str) -> String {
    let Some((before, log)) = text.split_once(VERIFIER_LOG) else {
        return text.lines().next().unwrap_or_default().to_owned();
    };
    let reason = log.lines().rev().map(str::trim).find(|line| !line.is_empty() && !STATISTICS.iter().any(|word| line.starts_with(word)));
    let before = before.lines().next().unwrap_or_default().trim_end();
    match reason {
        Some(reason) => format!("{before} Verifier: {reason}"),
        // It did not get so far.
        None => before.trim_end_matches('.').to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn of_a_verifiers_log_the_reason_is_told() {
        let text = "the BPF_PROG_LOAD syscall returned EINVAL. Verifier output: 0: R1=ctx R10=fp0\n; code\nR2 type=scalar expected=fp\nprocessed 9 insns\n\n";
        assert_eq!(essence(text), "the BPF_PROG_LOAD syscall returned EINVAL. Verifier: R2 type=scalar expected=fp");
        assert_eq!(essence("no. Verifier output: "), "no");
        assert_eq!(essence("one\ntwo"), "one");
    }
}
