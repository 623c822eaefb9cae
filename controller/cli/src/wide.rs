//! `mosixctl nproc`, `env` and `run --wide`: tells tools how many worker processes to start.
//!
//! Variables for threads (`OMP_NUM_THREADS`) are never set, because the threads of a process cannot spread.

use std::ffi::{OsStr, OsString};
use std::num::NonZero;
use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use clap::ValueEnum;
use mosix_api::control::{Capacity, Reply, Request};

use crate::baseline::Baseline;
use crate::client::Client;
use crate::format::clean;
use crate::output::Output;
use crate::unexpected;

/// For scripts. It also shows which values an earlier call has set.
const OWN: &str = "MOSIX_NPROC";

/// Variables whose value is a number of worker processes.
const COUNTS: [&str; 6] = [
    // os.cpu_count(), and so multiprocessing and concurrent.futures, since Python 3.13.
    "PYTHON_CPU_COUNT",
    // Only an upper bound: joblib takes the minimum of this and the CPUs of sched_getaffinity(2).
    "LOKY_MAX_CPU_COUNT",
    "PYTEST_XDIST_AUTO_NUM_WORKERS",
    "CMAKE_BUILD_PARALLEL_LEVEL",
    "CARGO_BUILD_JOBS",
    // mclapply() of R.
    "MC_CORES",
];

const MAKEFLAGS: &str = "MAKEFLAGS";

/// A stuck daemon must not hold up a login script.
pub(crate) const PATIENCE: Duration = Duration::from_secs(2);

/// The syntax of assignments.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Shell {
    /// Also for bash, dash, ksh and zsh
    #[value(aliases = ["bash", "dash", "ksh", "zsh"])]
    Sh,
    /// For fish
    Fish,
    /// Also for tcsh
    #[value(alias = "tcsh")]
    Csh,
}

impl Shell {
    /// Also accepts `$SHELL`, and the `$0` of a login shell.
    pub(crate) fn parse(text: &str) -> Result<Self, &'static str> {
        let name = text.rsplit('/').next().unwrap_or(text).trim_start_matches('-');
        Self::from_str(name, true).map_err(|_| "expected sh, bash, dash, ksh, zsh, fish, csh or tcsh")
    }

    /// Ends with a semicolon, because an unquoted command substitution joins the lines.
    fn assignment(self, name: &str, value: &str) -> String {
        match self {
            Self::Sh => format!("export {name}='{value}';\n"),
            Self::Fish => format!("set -gx {name} '{value}';\n"),
            Self::Csh => format!("setenv {name} '{value}';\n"),
        }
    }
}

pub(crate) fn nproc(client: &Client, output: Output) -> Result<()> {
    let capacity = capacity(client, None);
    output.print(&capacity, || format!("{}\n", capacity.cpus))
}

pub(crate) fn env(client: &Client, shell: Shell, baseline: Option<Baseline>, output: Output) -> Result<()> {
    let variables = baseline.map_or_else(|| variables(client, None), |baseline| baseline.variables(client));
    let json: std::collections::BTreeMap<_, _> = variables.iter().cloned().collect();
    output.print(&json, || variables.iter().map(|(name, value)| shell.assignment(name, value)).collect())
}

/// The variables to add to this process's environment. Rules for the name of `program` count.
pub(crate) fn variables(client: &Client, program: Option<&OsStr>) -> Vec<(&'static str, String)> {
    let name = program.and_then(|program| Path::new(program).file_name()).map(|name| name.to_string_lossy().into_owned());
    widened(capacity(client, name).cpus, |name| std::env::var_os(name))
}

/// Never fails: `make -j$(mosixctl nproc)` without a number would start jobs without limit.
fn capacity(client: &Client, program: Option<String>) -> Capacity {
    let why = match client.clone().with_patience(PATIENCE).ask(&Request::Nproc { program }) {
        Ok(Reply::Nproc(capacity)) => return capacity,
        Ok(other) => unexpected(&other),
        Err(error) => format!("{error:#}"),
    };
    eprintln!("mosixctl: warning: only this machine's CPUs are counted: {}", clean(&why));
    let cpus = std::thread::available_parallelism().map_or(1, NonZero::get);
    Capacity { cpus: u32::try_from(cpus).unwrap_or(u32::MAX), nodes: Vec::new() }
}

/// Leaves out the variables that the user has set.
fn widened(cpus: u32, get: impl Fn(&str) -> Option<OsString>) -> Vec<(&'static str, String)> {
    let earlier = get(OWN);
    let is_free = |name: &&str| get(name).is_none_or(|value| Some(value) == earlier);
    let mut variables: Vec<_> = [OWN].into_iter().chain(COUNTS).filter(is_free).map(|name| (name, cpus.to_string())).collect();
    let (flags, earlier) = (get(MAKEFLAGS).unwrap_or_default(), earlier.as_deref().and_then(OsStr::to_str));
    variables.extend(flags.to_str().and_then(|flags| with_jobs(flags, cpus, earlier)).map(|flags| (MAKEFLAGS, flags)));
    variables
}

/// Adds `-j` to make's options. `None`: they have a number of jobs or a job server already, or would need quoting, which differs between shells.
fn with_jobs(flags: &str, cpus: u32, earlier: Option<&str>) -> Option<String> {
    let (own, earlier) = (format!("-j{cpus}"), earlier.map(|cpus| format!("-j{cpus}")));
    let mut words: Vec<&str> = flags.split(' ').filter(|word| !word.is_empty() && Some(*word) != earlier.as_deref()).collect();
    // Assignments follow `--`.
    let end = words.iter().position(|word| *word == "--").unwrap_or(words.len());
    let sets_jobs = |word: &&str| word.starts_with("--jobs") || !word.starts_with("--") && !word.contains('=') && word.contains('j');
    let is_plain = flags.chars().all(|letter| letter.is_ascii_alphanumeric() || " -=_./,:+".contains(letter));
    if !is_plain || words.iter().take(end).any(sets_jobs) {
        return None;
    }
    words.insert(end, &own);
    Some(words.join(" "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_of_the_user_stay_and_earlier_ones_are_replaced() {
        let set = [(OWN, "4"), ("MC_CORES", "4"), ("CARGO_BUILD_JOBS", "2"), (MAKEFLAGS, "-k -j4")];
        let found = widened(9, |name| set.iter().find(|(known, _)| *known == name).map(|(_, value)| value.into()));
        let value = |name| found.iter().find(|(known, _)| *known == name).map(|(_, value)| value.as_str());
        assert_eq!([OWN, "MC_CORES", "PYTHON_CPU_COUNT"].map(value), [Some("9"); 3]);
        assert_eq!((value("CARGO_BUILD_JOBS"), value(MAKEFLAGS)), (None, Some("-k -j9")));
    }

    #[test]
    fn options_of_make_get_one_number_of_jobs() {
        for (flags, expected) in [("", "-j9"), ("ks", "ks -j9"), ("--no-print-directory -- A=j", "--no-print-directory -j9 -- A=j")] {
            assert_eq!(with_jobs(flags, 9, None).as_deref(), Some(expected));
        }
        for flags in ["-j", "-kj2", "--jobs=2", " --jobserver-auth=3,4", "A='b c'", "A=a\\ b"] {
            assert_eq!(with_jobs(flags, 9, None), None, "{flags}");
        }
    }
}
