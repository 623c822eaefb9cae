//! `mosixctl run`: starts a program here, as our child, and has the daemon move it to the best node at once.
//!
//! The child has our terminal, files and environment, and so has it after the move: that is the deputy's work. It also sees home's host name, so a terminal
//! is told where it runs. Whatever goes wrong with placing or moving it is a note on standard error, unless it has ended meanwhile: the program then runs here.
//!
//! Signals: those of the terminal (interrupt, quit) reach the program by themselves, for it is in our process group; we
//! only have to survive them. Those that are sent to us alone (terminate, hang up, the two user ones) are passed on.

use std::ffi::{OsStr, OsString};
use std::io::{ErrorKind, IsTerminal};
use std::os::unix::ffi::OsStringExt;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Child, Command, ExitCode, ExitStatus};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use mosix_api::control::{Moved, Reply, Request};
use mosix_api::job_calls::Start;
use mosix_api::jobs::Bytes;
use mosix_api::output::Started;
use nix::sys::signal::{Signal, kill};
use nix::sys::termios::{LocalFlags, tcgetattr};
use nix::unistd::Pid;
use signal_hook::consts::{SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2};
use signal_hook::iterator::Signals;

use crate::baseline::Baseline;
use crate::client::{Client, Declined, MOST_TRIES, PAUSE};
use crate::format::clean;
use crate::output::Output;
use crate::{unexpected, wide};

/// The target that means "here".
const HOME: &str = "home";

/// A program that ends within this time after its move has failed was on its way out: nobody misses the move.
const ENDING: Duration = Duration::from_millis(200);

/// How long a note about the move may still come after the program ended.
const LAST_NOTE: Duration = Duration::from_millis(100);

/// Runs `command` to its end; the exit code is the program's own, or 128 + the signal that killed it.
///
/// # Errors
/// If it cannot be waited for. A program that cannot be started gives 127 (not found) or 126, as in a shell.
pub(crate) fn execute(
    client: Client,
    on: Option<String>,
    is_wide: bool,
    baseline: Option<Baseline>,
    command: &[OsString],
    output: Output,
) -> Result<ExitCode> {
    let Some((program, arguments)) = command.split_first() else { bail!("no program to run") };
    let variables = variables(&client, is_wide, baseline, program)?;
    let signals = Signals::new(watched(&own_status())).context("cannot watch signals")?;
    // When this returns without error, the program is past its exec.
    let mut child = match Command::new(program).args(arguments).envs(variables).spawn() {
        Ok(child) => child,
        Err(error) => return Ok(cannot_start(program, &error)),
    };
    let passing_on = signals.handle();
    pass_on(signals, pid_of(&child)?)?;
    // Workers spread best from home, where their parent needs no CPU.
    let stays = on.as_deref().map_or(is_wide, |node| node == HOME);
    let (running, ended) = mpsc::channel();
    let noted = if stays { None } else { Some(start_move(client, pid_of(&child)?, on, output, ended)?) };
    let status = child.wait().context("cannot wait for the program")?;
    // From here on its pid may mean another process.
    passing_on.close();
    drop(running);
    if let Some(noted) = noted {
        // Closed as soon as the note is written; if the move still goes on, the program's end has made it void.
        let _ = noted.recv_timeout(LAST_NOTE);
    }
    Ok(exit_code(status))
}

fn variables(client: &Client, is_wide: bool, baseline: Option<Baseline>, program: &OsStr) -> Result<Vec<(&'static str, String)>> {
    if baseline.is_some() && program.to_string_lossy().starts_with("x86-64") {
        bail!("a level needs an equals sign: --baseline={}", program.display());
    }
    let mut variables = if is_wide { wide::variables(client, Some(program)) } else { Vec::new() };
    variables.extend(baseline.into_iter().flat_map(|baseline| baseline.variables(client)));
    Ok(variables)
}

