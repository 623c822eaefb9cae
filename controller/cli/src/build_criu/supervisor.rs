//! Runs the commands of the build so that a signal stops them all before their directory is removed.

use std::io::{self, IsTerminal, Write};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use mosix_criu_build::steplog::Supervisor;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;

use crate::output::Output;
use crate::run;

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Maximum wait for killed processes. In a container nobody may reap them.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);

/// The last signal that would have terminated mosixctl; 0 if none.
#[derive(Debug, Clone, Default)]
pub(super) struct Interruption(Arc<AtomicUsize>);

impl Interruption {
    /// Catches the signals from now on.
    pub(super) fn catch() -> io::Result<Self> {
        let interruption = Self::default();
        for signal in run::watched(&run::own_status()) {
            signal_hook::flag::register_usize(signal, interruption.0.clone(), signal as usize)?;
        }
        Ok(interruption)
    }

    pub(super) fn signal(&self) -> Option<i32> {
        Some(self.0.load(Ordering::SeqCst) as i32).filter(|signal| *signal != 0)
    }

    /// Dies of the caught signal, so that a calling shell stops its script, too.
    pub(super) fn exit_if_signalled(&self) {
        if let Some(signal) = self.signal() {
            // After SIGHUP there may be no terminal.
            let _ = writeln!(io::stderr(), "mosixctl: interrupted; CRIU was not installed");
            let _ = signal_hook::low_level::emulate_default_handler(signal);
        }
    }
}

/// Gives each command its own process group, and kills that at an [`Interruption`].
#[derive(Debug)]
pub(super) struct Interruptible {
    interruption: Interruption,
    /// `TMPDIR` of the commands, because a killed compiler leaves its temporary files.
    scratch: PathBuf,
    output: Output,
}

impl Interruptible {
    pub(super) fn new(interruption: Interruption, scratch: &Path, output: Output) -> Self {
        Self { interruption, scratch: scratch.to_owned(), output }
    }

    /// Overwrites the current line of a terminal.
    fn show(&self, text: &str) {
        if !self.output.is_json() && io::stderr().is_terminal() {
            let _ = write!(io::stderr(), "\r{text:<12}\r");
        }
    }

    /// Shows the elapsed seconds meanwhile.
    fn wait(&self, child: &mut Child) -> io::Result<ExitStatus> {
        let start = Instant::now();
        let mut shown = 0;
        while self.interruption.signal().is_none() {
            if let Some(status) = child.try_wait()? {
                return Ok(status);
            }
            let seconds = start.elapsed().as_secs();
            if seconds > shown {
                shown = seconds;
                self.show(&format!("  {seconds} s"));
            }
            thread::sleep(POLL_INTERVAL);
        }
        Err(io::ErrorKind::Interrupted.into())
    }
}

impl Supervisor for Interruptible {
    fn stage(&self, description: &str) {
        self.output.progress(description);
    }

    fn run(&self, command: &mut Command) -> io::Result<ExitStatus> {
        if self.interruption.signal().is_some() {
            return Err(io::ErrorKind::Interrupted.into());
        }
        let mut child = command.env("TMPDIR", &self.scratch).process_group(0).spawn()?;
        let status = self.wait(&mut child);
        if status.is_err() {
            kill_group(&mut child);
        }
        self.show("");
        status
    }
}

/// Returns when the processes are gone, and so create no more files.
fn kill_group(leader: &mut Child) {
    let group = Pid::from_raw(leader.id() as i32);
    let _ = killpg(group, Signal::SIGKILL);
    let _ = leader.wait();
    let deadline = Instant::now() + EXIT_TIMEOUT;
    while killpg(group, None).is_ok() && Instant::now() < deadline {
        thread::sleep(POLL_INTERVAL);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shell(script: &str) -> Command {
        let mut shell = Command::new("sh");
        shell.args(["-c", script]);
        shell
    }

    #[test]
    fn an_interruption_kills_the_children_of_a_command() {
        let scratch = tempfile::tempdir().unwrap();
        let interruption = Interruption::default();
        let supervisor = Interruptible::new(interruption.clone(), scratch.path(), Output::new(true));
        assert_eq!(supervisor.run(&mut shell("exit 3")).unwrap().code(), Some(3));

        let started = scratch.path().join("started");
        let interrupter = thread::spawn(move || {
            while !started.exists() {
                thread::sleep(POLL_INTERVAL);
            }
            interruption.0.store(Signal::SIGINT as usize, Ordering::SeqCst);
        });
        let (reader, writer) = io::pipe().unwrap();
        let error = supervisor.run(shell(r#"(touch "$TMPDIR/started"; sleep 20; echo survived) & wait"#).stdout(writer)).unwrap_err();
        interrupter.join().unwrap();
        assert_eq!(error.kind(), io::ErrorKind::Interrupted);
        assert_eq!(io::read_to_string(reader).unwrap(), "");
        assert!(supervisor.run(&mut shell("true")).is_err(), "no further command starts");
    }
}
