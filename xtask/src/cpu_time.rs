//! Measures the CPU time of each test: nextest starts the test through `xtask measure`, which adds a line to the test's output.
//!
//! A lab's processes are no descendants of the test. Each lab therefore appends the usage of its cgroups to a file.

use std::ffi::{OsStr, OsString};
use std::fs;
use std::os::unix::process::ExitStatusExt;
use std::process::{Command, ExitCode};

use anyhow::{Context, Result};

/// Begins the line; the seconds follow.
pub(crate) const PREFIX: &str = "CPU seconds: ";
/// See `mosix_lab::record_cpu_time`.
const LAB_LOG_VARIABLE: &str = "MOSIX_LAB_CPU_LOG";
/// `USER_HZ`, which is part of the kernel's ABI.
const TICKS_PER_SECOND: f64 = 100.0;

/// The setting for `cargo nextest run --config`. The link in `/proc` stays valid if a build replaces xtask's file.
pub(crate) fn runner() -> String {
    format!("target.'cfg(unix)'.runner = ['/proc/{}/exe', 'measure']", std::process::id())
}

/// Runs a test program, and returns its exit status as a shell would.
pub(crate) fn measure(program: &OsStr, arguments: &[OsString]) -> Result<ExitCode> {
    let log = std::path::Path::new(program).with_extension(format!("{}.cpu", std::process::id()));
    // A killed test may have left one.
    let _ = fs::remove_file(&log);
    let status = Command::new(program).args(arguments).env(LAB_LOG_VARIABLE, &log).status();
    let status = status.with_context(|| format!("cannot start {}", program.display()))?;
    let in_labs: f64 = fs::read_to_string(&log).unwrap_or_default().lines().flat_map(str::parse::<f64>).sum();
    let _ = fs::remove_file(&log);
    if status.signal().is_some() {
        eprintln!("the test was killed: {status}");
    }
    eprintln!("\n{PREFIX}{:.2}", in_labs + of_children(&fs::read_to_string("/proc/self/stat").unwrap_or_default()));
    let code = status.code().or(status.signal().map(|signal| 128 + signal));
    Ok(code.and_then(|code| u8::try_from(code).ok()).map_or(ExitCode::FAILURE, ExitCode::from))
}

/// `cutime` plus `cstime` of proc_pid_stat(5), in seconds.
fn of_children(stat: &str) -> f64 {
    let after_name = stat.rsplit(')').next().unwrap_or_default();
    after_name.split_ascii_whitespace().skip(13).take(2).flat_map(str::parse::<f64>).sum::<f64>() / TICKS_PER_SECOND
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_time_of_children_counts() {
        assert_eq!(of_children("1 (a) b) S 4 5 6 7 8 9 10 11 12 13 14 15 100 50 18"), 1.5);
    }

    #[test]
    fn a_test_that_fails_or_is_killed_stays_failed() {
        for (script, code) in [("exit 0", 0), ("exit 101", 101), ("kill -KILL $$", 137)] {
            assert_eq!(measure("/bin/sh".as_ref(), &["-c".into(), script.into()]).unwrap(), ExitCode::from(code));
        }
    }
}
