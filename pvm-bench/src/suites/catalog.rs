//! The cases: which programs, and what of their output is the verdict.

/// One program of a suite.
#[derive(Debug, Clone, Copy)]
pub struct Case {
    /// Short name.
    pub name: &'static str,
    /// Program and arguments.
    pub argv: &'static [&'static str],
    /// Seconds between two moves.
    pub every_s: u64,
    /// Keeps of a line of output what must be the same in each run.
    pub verdict: fn(&str) -> Option<String>,
}

/// The file system exerciser, with the configuration `$1` and `$2` operations. It works in the first node's `/var/tmp`, which other nodes get served.
const FSX: &str = r#"set -e; dir=$(mktemp -d -p /var/tmp); trap 'rm -r "$dir"' EXIT
echo "$1" >fsx.toml; fsx -f fsx.toml -S 1 -N "$2" -P . "$dir/file"; md5sum <"$dir/file""#;

/// All cases, the longest last.
pub const CASES: &[Case] = &[
    program("timeout", &["timeout", "--kill-after=1", "8", "sh", "-c", "trap 'echo told to end' TERM; while :; do sleep 0.1; done"]),
    program("chronic", &["chronic", "sh", "-c", "for n in $(seq 80); do echo out $n; echo err $n >&2; sleep 0.1; done; exit 3"]),
    program(
        "gron",
        &["sh", "-c", "i=0; while [ $i -lt 80 ]; do i=$((i+1)); echo \"{\\\"a\\\": [$i, {}]}\"; sleep 0.1; done | gron --stream"],
    ),
    program("node", &["node", "-e", include_str!("programs/node.js")]),
    program("java", &["sh", "-c", "printf %s \"$1\" >Java.java; exec java -Xmx200m Java.java", "sh", include_str!("programs/Java.java")]),
    program("rscript", &["Rscript", "-e", include_str!("programs/r.R")]),
    program("fsx", &["sh", "-c", FSX, "sh", "", "5000"]),
    // A process that maps a file for writing may be brought home; this one stays away.
    program("fsx-unmapped", &["sh", "-c", FSX, "sh", "[weights]\nmapread = 0\nmapwrite = 0", "30000"]),
    stress("stress-cpu", &["stress-ng", "--verify", "--timeout", "12", "--cpu", "1"]),
    stress("stress-vm", &["stress-ng", "--verify", "--timeout", "12", "--vm", "1", "--vm-bytes", "64M"]),
    stress("stress-pipe", &["stress-ng", "--verify", "--timeout", "12", "--pipe", "1"]),
    stress("stress-futex", &["stress-ng", "--verify", "--timeout", "12", "--futex", "1"]),
    stress("stress-sem", &["stress-ng", "--verify", "--timeout", "12", "--sem", "1"]),
    stress("stress-fork", &["stress-ng", "--verify", "--timeout", "12", "--fork", "1"]),
    stress("stress-matrix", &["stress-ng", "--verify", "--timeout", "12", "--matrix", "1"]),
    Case {
        every_s: 2,
        ..python(
            "python-files",
            &["/usr/bin/python3", "-m", "test", "-v", "test_os", "test_shutil", "test_mailbox", "test_sqlite3", "test_fcntl"],
        )
    },
    python("python-compute", &["/usr/bin/python3", "-m", "test", "-v", "test_decimal", "test_json", "test_zlib", "test_re", "test_struct"]),
    python("python-threads", &["/usr/bin/python3", "-m", "test", "-v", "test_threading", "test_queue", "test_thread"]),
    python("python-system", &["/usr/bin/python3", "-m", "test", "-v", "test_posix", "test_signal", "test_mmap", "test_tempfile"]),
    python("python-processes", &["/usr/bin/python3", "-m", "test", "-v", "test_subprocess"]),
];

/// Cases whose own process stays, while the workers that it starts are moved apart without a pause.
pub(super) const POOLS: &[Case] = &[
    python("pools-futures", &["/usr/bin/python3", "-m", "test", "-v", "test_concurrent_futures"]),
    python("pools-fork", &["/usr/bin/python3", "-m", "test", "-v", "test_multiprocessing_fork"]),
    python("pools-spawn", &["/usr/bin/python3", "-m", "test", "-v", "test_multiprocessing_spawn"]),
    python("pools-server", &["/usr/bin/python3", "-m", "test", "-v", "test_multiprocessing_forkserver"]),
];

const fn stress(name: &'static str, argv: &'static [&'static str]) -> Case {
    Case { name, argv, every_s: 3, verdict: stress_verdict }
}

/// One that judges itself, or always says the same.
const fn program(name: &'static str, argv: &'static [&'static str]) -> Case {
    Case { name, argv, every_s: 2, verdict: |line| Some(line.to_owned()) }
}

const fn python(name: &'static str, argv: &'static [&'static str]) -> Case {
    Case { name, argv, every_s: 5, verdict: python_verdict }
}

/// `stress-ng: info:  [PID] passed: 1: cpu (1)`, its failures, and its last word, without numbers of processes and times.
fn stress_verdict(line: &str) -> Option<String> {
    let told = line.split_once("] ")?.1.trim();
    let counts = ["passed:", "failed:", "skipped:"].iter().any(|word| told.starts_with(word));
    let is_failure = line.contains("fail:") || line.contains("error:");
    let last = told.contains("run completed").then(|| told.split(" in ").next().unwrap_or(told).to_owned());
    last.or_else(|| (counts || is_failure).then(|| told.to_owned()))
}

/// The summary of each module, and the names of tests that did not pass.
fn python_verdict(line: &str) -> Option<String> {
    if let Some(count) = line.strip_prefix("Ran ") {
        return Some(format!("Ran {}", count.split(" in ").next()?));
    }
    let begins = ["FAIL: ", "ERROR: ", "OK", "FAILED (", "Fatal Python error"].iter().any(|word| line.starts_with(word));
    begins.then(|| line.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn verdicts_hold_no_times_and_pids() {
        let stress = |line| stress_verdict(line);
        assert_eq!(stress("stress-ng: info:  [12] passed: 1: cpu (1)").as_deref(), Some("passed: 1: cpu (1)"));
        assert_eq!(stress("stress-ng: info:  [12] successful run completed in 12.03s").as_deref(), Some("successful run completed"));
        assert_eq!(stress("stress-ng: fail:  [12] cpu: wrong sum").as_deref(), Some("cpu: wrong sum"));
        assert_eq!(stress("stress-ng: info:  [12] dispatching hogs: 1 cpu"), None);
        assert_eq!(python_verdict("Ran 54 tests in 13.206s").as_deref(), Some("Ran 54 tests"));
        assert_eq!(python_verdict("OK (skipped=1)").as_deref(), Some("OK (skipped=1)"));
        assert_eq!(python_verdict("test_x (test.test_json.X.test_x) ... ok"), None);
    }

    #[test]
    fn names_are_unique() {
        let mut names: Vec<&str> = CASES.iter().chain(POOLS).map(|case| case.name).collect();
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), CASES.len() + POOLS.len());
    }
}
