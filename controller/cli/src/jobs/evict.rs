//! The part of `node evict` that sends handed-over jobs away.
//!
//! The command does this, not the daemon, because `node drain --all` sets the same stance and then saves all jobs together.

use anyhow::Result;
use mosix_api::format::clean;
use mosix_api::jobs::{Call, Goal, JobRow, JobState, Subject};

use super::process::origin;
use super::remote;
use crate::client::Client;
use crate::output::Output;

/// Hands each running job of another node back to that node. Returns a line for each job that has left.
///
/// A job that it refuses runs on: a third node may lack a directory that the job writes to later.
pub(crate) fn send_away(client: &Client, node: Option<&str>, output: Output) -> String {
    let mut text = String::new();
    for row in remote::list(client, node).unwrap_or_default().iter().filter(|row| row.state == JobState::Running) {
        let Some(name) = &row.job else { continue };
        let Some(origin) = origin(name).filter(|origin| *origin != row.home) else { continue };
        output.progress(&format!("handing job {name} over"));
        match hand_over(client, node, name, origin) {
            Ok(moved) => text += &(clean(&format!("job {name} runs on {}, its new home", moved.home)) + "\n"),
            Err(error) => eprintln!("mosixctl: {}", clean(&format!("job {name} stays: {error:#}. `mosixctl park {name}` stops it"))),
        }
    }
    text
}

fn hand_over(client: &Client, node: Option<&str>, name: &str, destination: &str) -> Result<JobRow> {
    let goal = Goal::Handover { to: Some(destination.to_owned()), take: Vec::new() };
    remote::row(remote::call(client, node, &Call::Save { subject: Subject::Job(name.to_owned()), goal, dry_run: false })?)
}
