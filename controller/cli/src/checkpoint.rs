//! `checkpoint` and `inspect`: a process in a folder. The daemon saves it, since it may run anywhere.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use clap::{ArgGroup, Args, ValueHint};
use jiff::SignedDuration;
use mosix_api::checkpoint::{Checkpoint, Intact, Plan, PlanRow, numbers};
use mosix_api::control::{Reply, Request};
use mosix_api::output::CheckpointsEnded;

use crate::client::Client;
use crate::events::time_in_words;
use crate::format::{bytes, clean, count};
use crate::jobs::process::{PidOrJob, Process};
use crate::output::Output;
use crate::show::{table, text_of};
use crate::{complete, unexpected, values};

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("what").args(["dir", "every", "end"]).multiple(true)))]
pub(crate) struct Options {
    /// PID on this node, the home of the process, or the name of a job; without it, list the periodic checkpoints
    #[arg(value_name = "PID|JOB", add = complete::pids(), requires = "what")]
    pid: Option<PidOrJob>,
    /// New directory. With `--every` it holds all checkpoints; if omitted, mosixd uses a temporary one
    #[arg(value_hint = ValueHint::DirPath)]
    dir: Option<PathBuf>,
    /// Save immediately and then at this interval, e.g. `10min`, until the process exits
    #[arg(long, value_name = "TIME", value_parser = values::interval_s, requires = "pid")]
    every: Option<u64>,
    /// Number of checkpoints to keep
    #[arg(long, value_name = "NUMBER", default_value_t = 2, value_parser = clap::value_parser!(u32).range(1..), requires = "every")]
    keep: u32,
    /// Maximum disk space for all checkpoints of the process: MiB, or a size like `4G`
    #[arg(long, value_name = "MIB", value_parser = values::mebibytes, requires = "every")]
    max_mib: Option<u64>,
    /// Also copy the checkpoints to this node, at the same path
    #[arg(long, value_name = "NODE", value_parser = crate::values::node, add = complete::nodes(), requires = "every")]
    copy_to: Option<String>,
    /// Restore the process here if the node it runs on fails, or this node reboots
    #[arg(long, requires = "every")]
    restart: bool,
    /// On such a restore, truncate files that only this process writes to their saved size
    #[arg(long, requires = "restart")]
    cut_files: bool,
    /// Stop the periodic checkpoint; a directory that you named is kept
    #[arg(long, conflicts_with_all = ["dir", "every"])]
    end: bool,
}

/// Has a process saved, once or again and again.
pub(crate) fn execute(options: Options, client: &Client, output: Output) -> Result<()> {
    let Options { pid, dir, every, keep, max_mib, copy_to, restart, cut_files, end } = options;
    let Some(pid) = pid else { return list(client, output) };
    let process = pid.find(client)?;
    if end {
        return stop(client, &process, output);
    }
    let dir = match dir {
        Some(dir) => std::path::absolute(&dir).with_context(|| format!("{} is not a valid path", dir.display()))?,
        None => PathBuf::new(),
    };
    let Some(every_s) = every else { return once(client, process.local_pid()?, dir, output) };
    let plan = Plan { pid: process.pid, dir, every_s, keep, max_mib, copy_to, restart, cut_files };
    let plans = plans(process.ask(client, &Request::SetCheckpoints(plan), |_| {})?)?;
    output.print(&plans, || {
        let saved = |PlanRow { plan, command, last, error }: &PlanRow| {
            let size = last.map_or_else(String::new, |last| format!(", {}", bytes(last.bytes)));
            let trouble = error.as_ref().map_or_else(String::new, |why| format!("\nbut {}", clean(why)));
            let restart = if plan.restart { ". If it is lost with a node, it resumes from there" } else { "" };
            let (command, dir) = (clean(command), plan.dir.display());
            format!(
                "process {} ({command}) is saved in {dir}{size}, and will be every {}{restart}{trouble}\n",
                plan.pid,
                interval(plan.every_s)
            )
        };
        plans.iter().map(saved).collect()
    })
}

fn once(client: &Client, pid: i32, dir: PathBuf, output: Output) -> Result<()> {
    match client.ask(&Request::Checkpoint { pid, dir: dir.clone() })? {
        Reply::Saved(saved) => output.print(&saved, || {
            let (size, name) = (bytes(saved.bytes), dir.display());
            format!("process {pid} ({}) is saved in {name}, {size}, and keeps running\n", clean(&saved.command))
        }),
        other => bail!("{}", unexpected(&other)),
    }
}

