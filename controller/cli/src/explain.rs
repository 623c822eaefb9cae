//! `mosixctl explain`: where a process runs, whether it can move, and what balancing does with it.

use anyhow::{Result, bail};
use clap::Args;
use mosix_api::control::{DecisionRow, Explained, MemoryRow, Reply, Request};

use crate::client::Client;
use crate::format::{bytes, clean, milliseconds, seconds};
use crate::jobs::process::PidOrJob;
use crate::output::Output;
use crate::show::{table, text_of};
use crate::{complete, unexpected};

/// Maximum number of reasons of one kind without `--details`.
const MAX_REASONS: usize = 3;
/// Decisions that say why a move failed or was undone.
const SETBACKS: [&str; 6] = ["recall", "recall_failed", "refused", "return", "stays", "unfit"];

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// PID on this node, the home of the process, or the name of a job
    #[arg(value_name = "PID|JOB", add = complete::pids())]
    pub(crate) process: PidOrJob,
    /// Also show all reasons, the cost of a move, and recent decisions with their figures
    #[arg(long, short)]
    details: bool,
}

/// Asks the daemon and prints its answer.
pub(crate) fn execute(options: &Options, client: &Client, output: Output) -> Result<()> {
    let process = options.process.find(client)?;
    let request = Request::Explain { pid: process.pid, cases: output.is_json() };
    match process.ask(client, &request, |stage| output.progress(stage))? {
        Reply::Explained(explained) => output.print(&explained, || if options.details { details(&explained) } else { summary(&explained) }),
        other => bail!("{}", unexpected(&other)),
    }
}

/// A few lines about this process only.
pub(crate) fn summary(explained: &Explained) -> String {
    let mut text = reasons(explained, MAX_REASONS);
    if let Some(why) = &explained.not_rebuilt {
        text += &format!("  a guest at home: {}\n", clean(why));
    }
    if let Some(placed) = explained.decisions.iter().rfind(|decision| decision.rule == "placed") {
        text += &format!("  placed {}\n", clean(&placed.text));
    }
    if let Some(setback) = last_setback(explained) {
        text += &format!("  {} ago: {}\n", seconds(setback.ago_s), clean(&setback.text));
    } else if explained.movable && explained.balancing.is_none() && explained.not_automatic.is_empty() {
        text += &format!("  balancing: see `mosixctl explain {} --details`\n", explained.pid);
    }
    text
}

/// The newest failure since the last move, unless it only repeats a reason that is shown anyway.
fn last_setback(explained: &Explained) -> Option<&DecisionRow> {
    let mut since_last_move = explained.decisions.iter().rev().take_while(|decision| decision.rule != "moved");
    let setback = since_last_move.find(|decision| SETBACKS.contains(&decision.rule.as_str()))?;
    let is_shown = explained.refusals.iter().chain(&explained.not_automatic).any(|reason| setback.text.contains(reason));
    (!is_shown).then_some(setback)
}

fn details(explained: &Explained) -> String {
    let mut text = reasons(explained, usize::MAX) + &explained.memory.as_ref().map(memory).unwrap_or_default();
    if explained.decisions.is_empty() {
        return text + "no decisions yet\n";
    }
    let mut table = table(&["AGO", "RULE", "DECISION"]);
    for decision in &explained.decisions {
        table.add_row([seconds(decision.ago_s), clean(&decision.rule), clean(&decision.text)]);
    }
    text += &text_of(&table);
    text
}

/// The headline, and up to `limit` lines for each kind of reason.
fn reasons(explained: &Explained, limit: usize) -> String {
    let Explained { pid, command, node, movable, .. } = explained;
    let mut text =
        format!("process {pid} ({}) runs on {} and {} be moved\n", clean(command), clean(node), if *movable { "can" } else { "cannot" });
    for (label, reasons) in [
        ("cannot move", explained.refusals.as_slice()),
        ("not automatic", &explained.not_automatic),
        ("rule", &explained.rules),
        ("incompatible CPU", &explained.unfit),
        ("balancing", explained.balancing.as_slice()),
    ] {
        text.extend(reasons.iter().take(limit).map(|reason| format!("  {label}: {}\n", clean(reason))));
        if reasons.len() > limit {
            text += &format!("  {label}: {} more, see --details\n", reasons.len() - limit);
        }
    }
    text
}