/// Has the daemon start `command` under a keeper, and prints the job's name.
pub(crate) fn detached(
    client: &Client,
    is_wide: bool,
    baseline: Option<Baseline>,
    retries: u32,
    command: &[OsString],
    output: Output,
) -> Result<()> {
    let Some(program) = command.first() else { bail!("no program to run") };
    let bytes = |text: OsString| Bytes(text.into_vec());
    let added = variables(client, is_wide, baseline, program)?.into_iter().map(|(name, value)| (name.into(), value.into()));
    let start = Start {
        environment: std::env::vars_os().chain(added).map(|(name, value)| (bytes(name), bytes(value))).collect(),
        dir: bytes(std::env::current_dir().context("cannot find the working directory")?.into()),
        words: command.iter().cloned().map(bytes).collect(),
        retries,
    };
    let row = client.invoke(None, &start)?;
    let name = clean(row.job.as_deref().unwrap_or_default());
    output.print(&row, || format!("{name}\n"))?;
    if std::io::stderr().is_terminal() && !output.is_json() {
        eprintln!("mosixctl: `mosixctl logs -f {name}` shows its output, and `mosixctl wait {name}` its status");
    }
    Ok(())
}

/// Lets this process borrow memory, and becomes `command`.
///
/// # Errors
/// It cannot borrow. The program is not started then, since it would probably be killed.
pub(crate) fn borrowing(client: &Client, command: &[OsString]) -> Result<ExitCode> {
    let Some((program, arguments)) = command.split_first() else { bail!("no program to run") };
    client.ask(&Request::Borrow { pid: Pid::this().as_raw() })?;
    Ok(cannot_start(program, &Command::new(program).args(arguments).exec()))
}

fn cannot_start(program: &OsStr, error: &std::io::Error) -> ExitCode {
    eprintln!("mosixctl: cannot start {}: {error}", clean(&program.to_string_lossy()));
    ExitCode::from(if error.kind() == ErrorKind::NotFound { 127 } else { 126 })
}

/// The signals to watch: all that concern the program, but those that we were started to ignore (by `nohup`, or by a
/// script's `&`). A handler would not outlive the program's exec, and it would then die of them.
pub(crate) fn watched(status: &str) -> Vec<i32> {
    let ignored = status
        .lines()
        .find_map(|line| line.strip_prefix("SigIgn:"))
        .and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok())
        .unwrap_or(0);
    let concerned = [SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2];
    concerned.into_iter().filter(|number| ignored & (1 << (number - 1)) == 0).collect()
}

pub(crate) fn own_status() -> String {
    std::fs::read_to_string("/proc/self/status").unwrap_or_default()
}

/// The node to move to, or `None` if that is this one.
fn target(client: &Client, pid: Pid, on: Option<&str>) -> Result<Option<String>> {
    let node = match on {
        Some(node) => node.to_owned(),
        None => match client.ask(&Request::Place { pid: pid.as_raw() })? {
            Reply::Placed { node } => node,
            other => bail!("{}", unexpected(&other)),
        },
    };
    match client.ask(&Request::Status)? {
        Reply::Status(status) if status.nodes.iter().all(|row| row.name != node) => {
            bail!("there is no node {node}: `mosixctl status` lists them")
        }
        Reply::Status(status) => Ok((node != status.this_node).then_some(node)),
        other => bail!("{}", unexpected(&other)),
    }
}

/// Finds a node and asks for the move beside the running program, which waits for neither. `ended` closes when the program has ended, the returned channel when
/// the move is over.
fn start_move(client: Client, pid: Pid, on: Option<String>, output: Output, ended: mpsc::Receiver<()>) -> Result<mpsc::Receiver<()>> {
    let (over, noted) = mpsc::channel();
    thread::Builder::new()
        .name("move".into())
        .spawn(move || {
            match place(&client, pid, on.as_deref()) {
                Ok(Some(moved)) => note_moved(output, &moved),
                Ok(None) => {}
                Err(error) if !output.is_json() && is_about_process(&error) && ends(&ended) => {}
                Err(error) => {
                    let message = format!("{error:#}");
                    note(
                        output,
                        &Started { pid: pid.as_raw(), moved: None, message: Some(message.clone()) },
                        &format!("process {pid} runs here: {message}"),
                    );
                }
            }
            drop(over);
        })
        .context("cannot start a thread for the move")?;
    Ok(noted)
}

/// Whether the reason lies in the program, not in the daemon or the wanted node.
fn is_about_process(error: &anyhow::Error) -> bool {
    error.downcast_ref::<Declined>().is_some_and(|declined| declined.about_process)
}

/// Whether the program has ended, or does so at once.
fn ends(ended: &mpsc::Receiver<()>) -> bool {
    ended.recv_timeout(ENDING) == Err(RecvTimeoutError::Disconnected)
}

