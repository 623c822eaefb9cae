//! The stored output of benchmarks. All of it comes from one machine and one commit.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use serde::{Deserialize, Serialize};

use crate::study::conditions::Conditions;
use crate::study::results::replace;

const FILE: &str = "performance.json";

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Outputs {
    conditions: Conditions,
    /// The lines of standard output, by the arguments of `pvm-bench`.
    outputs: BTreeMap<String, Vec<String>>,
}

impl Outputs {
    pub(super) fn read(results: &Path) -> Result<Self> {
        super::read_json(&results.join(FILE))
    }

    pub(super) fn conditions(&self) -> String {
        let Conditions { version, kernel, distribution, cpu, cpus, memory_gib, .. } = &self.conditions;
        format!("Version {version} was measured on {cpus} CPUs ({cpu}) with {memory_gib} GiB, {distribution} and Linux {kernel}.\n")
    }

    pub(super) fn block(&self, arguments: &str) -> Result<String> {
        let lines = self.outputs.get(arguments).with_context(|| format!("`pvm-bench {arguments}` has no result: add --measure"))?;
        Ok(format!("```\n$ pvm-bench {arguments}\n{}\n```\n", lines.join("\n")))
    }

    /// The results themselves are uncommitted changes, so the `+` that marks those is ignored.
    fn is_from(&self, here: &Conditions) -> bool {
        let comparable = |it: &Conditions| Conditions { date: String::new(), version: it.version.replace("+)", ")"), ..it.clone() };
        comparable(&self.conditions) == comparable(here)
    }
}

/// Runs the `commands` that lack a result, and stores each at once.
pub(super) fn measure(results: &Path, commands: &[&str]) -> Result<()> {
    let (path, conditions) = (results.join(FILE), Conditions::here("").now());
    let earlier = path.exists().then(|| Outputs::read(results)).transpose()?.filter(|earlier| earlier.is_from(&conditions));
    let mut stored = earlier.unwrap_or(Outputs { conditions, outputs: BTreeMap::new() });
    stored.outputs.retain(|arguments, _| commands.contains(&arguments.as_str()));
    let missing: Vec<&str> = commands.iter().copied().filter(|arguments| !stored.outputs.contains_key(*arguments)).collect();
    let mut failed = Vec::new();
    for (number, arguments) in (1..).zip(&missing) {
        eprintln!("benchmark {number} of {}: pvm-bench {arguments}", missing.len());
        let output = Command::new(std::env::current_exe()?).args(arguments.split_whitespace()).stderr(Stdio::inherit()).output()?;
        // The manual must not depend on where the clone is.
        let text = String::from_utf8_lossy(&output.stdout).replace(&format!("{}/", std::env::current_dir()?.display()), "");
        eprint!("{text}");
        if output.status.success() {
            stored.outputs.insert((*arguments).into(), text.trim_end().lines().map(|line| line.trim_end().into()).collect());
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
        let stored = Outputs { conditions: of("1 (a)", 2).now(), outputs: BTreeMap::new() };
        assert_eq!([of("1 (a+)", 2), of("1 (b)", 2), of("1 (a)", 4)].map(|here| stored.is_from(&here)), [true, false, false]);
    }
}
