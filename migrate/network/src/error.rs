//! What can go wrong, and what it means.

use std::io;

/// Something about the network of a guest could not be done. Nothing is left half done, unless the error says so.
// `r#source` keeps a cause that the message contains out of the error chain.
#[derive(Debug, thiserror::Error)]
pub enum NetworkError {
    /// The kernel refused something.
    #[error("{doing} failed: {source}")]
    Os {
        /// What was to be done.
        doing: &'static str,
        /// What the kernel said.
        r#source: io::Error,
    },
    /// A setting of the kernel could not be written.
    #[error("cannot write {value} to /proc/sys/net/{name}: {source}")]
    Setting {
        /// Path below `/proc/sys/net`.
        name: String,
        /// What was to be written.
        value: String,
        /// What the kernel said.
        r#source: io::Error,
    },
    /// The kernel refused a BPF program, or lacks what it needs.
    #[error("the kernel refused the BPF programs for sockets while {step}: {why}")]
    Bpf {
        /// What was being done.
        step: &'static str,
        /// What the kernel or the loader said, one line.
        why: String,
    },
    /// There is a bound for everything.
    #[error("there is no room for {what} (at most {most})")]
    Full {
        /// What there is too much of.
        what: &'static str,
        /// The bound.
        most: usize,
    },
    /// The flow cannot be steered.
    #[error("the socket at {address} cannot be steered: {why}")]
    Flow {
        /// Its own address.
        address: std::net::SocketAddr,
        /// Why not.
        why: &'static str,
    },
}

impl NetworkError {
    /// For `map_err`: the kernel refused `doing`.
    pub(crate) fn os<E: Into<io::Error>>(doing: &'static str) -> impl FnOnce(E) -> Self {
        move |source| Self::Os { doing, source: source.into() }
    }

    /// For `map_err`: the kernel or the loader refused a program or a table.
    pub(crate) fn bpf<E: std::error::Error>(step: &'static str) -> impl FnOnce(E) -> Self {
        move |error| Self::Bpf { step, why: reason(&error) }
    }
}

/// The innermost cause in one line. Of a verifier's log, which can have thousands, it is the last but for a line of statistics.
fn reason(error: &dyn std::error::Error) -> String {
    let (mut error, mut why) = (error, error.to_string());
    while let Some(cause) = error.source() {
        error = cause;
        why = error.to_string();
    }
    let mut lines = why.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with("processed "));
    lines.next_back().unwrap_or_default().to_owned()
}