/// Moves it to where it should run, unless it is there. One that has just been started is still opening files, and cannot move just then. Of many programs that
/// start at once few find the best node willing: the others ask again, for a node takes some at a time only.
fn place(client: &Client, pid: Pid, on: Option<&str>) -> Result<Option<Moved>> {
    for again in 1..=MOST_TRIES {
        match place_once(client, pid, on) {
            Err(error) if error.downcast_ref::<Declined>().is_some_and(|no| no.passing || no.refused && on.is_none()) => {
                // The numbers of processes that start together differ: so do the pauses.
                thread::sleep(PAUSE * (again + pid.as_raw().unsigned_abs() % 8));
            }
            result => return result,
        }
    }
    place_once(client, pid, on)
}

fn place_once(client: &Client, pid: Pid, on: Option<&str>) -> Result<Option<Moved>> {
    let Some(target) = target(client, pid, on)? else { return Ok(None) };
    match client.ask(&Request::Migrate { pid: pid.as_raw(), target })? {
        Reply::Moved(moved) => Ok(Some(moved)),
        other => bail!("{}", unexpected(&other)),
    }
}

/// A move that went well changes nothing that people see, not even the host name: only a terminal is told, unless a program draws on it.
fn note_moved(output: Output, moved: &Moved) {
    let is_read = || tcgetattr(std::io::stderr()).is_ok_and(|terminal| terminal.local_flags.contains(LocalFlags::ICANON));
    if output.is_json() || is_read() {
        note(output, &Started { pid: moved.pid, moved: Some(moved.clone()), message: None }, &format!("runs on {}", moved.to));
    }
}

/// Standard output is the program's: notes go to standard error, one line each.
fn note(output: Output, started: &Started, text: &str) {
    let line =
        if output.is_json() { serde_json::to_string(started).unwrap_or_default() + "\n" } else { format!("mosixctl: {}\n", clean(text)) };
    // As one piece, for the program may write there, too.
    eprint!("{line}");
}

/// Signals that came to this process alone.
pub(crate) fn pass_on(signals: Signals, pid: Pid) -> Result<()> {
    pass_on_keys(signals, pid, false)
}

/// The same; `with_keys` also those that a terminal sends to its whole foreground process group.
pub(crate) fn pass_on_keys(mut signals: Signals, pid: Pid, with_keys: bool) -> Result<()> {
    thread::Builder::new()
        .name("signals".into())
        .spawn(move || {
            for number in signals.forever() {
                if !with_keys && (number == SIGINT || number == SIGQUIT) {
                    continue;
                }
                // If sending fails, the program has just ended.
                if let Ok(signal) = Signal::try_from(number) {
                    let _ = kill(pid, signal);
                }
            }
        })
        .context("cannot start a thread for signals")?;
    Ok(())
}

pub(crate) fn pid_of(child: &Child) -> Result<Pid> {
    i32::try_from(child.id()).map(Pid::from_raw).context("the program's PID is out of range")
}

pub(crate) fn exit_code(status: ExitStatus) -> ExitCode {
    ExitCode::from(exit_number(status))
}

/// As a shell has it.
fn exit_number(status: ExitStatus) -> u8 {
    let number = status.code().or_else(|| status.signal().map(|signal| 128 + signal)).unwrap_or(1);
    // Exit codes are 0 to 255 and signals 1 to 64: both fit.
    u8::try_from(number).unwrap_or(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_numbers_are_a_shells() {
        assert_eq!(exit_number(ExitStatus::from_raw(0)), 0);
        assert_eq!(exit_number(ExitStatus::from_raw(42 << 8)), 42);
        assert_eq!(exit_number(ExitStatus::from_raw(255 << 8)), 255);
        assert_eq!(exit_number(ExitStatus::from_raw(9)), 137);
        // Killed with a core dump.
        assert_eq!(exit_number(ExitStatus::from_raw(6 | 0x80)), 134);
    }

    #[test]
    fn ignored_signals_stay_ignored() {
        let all = [SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2];
        assert_eq!(watched("SigIgn:\t0000000000001000\n"), all);
        assert_eq!(watched("Name:\tx\nSigIgn:\t0000000000001001\n"), all[1..]);
        assert_eq!(watched("SigIgn:\t0000000000000006\n"), [SIGHUP, SIGTERM, SIGUSR1, SIGUSR2]);
        assert_eq!(watched("nothing"), all);
    }
}
