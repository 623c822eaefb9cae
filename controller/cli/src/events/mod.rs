//! `mosixctl events`: what has happened on this node.

mod when;

use std::collections::BTreeSet;
use std::io::{ErrorKind, Write};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use clap::Args;
use mosix_api::control::{Reply, Request};
use mosix_api::events::{Event, Query, What};
use mosix_api::words::sentence;

use crate::client::Client;
use crate::jobs::process::PidOrJob;
use crate::output::Output;
use crate::{complete, unexpected};
pub(crate) use when::{in_words as time_in_words, parse as parse_time, time_of_day};

/// Events shown unless more are asked for.
const USUAL: usize = 50;
/// As many as one answer can have.
const MOST: usize = 10_000;
/// Between two questions for further events.
const PAUSE: Duration = Duration::from_secs(1);

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Only events since this time: `1h`, `2 days`, `yesterday`, `Monday`, `10:30` or `2026-12-22T10:00`
    #[arg(long, value_name = "TIME", value_parser = when::parse, allow_hyphen_values = true)]
    since: Option<u64>,
    /// Keep running and print new events
    #[arg(long, short)]
    follow: bool,
    /// Only events and decisions about the process with this PID on its home node, or about a running job of this node
    #[arg(long, value_name = "PID|JOB", add = complete::pids())]
    pid: Option<PidOrJob>,
    /// Only events that involve this node
    #[arg(long, value_name = "NODE", value_parser = crate::values::node, add = complete::nodes())]
    node: Option<String>,
    /// Also decisions after which a process stayed where it was, and the load of each minute
    #[arg(long, short)]
    all: bool,
    /// Maximum number of events; the newest are shown [default: 50, with --since 10000]
    #[arg(long, short = 'n', value_name = "COUNT")]
    lines: Option<usize>,
}

/// An answer of the daemon.
pub(crate) struct Answer {
    /// Oldest first.
    pub(crate) events: Vec<Event>,
    has_more: bool,
    /// Number of the last event of all.
    pub(crate) last: u64,
}

/// Asks for events.
pub(crate) fn ask(client: &Client, query: &Query) -> Result<Answer> {
    match client.ask(&Request::Events(query.clone()))? {
        Reply::Events { events, has_more, last } => Ok(Answer { events, has_more, last }),
        other => bail!("{}", unexpected(&other)),
    }
}

/// The verb.
pub(crate) fn execute(options: &Options, client: &Client, output: Output) -> Result<()> {
    let limit = options.lines.unwrap_or(if options.since.is_some() { MOST } else { USUAL });
    let pid = match &options.pid {
        Some(PidOrJob::Pid(pid)) => Some(*pid),
        Some(job) => Some(job.find(client)?.local_pid()?),
        None => None,
    };
    let mut query = Query {
        since_ms: options.since,
        pid,
        node: options.node.clone(),
        details: options.all,
        limit: limit.clamp(1, MOST),
        ..Query::default()
    };
    let Answer { mut events, has_more, last } = ask(client, &query)?;
    // A node that has left the cluster may still have events, and `--follow` may wait for one that joins.
    if let Some(node) = query.node.as_ref().filter(|_| events.is_empty() && !options.follow)
        && let Reply::Status(status) = client.ask(&Request::Status)?
        && status.nodes.iter().all(|row| row.name != *node)
    {
        bail!("there is no node {node}, and no event matches: `mosixctl status` lists the nodes");
    }
    if !output.is_json() {
        let ended = ended(&events);
        events.retain(|event| !is_superseded(event, &ended));
    }
    if options.follow {
        query.after = Some(last);
        return follow(client, query, events, output);
    }
    output.print(&events, || text(&events))?;
    if has_more && !output.is_json() {
        eprintln!("mosixctl: older events are left out: `--lines` and `--since` show more");
    }
    Ok(())
}

/// Moves that have ended.
pub(crate) fn ended<'a>(events: impl IntoIterator<Item = &'a Event>) -> BTreeSet<String> {
    let is_end = |event: &&Event| matches!(event.what, What::Moved { .. } | What::MoveFailed { .. });
    events.into_iter().filter(is_end).filter_map(|event| Some(event.movement()?.id.clone())).collect()
}

/// Whether it is the beginning of one of these moves, whose end says all that this does.
pub(crate) fn is_superseded(event: &Event, ended: &BTreeSet<String>) -> bool {
    matches!(&event.what, What::MoveBegan(of) if ended.contains(&of.id))
}

fn text(events: &[Event]) -> String {
    if events.is_empty() {
        return "nothing recorded matches\n".to_owned();
    }
    events.iter().map(|event| line(event) + "\n").collect()
}

/// Time and sentence.
pub(crate) fn line(event: &Event) -> String {
    format!("{}  {}", when::in_words(event.time_ms), sentence(event))
}

/// Until the reader has gone, also while the daemon is restarted.
fn follow(client: &Client, mut query: Query, mut events: Vec<Event>, output: Output) -> Result<()> {
    let mut is_silent = false;
    loop {
        for event in &events {
            let text = if output.is_json() { serde_json::to_string(event)? } else { line(event) } + "\n";
            let mut stdout = std::io::stdout().lock();
            match stdout.write_all(text.as_bytes()).and_then(|()| stdout.flush()) {
                Err(error) if error.kind() == ErrorKind::BrokenPipe => return Ok(()),
                done => done.context("cannot write to standard output")?,
            }
        }
        std::thread::sleep(PAUSE);
        query.limit = MOST;
        events = match ask(client, &query) {
            Ok(answer) => {
                (query.after, is_silent) = (Some(answer.last), false);
                answer.events
            }
            Err(error) => {
                if !std::mem::replace(&mut is_silent, true) {
                    eprintln!("mosixctl: waiting: {error:#}");
                }
                Vec::new()
            }
        };
    }
}

#[cfg(test)]
mod tests {
    use mosix_api::events::Move;

    use super::*;

    #[test]
    fn a_move_is_one_line_once_it_has_ended() {
        let of = |id: &str| Move { id: id.into(), ..Move::default() };
        let whats = [
            What::MoveBegan(of("1-1")),
            What::MoveBegan(of("2-1")),
            What::Moved { of: of("1-1"), total_ms: 1.0, freeze_ms: 1.0, sent_bytes: 1 },
        ];
        let mut events: Vec<Event> = whats.into_iter().map(|what| Event { seq: 1, time_ms: 0, what }).collect();
        let ended = ended(&events);
        events.retain(|event| !is_superseded(event, &ended));
        assert_eq!(events.iter().map(|event| event.movement().unwrap().id.as_str()).collect::<Vec<_>>(), ["2-1", "1-1"]);
    }
}