fn memory(memory: &MemoryRow) -> String {
    format!(
        "  memory: {}, of which {} changed within {} ({}/s); measured {} ago\n  cost of a move: about {} of downtime, {} in total\n",
        bytes(memory.memory_bytes),
        bytes(memory.written_bytes),
        milliseconds(memory.window_s * 1000.0),
        bytes(memory.dirty_bytes_per_s as u64),
        seconds(memory.ago_s),
        milliseconds(memory.cost_s * 1000.0),
        milliseconds(memory.whole_s * 1000.0)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decision(rule: &str, text: &str) -> DecisionRow {
        DecisionRow { ago_s: 2.0, rule: rule.into(), text: text.into() }
    }

    /// The fields that every release of the daemon sends.
    fn from_older_daemon() -> Explained {
        let json = r#"{"pid":9,"command":"sim","node":"a","movable":true,"refusals":[],"not_automatic":[],
            "decisions":[{"ago_s":1.0,"rule":"none","text":"about other processes"}]}"#;
        serde_json::from_str(json).unwrap()
    }

    #[test]
    fn the_summary_is_about_this_process_only() {
        let mut explained = from_older_daemon();
        assert_eq!(summary(&explained), "process 9 (sim) runs on a and can be moved\n  balancing: see `mosixctl explain 9 --details`\n");
        explained.balancing = Some("leaves it here: no gain".into());
        assert_eq!(summary(&explained), "process 9 (sim) runs on a and can be moved\n  balancing: leaves it here: no gain\n");
    }

    #[test]
    fn a_failure_is_shown_once_and_until_the_next_move() {
        let mut explained = from_older_daemon();
        explained.decisions.insert(0, decision("stays", "it is young"));
        assert!(summary(&explained).ends_with("\n  2.0 s ago: it is young\n"));
        let repeated = Explained { not_automatic: vec!["it is young".into()], ..explained.clone() };
        assert_eq!(summary(&repeated).matches("it is young").count(), 1);
        explained.decisions.push(decision("moved", "a to b"));
        assert!(!summary(&explained).contains("it is young"));
    }

    #[test]
    fn details_give_every_reason() {
        let explained = Explained {
            movable: false,
            refusals: (1..=5).map(|fd| format!("fd {fd} is io_uring")).collect(),
            not_automatic: vec!["it is interactive".into()],
            rules: vec!["avoid ws3".into()],
            unfit: vec!["ws3, ws4: no avx2".into()],
            memory: Some(MemoryRow {
                memory_bytes: 64 << 20,
                dirty_bytes_per_s: 10_485_760.0,
                written_bytes: 1 << 20,
                window_s: 0.1,
                ago_s: 3.0,
                cost_s: 0.03,
                whole_s: 0.05,
            }),
            ..from_older_daemon()
        };
        let (short, long) = (summary(&explained), details(&explained));
        assert!(short.contains("fd 3 is io_uring\n  cannot move: 2 more, see --details\n") && !short.contains("memory"), "{short}");
        for part in [
            "process 9 (sim) runs on a and cannot be moved\n",
            "  cannot move: fd 5 is io_uring\n  not automatic: it is interactive\n  rule: avoid ws3\n  incompatible CPU: ws3, ws4: no avx2\n",
            "  memory: 64.0 MiB, of which 1.0 MiB changed within 100 ms (10.0 MiB/s); measured 3.0 s ago\n",
            "  cost of a move: about 30.0 ms of downtime, 50.0 ms in total\n",
            "about other processes",
        ] {
            assert!(long.contains(part), "{part} is not in {long}");
        }
    }
}
