//! Which tests `cargo xtask test` builds and runs.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};

/// The quick test targets: the policy, and the commit protocol's model.
const MODELS: [&str; 2] = ["policy", "commit_model"];
/// Test target of the lab tests, in `tests/`.
pub(crate) const SYSTEM: &str = "system";

/// Lists the lab tests of [`SYSTEM`] that run without `--full`.
const DEFAULT_SET: &str = "tests/default-set.txt";

/// One short lab test for each subsystem.
const SMOKE: [(&str, &str); 13] = [
    ("balancing", "balancing::lab_balancing_can_observe_before_it_moves"),
    ("checkpoints", "checkpoints::lab_a_saved_process_goes_on_from_where_it_was"),
    ("exit statuses", "endings::lab_a_parent_sees_the_true_exit_status"),
    ("forks", "forks::lab_a_job_started_away_is_at_home_with_its_number"),
    ("home's directories", "home_trees::lab_a_process_finds_its_files_on_nodes_that_have_none_of_them"),
    ("membership", "members::lab_a_third_node_joins_and_takes_a_process"),
    ("memory", "precopy::lab_every_page_arrives_on_each_route"),
    ("network", "network::lab_a_server_moves_and_its_clients_notice_nothing"),
    ("pipes", "pipes::lab_every_line_comes_back_from_cat"),
    ("restarts", "renewal::lab_a_daemon_that_is_killed_costs_nothing"),
    ("served files", "served::lab_locks_are_kept_while_their_holder_hops_around"),
    ("terminals", "trees::lab_keys_reach_what_was_started_away"),
    ("Unix sockets", "sockets::lab_a_child_talks_with_its_parent_at_home"),
];

/// A set of tests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Selection {
    /// Unit tests, the policy and the commit model.
    Quick,
    /// Also the lab tests of [`SMOKE`].
    Smoke,
    /// All tests but the lab tests of [`SYSTEM`] that [`DEFAULT_SET`] omits.
    Default,
    /// Everything.
    All,
}

impl Selection {
    /// Targets for `cargo build`, if the tests start the project's programs. A test target is among them, or libraries would be compiled
    /// twice, without and with the features that only tests need.
    pub(crate) fn programs(self) -> Option<&'static [&'static str]> {
        match self {
            Self::Quick => None,
            Self::Smoke => Some(&["--bins", "--test", SYSTEM]),
            Self::Default | Self::All => Some(&["--bins", "--tests"]),
        }
    }

    /// Arguments for `cargo nextest run --workspace`. They select targets, not packages: other packages would compile the dependencies again
    /// with other features.
    pub(crate) fn arguments(self, root: &Path) -> Result<Vec<String>> {
        // `--tests` omits the examples, which have no tests.
        let mut arguments: Vec<String> = match self {
            Self::All | Self::Default => vec!["--tests".into()],
            Self::Quick | Self::Smoke => {
                let targets = MODELS.into_iter().chain((self == Self::Smoke).then_some(SYSTEM)).flat_map(|target| ["--test", target]);
                ["--lib", "--bins"].into_iter().chain(targets).map(str::to_owned).collect()
            }
        };
        let lab_tests = match self {
            Self::All | Self::Quick => return Ok(arguments),
            Self::Default => default_set(root)?.join("|"),
            Self::Smoke => SMOKE.map(|(_, test)| test).join("|"),
        };
        arguments.extend(["-E".into(), format!("not (binary({SYSTEM}) & test(::lab_)) | test(/^({lab_tests})$/)")]);
        Ok(arguments)
    }

    /// Whether it has the tests of all crates, with their doc tests.
    pub(crate) fn has_all_crates(self) -> bool {
        matches!(self, Self::Default | Self::All)
    }

    /// The number of tests that the default set leaves to `--full`; 0 for other sets.
    pub(crate) fn deferred(self, root: &Path) -> Result<usize> {
        if self != Self::Default {
            return Ok(0);
        }
        let (dir, mut all) = (root.join("tests").join(SYSTEM), 0_usize);
        for module in modules(&dir)? {
            all += fs::read_to_string(dir.join(module).with_extension("rs"))?.matches("#[test]\nfn lab_").count();
        }
        Ok(all.saturating_sub(default_set(root)?.len()))
    }

    /// The named tests that are not in nextest's report `junit`, each with its subsystem.
    pub(crate) fn missing(self, junit: &str) -> Vec<String> {
        let named = SMOKE.iter().filter(|_| self == Self::Smoke);
        named
            .filter(|(_, test)| !junit.contains(&format!("name=\"{test}\"")))
            .map(|(subsystem, test)| format!("{test} ({subsystem})"))
            .collect()
    }
}

fn default_set(root: &Path) -> Result<Vec<String>> {
    let list = fs::read_to_string(root.join(DEFAULT_SET)).with_context(|| format!("cannot read {DEFAULT_SET}"))?;
    Ok(list.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#')).map(str::to_owned).collect())
}

fn modules(dir: &Path) -> Result<Vec<String>> {
    let entries = fs::read_dir(dir).with_context(|| format!("cannot list the tests in {}", dir.display()))?;
    Ok(entries.flatten().filter_map(|entry| Some(entry.file_name().to_str()?.strip_suffix(".rs")?.to_owned())).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workspace::Workspace;

    #[test]
    fn each_smoke_test_exists() {
        let system = Workspace::find().unwrap().root().join("tests").join(SYSTEM);
        for (subsystem, test) in SMOKE {
            let (module, name) = test.split_once("::").unwrap();
            let source = fs::read_to_string(system.join(module).with_extension("rs")).unwrap_or_default();
            assert!(source.contains(&format!("#[test]\nfn {name}()")), "there is no test {test}: name another one for {subsystem}");
        }
    }

    #[test]
    fn a_smoke_test_that_did_not_run_is_named() {
        let junit: String = SMOKE[1..].iter().map(|(_, test)| format!("<testcase name=\"{test}\"/>")).collect();
        assert_eq!(Selection::Smoke.missing(&junit), [format!("{} (balancing)", SMOKE[0].1)]);
        assert!(Selection::Quick.missing("").is_empty());
    }

    #[test]
    fn quick_tests_need_no_lab() {
        let arguments = Selection::Quick.arguments(Workspace::find().unwrap().root()).unwrap();
        let has = |target: &str| arguments.iter().any(|argument| argument == target);
        assert!(has("--lib") && MODELS.into_iter().all(has) && !has(SYSTEM), "{arguments:?}");
    }
}
