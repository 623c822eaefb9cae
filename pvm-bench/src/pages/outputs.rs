//! The stored output of benchmarks, with the machine and the commit from which each comes.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail, ensure};
use serde::{Deserialize, Serialize};

use crate::study::conditions::Conditions;
use crate::study::results::replace;

const FILE: &str = "performance.json";

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Outputs {
    conditions: Conditions,
    /// The lines of standard output, by the arguments of `pvm-bench`.
    outputs: BTreeMap<String, Vec<String>>,
    /// The conditions of the outputs that were repeated on another machine or commit.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    repeated: BTreeMap<String, Conditions>,
}

impl Outputs {
    pub(super) fn read(results: &Path) -> Result<Self> {
        super::read_json(&results.join(FILE))
    }

    pub(super) fn conditions(&self) -> String {
        let exception = if self.repeated.is_empty() { "" } else { " A block with other conditions names them." };
        format!("{}{exception}\n", describe(&self.conditions))
    }

    pub(super) fn block(&self, arguments: &str) -> Result<String> {
        let lines = self.outputs.get(arguments).with_context(|| format!("`pvm-bench {arguments}` has no result: add --measure"))?;
        let conditions = self.repeated.get(arguments).map(|conditions| format!("\n{}\n", describe(conditions))).unwrap_or_default();
        Ok(format!("```\n$ pvm-bench {arguments}\n{}\n```\n{conditions}", lines.join("\n")))
    }

    /// The results themselves are uncommitted changes, so the `+` that marks those is ignored.
    fn is_from(&self, here: &Conditions) -> bool {
        let comparable = |it: &Conditions| Conditions { date: String::new(), version: it.version.replace("+)", ")"), ..it.clone() };
        comparable(&self.conditions) == comparable(here)
    }

    fn new(conditions: Conditions) -> Self {
        Self { conditions, outputs: BTreeMap::new(), repeated: BTreeMap::new() }
    }

    fn insert(&mut self, arguments: &str, text: &str, here: &Conditions) {
        self.outputs.insert(arguments.into(), text.trim_end().lines().map(|line| line.trim_end().into()).collect());
        if self.is_from(here) {
            self.repeated.remove(arguments);
        } else {
            self.repeated.insert(arguments.into(), here.clone());
        }
    }
}

fn describe(Conditions { version, kernel, distribution, cpu, cpus, memory_gib, .. }: &Conditions) -> String {
    format!("Version {version} was measured on {cpus} CPUs ({cpu}) with {memory_gib} GiB, {distribution} and Linux {kernel}.")
}

/// Runs the `commands` that lack a result, or else those that contain a text of `only`, and stores each at once.
pub(super) fn measure(results: &Path, commands: &[&str], only: &[String]) -> Result<()> {
    let unknown = only.iter().find(|text| !commands.iter().any(|arguments| arguments.contains(text.as_str())));
    if let Some(text) = unknown {
        bail!("no benchmark of the manual contains `{text}`: see the commands in docs/reference/performance.md");
    }
    let (path, here) = (results.join(FILE), Conditions::here("").now());
    let earlier = path.exists().then(|| Outputs::read(results)).transpose()?.filter(|earlier| !only.is_empty() || earlier.is_from(&here));
    let mut stored = earlier.unwrap_or_else(|| Outputs::new(here.clone()));
    stored.outputs.retain(|arguments, _| commands.contains(&arguments.as_str()));
    stored.repeated.retain(|arguments, _| commands.contains(&arguments.as_str()));
    let is_due = |arguments: &&str| match only {
        [] => !stored.outputs.contains_key(*arguments) || stored.repeated.contains_key(*arguments),
        texts => texts.iter().any(|text| arguments.contains(text.as_str())),
    };
    let missing: Vec<&str> = commands.iter().copied().filter(is_due).collect();
    let mut failed = Vec::new();
    for (number, arguments) in (1..).zip(&missing) {
        eprintln!("benchmark {number} of {}: pvm-bench {arguments}", missing.len());
        let output = Command::new(std::env::current_exe()?).args(arguments.split_whitespace()).stderr(Stdio::inherit()).output()?;
        // The manual must not depend on where the clone is.
        let text = String::from_utf8_lossy(&output.stdout).replace(&format!("{}/", std::env::current_dir()?.display()), "");
        eprint!("{text}");
        if output.status.success() {
            stored.insert(arguments, &text, &here);
            replace(&path, &serde_json::to_string_pretty(&stored)?)?;
        } else {
            failed.push(*arguments);
        }
    }
    ensure!(failed.is_empty(), "these benchmarks have failed, and the same command repeats only them: {}", failed.join("; "));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn results_of_another_commit_or_machine_are_not_continued() {
        let of = |version: &str, cpus| Conditions { version: version.into(), cpus, ..Conditions::here("") };
        let stored = Outputs::new(of("1 (a)", 2).now());
        assert_eq!([of("1 (a+)", 2), of("1 (b)", 2), of("1 (a)", 4)].map(|here| stored.is_from(&here)), [true, false, false]);
    }

    #[test]
    fn a_result_of_another_commit_names_it() {
        let of = |version: &str| Conditions { version: version.into(), ..Conditions::here("") };
        let mut stored = Outputs::new(of("1 (a)"));
        stored.insert("burst", "3 s", &of("1 (b)"));
        assert!(stored.block("burst").unwrap().contains("3 s\n```\n\nVersion 1 (b) was measured"));
        stored.insert("burst", "4 s", &of("1 (a)"));
        assert!(stored.block("burst").unwrap().ends_with("4 s\n```\n"));
    }
}
