//! Completions that know the cluster: names of nodes, and pids.
//!
//! The shell runs `mosixctl` with the variable [`VARIABLE`] set. Without an answer of the daemon there are just none.

use std::time::Duration;

use clap_complete::CompletionCandidate;
use clap_complete::engine::ArgValueCandidates;
use mosix_api::control::{Reply, Request};

use crate::client::Client;
use crate::socket;

/// Set by the script that the shell loads.
pub const VARIABLE: &str = "MOSIXCTL_COMPLETE";

/// Nobody waits longer for a list of words.
const PATIENCE: Duration = Duration::from_millis(500);

fn ask(request: &Request) -> Option<Reply> {
    Client::new(socket(None)).with_patience(PATIENCE).ask(request).ok()
}

fn candidate(value: String, help: String) -> CompletionCandidate {
    CompletionCandidate::new(value).help(Some(help.into()))
}

fn names() -> Vec<CompletionCandidate> {
    let Some(Reply::Status(status)) = ask(&Request::Status) else { return Vec::new() };
    let of = |row: mosix_api::control::NodeRow| candidate(row.name, format!("{}, load {:.1} on {} CPUs", row.state, row.load, row.cpus));
    status.nodes.into_iter().map(of).collect()
}

/// Members of the cluster.
pub(crate) fn nodes() -> ArgValueCandidates {
    ArgValueCandidates::new(names)
}

/// Members, and `home`.
pub(crate) fn targets() -> ArgValueCandidates {
    ArgValueCandidates::new(|| {
        let home = candidate("home".to_owned(), "where it was started".to_owned());
        names().into_iter().chain([home]).collect()
    })
}

/// Processes of this home that are away or want a CPU.
pub(crate) fn pids() -> ArgValueCandidates {
    ArgValueCandidates::new(|| {
        let Some(Reply::Ps { processes }) = ask(&Request::Ps { all: false }) else { return Vec::new() };
        processes.into_iter().map(|row| candidate(row.pid.to_string(), format!("{} on {}", row.command, row.node))).collect()
    })
}
