//! `pvm-bench gains`: a table of the programs that gain or stay, from a result of `pvm-bench harm --json`.

use std::collections::BTreeMap;
use std::path::PathBuf;

use anyhow::{Context, Result};
use clap::Args;
use serde::{Deserialize, Serialize};

use super::scripts::SCRIPTS;
use super::{MOST_SLOWER, Report, Row};
use crate::stats::upper_median;
use crate::study::conditions::Conditions;

/// A job gains if it takes less than this part of its time.
const GAIN: f64 = 0.9;

/// Prints a result of `harm --json` as a Markdown table: which programs gain, which stay, and why
#[derive(Debug, Args)]
pub(crate) struct GainsArgs {
    /// The JSON file
    result: PathBuf,
}

/// The JSON of `pvm-bench harm`.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Stored {
    pub(super) conditions: Option<Conditions>,
    #[serde(flatten)]
    pub(super) report: Report,
    /// Jobs that have failed or given another output, with the reason.
    pub(super) wrong: Vec<(String, String)>,
    /// What `explain` has said of a job before its first move.
    #[serde(default)]
    pub(super) reasons: BTreeMap<String, String>,
    /// The size in percent that `--worker-seconds` has chosen for each job.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) sizes: BTreeMap<String, u32>,
}

pub(crate) fn command(GainsArgs { result }: &GainsArgs) -> Result<()> {
    print!("{}", table_of(std::slice::from_ref(result))?);
    Ok(())
}

/// One table of the jobs in all `results`.
pub(crate) fn table_of(results: &[PathBuf]) -> Result<String> {
    let read = |result: &PathBuf| {
        let bytes = std::fs::read(result).with_context(|| format!("cannot read {}", result.display()))?;
        serde_json::from_slice(&bytes).with_context(|| format!("{} is not a result of `harm --json`", result.display()))
    };
    let all: Vec<Stored> = results.iter().map(read).collect::<Result<_>>()?;
    Ok(conditions(&all) + &all.into_iter().reduce(Stored::join).context("no result is named")?.table())
}

/// One paragraph for each set of conditions.
fn conditions(all: &[Stored]) -> String {
    let mut sets: Vec<((&str, String), usize)> = Vec::new();
    for Stored { conditions, report, .. } in all {
        let Some(Conditions { version, setting, cpus, cpu, kernel, .. }) = conditions else { continue };
        let set = (version.as_str(), format!("{setting}, which share {cpus} CPUs ({cpu}) and Linux {kernel}"));
        match sets.iter_mut().find(|(known, _)| *known == set) {
            Some((_, jobs)) => *jobs += report.rows.len(),
            None => sets.push((set, report.rows.len())),
        }
    }
    sets.iter().map(|((version, place), jobs)| format!("Version {version} ran {jobs} of the jobs on {place}.\n\n")).collect()
}

impl Stored {
    fn join(mut self, other: Self) -> Self {
        self.report.rows.extend(other.report.rows);
        self.report.skipped.extend(other.report.skipped);
        self.wrong.extend(other.wrong);
        self.reasons.extend(other.reasons);
        self
    }

    fn table(&self) -> String {
        let mut text = "| job | at home | with balancing, relative | runs | result |\n|---|---|---|---|---|\n".to_owned();
        let mut rows: Vec<_> = self.report.rows.iter().filter_map(|row| Some((row.ratio()?, row))).collect();
        rows.sort_by(|(one, _), (other, _)| one.0.total_cmp(&other.0));
        for ((median, least, most), row) in rows {
            let (home_s, runs) = (upper_median(&row.off_s).unwrap_or_default(), row.off_s.len());
            let spread = if runs > 1 { format!(" ({least:.2}–{most:.2})") } else { String::new() };
            text += &format!("| {} | {home_s:.0} s | {median:.2}{spread} | {runs} | {} |\n", title(&row.kind), self.verdict(row, median));
        }
        text.extend(self.wrong.iter().map(|(kind, why)| format!("| {} | | | | **wrong:** {} |\n", title(kind), cell(why))));
        text.extend(self.report.skipped.iter().map(|(kind, program)| format!("| {} | | | 0 | needs {} |\n", title(kind), cell(program))));
        text
    }

    fn verdict(&self, row: &Row, ratio: f64) -> String {
        match (row.moves, self.reasons.get(&row.kind)) {
            (0, Some(why)) => format!("stays: {}", cell(why)),
            (0, None) => "stays: no process was busy for long enough to be examined".into(),
            _ if ratio < GAIN => "gains".into(),
            _ if ratio > 1.0 + MOST_SLOWER => "moves, and is **slower**".into(),
            _ => "moves, but hardly gains".into(),
        }
    }
}

fn title(kind: &str) -> String {
    cell(SCRIPTS.iter().find(|script| script.name == kind).and_then(|script| script.description()).unwrap_or(kind))
}

fn cell(text: &str) -> String {
    text.replace(char::is_control, " ").replace('|', "\\|").replace('<', "&lt;")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_job_is_left_out() {
        let json = r#"{"rows": [{"kind": "a", "off_s": [9], "on_s": [9], "moves": 0}, {"kind": "java", "off_s": [8, 8, 8], "on_s": [2, 4, 6], "moves": 6}],
            "skipped": [["b", "R"]], "wrong": [["c", "x | y"]], "reasons": {"a": "it has a GPU"}}"#;
        let expected = [
            "| three Java programs | 8 s | 0.50 (0.25–0.75) | 3 | gains |",
            "| a | 9 s | 1.00 | 1 | stays: it has a GPU |",
            r"| c | | | | **wrong:** x \| y |",
            "| b | | | 0 | needs R |",
        ];
        assert_eq!(serde_json::from_str::<Stored>(json).unwrap().table().lines().skip(2).collect::<Vec<_>>(), expected);
    }
}