fn stop(client: &Client, process: &Process, output: Output) -> Result<()> {
    let pid = process.pid;
    match process.ask(client, &Request::EndCheckpoints { pid }, |_| {})? {
        Reply::Done => output.print(&CheckpointsEnded { ended: pid }, || format!("process {pid} is no longer saved periodically\n")),
        other => bail!("{}", unexpected(&other)),
    }
}

fn plans(reply: Reply) -> Result<Vec<PlanRow>> {
    match reply {
        Reply::Checkpoints { plans } => Ok(plans),
        other => bail!("{}", unexpected(&other)),
    }
}

fn list(client: &Client, output: Output) -> Result<()> {
    let plans = plans(client.ask(&Request::Checkpoints)?)?;
    output.print(&plans, || if plans.is_empty() { "no periodic checkpoints\n".to_owned() } else { rows(&plans) })
}

fn rows(plans: &[PlanRow]) -> String {
    let mut table = table(&[">PID", "COMMAND", "EVERY", "LAST", ">SIZE", "DIRECTORY", "COPY"]);
    let mut troubles = String::new();
    for PlanRow { plan, command, last, error } in plans {
        let none = || "-".to_owned();
        table.add_row([
            plan.pid.to_string(),
            clean(command),
            interval(plan.every_s),
            last.map_or_else(none, |last| time_in_words(last.time_ms)),
            last.map_or_else(none, |last| bytes(last.bytes)),
            clean(&plan.dir.to_string_lossy()),
            clean(plan.copy_to.as_deref().unwrap_or("-")),
        ]);
        if let Some(why) = error {
            troubles += &format!("process {}: {}\n", plan.pid, clean(why));
        }
    }
    text_of(&table) + &troubles
}

fn interval(seconds: u64) -> String {
    format!("{:#}", SignedDuration::from_secs(i64::try_from(seconds).unwrap_or(i64::MAX)))
}

/// Verifies a checkpoint, and shows what was saved. Fails if the newest of several is damaged, after showing the one that would be restored.
pub(crate) fn inspect(dir: &Path, output: Output) -> Result<()> {
    let (all, Intact { dir, manifest, skipped }) = (numbers(dir), Intact::find(dir)?);
    let saved = manifest.checkpoint;
    output.print(&saved, || {
        let Checkpoint { pid, command, uid, home, time_ms, processes, bytes: size, files, .. } = &saved;
        let mut text = format!(
            "process {pid} ({}) of user {uid} on {}, saved {}: {}, {}\n",
            clean(command),
            clean(home),
            time_in_words(*time_ms),
            count(processes.len() as u64, "process", "processes"),
            bytes(*size)
        );
        if let [_, .., _] = all[..] {
            let which = if skipped.is_empty() { "newest" } else { "newest intact one" };
            text += &format!("  the {which} of {} checkpoints, {}\n", all.len(), dir.display());
        }
        text += if manifest.contents.is_empty() { "  it has no checksums\n" } else { "  all checksums match\n" };
        for file in files {
            let now = if file.has_changed(*time_ms) { ", written since then" } else { "" };
            text += &format!("  writes {}: {}{now}\n", clean(&file.path.to_string_lossy()), bytes(file.bytes));
        }
        text
    })?;
    skipped.into_iter().next().map_or(Ok(()), |damage| Err(damage.into()))
}

#[cfg(test)]
mod tests {
    use mosix_api::checkpoint::Last;

    use super::*;

    #[test]
    fn plans_are_a_table_with_their_errors() {
        let plan = Plan {
            pid: 7,
            dir: "/saved/job".into(),
            every_s: 600,
            keep: 2,
            max_mib: None,
            copy_to: Some("ws3".into()),
            restart: false,
            cut_files: false,
        };
        let last = Some(Last { number: 3, time_ms: 0, bytes: 1 << 20 });
        let text = rows(&[PlanRow { plan, command: "sim".into(), last, error: Some("the disk is full".into()) }]);
        assert!(text.contains("10m") && text.contains("/saved/job") && text.contains("ws3"), "{text}");
        assert!(text.ends_with("process 7: the disk is full\n"), "{text}");
    }
}
