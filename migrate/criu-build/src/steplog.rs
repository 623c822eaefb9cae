//! Runs commands quietly: their output goes to one log file a step, whose end is shown if the step fails.

use std::fmt::Debug;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};

use anyhow::{Context, Result, bail};

/// How much of a log's end is shown after a failure.
const TAIL_LINES: usize = 25;

/// Lets a caller show progress, and interrupt commands.
pub trait Supervisor: Debug {
    /// A stage of the work begins.
    fn stage(&self, description: &str);

    /// Runs `command` to its end, like [`Command::status`].
    ///
    /// # Errors
    /// It cannot be started, or was interrupted.
    fn run(&self, command: &mut Command) -> io::Result<ExitStatus>;
}

/// The log of one step.
#[derive(Debug)]
pub struct StepLog {
    path: PathBuf,
    file: File,
    supervisor: Option<Box<dyn Supervisor>>,
}

impl StepLog {
    /// Begins a new log `name.log` in `dir`; the one of an earlier run is replaced.
    pub fn create(dir: &Path, name: &str) -> Result<Self> {
        fs::create_dir_all(dir).with_context(|| format!("cannot make the log folder {}", dir.display()))?;
        let path = dir.join(format!("{name}.log"));
        let file = File::create(&path).with_context(|| format!("cannot write the log {}", path.display()))?;
        Ok(Self { path, file, supervisor: None })
    }

    /// Leaves stages and commands to `supervisor` from now on.
    pub fn supervise(&mut self, supervisor: impl Supervisor + 'static) {
        self.supervisor = Some(Box::new(supervisor));
    }

    pub(crate) fn stage(&self, description: &str) {
        if let Some(supervisor) = &self.supervisor {
            supervisor.stage(description);
        }
    }

    /// The file.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Adds a line of our own.
    pub fn note(&mut self, line: &str) -> Result<()> {
        writeln!(self.file, "{line}").with_context(|| format!("cannot write the log {}", self.path.display()))
    }

    /// Runs `command` to its end with its output in the log and nothing to read.
    ///
    /// # Errors
    /// If it cannot be started or does not exit with 0.
    pub fn run(&mut self, command: &mut Command) -> Result<()> {
        let line = command_line(command);
        self.note(&format!("$ {line}"))?;
        command.stdin(Stdio::null()).stdout(self.file.try_clone()?).stderr(self.file.try_clone()?);
        let status = match &self.supervisor {
            Some(supervisor) => supervisor.run(command),
            None => command.status(),
        };
        let status = status.with_context(|| format!("cannot run `{line}`"))?;
        if !status.success() {
            bail!("`{line}` failed ({status})");
        }
        Ok(())
    }

    /// The last lines, indented, for an error message.
    pub fn tail(&self) -> String {
        let text = fs::read(&self.path).unwrap_or_default();
        let text = String::from_utf8_lossy(&text);
        let lines: Vec<&str> = text.lines().collect();
        let from = lines.len().saturating_sub(TAIL_LINES);
        lines[from..].iter().map(|line| format!("    {line}\n")).collect()
    }
}

/// Runs `command` and returns what it printed to its standard output, if it exits with 0.
///
/// # Errors
/// If it cannot be started or fails; the error holds the end of its standard error.
pub fn output_of(command: &mut Command) -> Result<String> {
    let line = command_line(command);
    let output = command.stdin(Stdio::null()).output().with_context(|| format!("cannot start `{line}`"))?;
    if !output.status.success() {
        let said = String::from_utf8_lossy(&output.stderr);
        let last = said.lines().last().unwrap_or("it said nothing");
        bail!("`{line}` failed ({}): {last}", output.status);
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

fn command_line(command: &Command) -> String {
    std::iter::once(command.get_program()).chain(command.get_args()).map(|word| word.to_string_lossy()).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failing_command_leaves_its_words_in_the_log() {
        let dir = tempfile::tempdir().unwrap();
        let mut log = StepLog::create(dir.path(), "step").unwrap();
        log.run(Command::new("sh").args(["-c", "echo fine"])).unwrap();
        let error = log.run(Command::new("sh").args(["-c", "echo broken >&2; exit 3"])).unwrap_err();
        assert!(error.to_string().contains("exit status: 3"), "{error}");
        assert!(log.tail().contains("fine") && log.tail().contains("    broken\n"), "{}", log.tail());
    }

    #[test]
    fn only_the_end_of_a_long_log_is_shown() {
        let dir = tempfile::tempdir().unwrap();
        let mut log = StepLog::create(dir.path(), "step").unwrap();
        for i in 0..100 {
            log.note(&format!("line {i}")).unwrap();
        }
        assert_eq!(log.tail().lines().count(), TAIL_LINES);
        assert!(log.tail().ends_with("line 99\n"));
    }

    #[test]
    fn output_is_returned_or_the_reason_told() {
        assert_eq!(output_of(Command::new("echo").arg("hello")).unwrap(), "hello\n");
        let error = output_of(Command::new("sh").args(["-c", "echo no such luck >&2; exit 1"])).unwrap_err();
        assert!(error.to_string().contains("no such luck"));
    }
}
