//! `logs` and `attach`. The latter is also the *stand-in*: the program that replaces a saved process for which a parent waits.
//!
//! SIGHUP and SIGTERM end only this command, since a shutdown sends them to all processes. The [`watchdog`] passes SIGKILL on.

use std::collections::BTreeMap;
use std::fs::File;
use std::hash::{BuildHasher, RandomState};
use std::io::{ErrorKind, IsTerminal, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitCode;
use std::sync::LazyLock;
use std::thread;
use std::time::Duration;

use antidote::{Mutex, MutexGuard};
use anyhow::{Context, Result};
use mosix_api::jobs::{Action, Answer, Bytes, Input, JobRow, JobState, Stream};
use nix::libc::{SIGCONT, SIGHUP, SIGINT, SIGQUIT, SIGSTOP, SIGTERM, SIGTSTP, SIGUSR1, SIGUSR2};
use nix::poll::{PollFd, PollFlags, poll};
use signal_hook::iterator::Signals;
use signal_hook::low_level::{emulate_default_handler, raise};

use super::Which;
use super::remote::{self, Remote};
use super::tail::Tail;
use super::terminal::{Newlines, Terminal, announce};
use super::watchdog::{self, Watchdog};
use crate::client::Client;

/// Ctrl-]
const DETACH_KEY: u8 = 0x1d;
/// No signal tells a running process that it has been put in the foreground.
const POLL_MS: u8 = 200;
/// A read that returns less has reached the end of the log. While a job writes, no read may be empty.
const LAST_READ_BYTES: usize = 64 << 10;

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    #[command(flatten)]
    which: Which,
    /// Exit as the job's process with this PID does
    #[arg(long, hide = true)]
    stand_in: Option<i32>,
    /// The streams that this stand-in relays, with their descriptors, in JSON
    #[arg(long, hide = true)]
    relay: Option<String>,
    /// The process was stopped
    #[arg(long, hide = true)]
    stopped: bool,
    /// The process was an interactive shell. A drain reads this from the command line
    #[arg(long = "shell", hide = true)]
    _shell: bool,
    /// Be the watchdog of the stand-in with this PID
    #[arg(long, hide = true, requires = "parent")]
    watchdog: Option<i32>,
    /// The parent of that stand-in
    #[arg(long, hide = true)]
    parent: Option<i32>,
}

/// Where the job's output goes.
type Sinks = BTreeMap<Stream, File>;

fn terminal() -> MutexGuard<'static, Terminal> {
    static TERMINAL: LazyLock<Mutex<Terminal>> = LazyLock::new(Mutex::default);
    TERMINAL.lock()
}

pub(super) fn job_of_stand_in(pid: i32) -> Option<String> {
    let (line, flag) = (mosix_sys::procfs::text(pid, "cmdline").ok()?, format!("--stand-in={pid}"));
    line.split('\0').zip(line.split('\0').skip(1)).find(|(_, next)| *next == flag).map(|(name, _)| name.to_owned())
}

/// The stand-ins on this node: the name of the job, and the PID.
pub(super) fn stand_ins() -> impl Iterator<Item = (String, i32)> {
    mosix_sys::procfs::pids().into_iter().flatten().filter_map(|pid| Some((job_of_stand_in(pid)?, pid)))
}

pub(super) fn token() -> u64 {
    RandomState::new().hash_one(0)
}

fn duplicate(fd: i32) -> Result<File> {
    Ok(mosix_sys::sys::fd_of(std::process::id().cast_signed(), fd)?.into())
}

fn sinks(fds: &[(Stream, i32)]) -> Result<Sinks> {
    fds.iter().map(|(stream, fd)| Ok((*stream, duplicate(*fd)?))).collect()
}

const STANDARD: [(Stream, i32); 3] = [(Stream::Terminal, 1), (Stream::Stdout, 1), (Stream::Stderr, 2)];

pub(super) fn logs(mut job: Remote, follows: bool, lines: Option<usize>) -> Result<()> {
    let sinks = sinks(&STANDARD)?;
    let copied = lines
        .map_or(Ok(0), |lines| copy_tail(&mut job, &sinks, lines))
        .and_then(|next| if follows || lines.is_none() { copy_output(&mut job, &sinks, Some(next), follows).map(drop) } else { Ok(()) });
    match copied {
        Err(error) if error.downcast_ref::<std::io::Error>().is_some_and(|error| error.kind() == ErrorKind::BrokenPipe) => Ok(()),
        result => result,
    }
}

/// Copies the last lines of the output, and returns the offset behind them.
fn copy_tail(job: &mut Remote, sinks: &Sinks, lines: usize) -> Result<u64> {
    let mut tail = Tail::new(lines);
    let mut offset = 0;
    loop {
        match job.insist(&Action::Read { from: Some(offset), waits: false, consumes: false })? {
            Answer::Output { parts, next, .. } => {
                let length: usize = parts.iter().map(|(_, Bytes(bytes))| bytes.len()).sum();
                parts.iter().for_each(|(stream, Bytes(bytes))| tail.push(*stream, bytes));
                offset = next;
                if length < LAST_READ_BYTES {
                    break;
                }
            }
            other => return Err(remote::misfit(other)),
        }
    }
    let mut newlines = Newlines::default();
    tail.into_pieces().try_for_each(|(stream, bytes)| deliver(sinks, &mut newlines, stream, bytes))?;
    Ok(offset)
}

fn deliver(sinks: &Sinks, newlines: &mut Newlines, stream: Stream, bytes: Vec<u8>) -> Result<()> {
    let bytes = if stream == Stream::Terminal && !terminal().is_raw() { newlines.convert(&bytes) } else { bytes };
    sinks.get(&stream).map_or(Ok(()), |sink| write_all(sink, &bytes)).context("cannot write the job's output")
}

fn announce_parked(name: &str, row: &JobRow) {
    terminal().reset();
    let note = row.note.as_ref().map(|note| format!(" ({note})")).unwrap_or_default();
    announce(&format!("job {name} is parked on {}{note}: `mosixctl resume {name}` continues it", row.home));
}

pub(super) fn execute(options: &Options, client: &Client) -> Result<ExitCode> {
    let (mut job, root) = (options.which.find(client)?, options.stand_in);
    if let Some((root, parent)) = options.watchdog.zip(options.parent) {
        return watchdog::run(client, job, root, parent).map(|()| ExitCode::SUCCESS);
    }
    job.exists = root.is_some();
    let (outputs, inputs) = match (&options.relay, root) {
        (Some(relay), _) => {
            let fds: Vec<(Stream, i32)> = serde_json::from_str(relay)?;
            if let Some((_, fd)) = fds.iter().find(|(stream, _)| *stream == Stream::Terminal).filter(|_| fds.iter().all(|(_, fd)| *fd != 2))
            {
                nix::unistd::dup2_stderr(duplicate(*fd)?)?;
            }
            (Some(sinks(&fds)?), fds.into_iter().filter(|end| matches!(end, (Stream::Stdin, _) | (Stream::Terminal, 0))).collect())
        }
        (None, Some(_)) => (None, Vec::new()),
        (None, None) => {
            let input = job.describe()?.streams.into_iter().filter(|stream| [Stream::Stdin, Stream::Terminal].contains(stream)).min();
            (Some(sinks(&STANDARD)?), input.map(|stream| (stream, 0)).into_iter().collect())
        }
    };
    let (signals, copy, relays) =
        (Signals::new([SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGTSTP, SIGUSR1, SIGUSR2])?, job.clone(), outputs.is_some());
    // Only now, because until here other signals than SIGKILL end this process without notice. It can do without a watchdog.
    let _watchdog = root.and_then(|root| Watchdog::start(client, &job.name, root).ok());
    thread::Builder::new().spawn(move || forward_signals(copy, signals, root))?;
    if options.stopped {
        // This process was stopped, too, and has been continued.
        let row = job.describe()?;
        if relays && row.state == JobState::Parked {
            announce_parked(&job.name, &row);
        }
        job.wait_until(|row| row.state == JobState::Running || row.status.is_some())?;
        // It may have ended.
        let _ = job.insist(&Action::Signal { number: SIGCONT, root: None });
    }
    for (stream, fd) in inputs {
        let (job, file) = (job.clone(), duplicate(fd)?);
        thread::Builder::new().spawn(move || copy_input(job, stream, &file, root.is_none()))?;
    }
    let own = |row: &JobRow| root.map_or(row.status, |root| row.statuses.get(&root.to_string()).copied());
    let ended = match outputs {
        Some(sinks) => copy_output(&mut job, &sinks, None, true),
        None => job.wait_until(|row| own(row).is_some()),
    };
    std::mem::take(&mut *terminal()).reset();
    let row = ended?;
    // The parent's next command may read the results.
    if options.relay.is_some() && !row.taken.is_empty() {
        // A stand-in begins with SIGCHLD ignored, which would discard the status of tar.
        signal_hook::flag::register(nix::libc::SIGCHLD, Default::default())?;
        super::fetch::fetch(&mut job, None)
            .with_context(|| format!("job {} has ended, but its files are still on {}", job.name, row.home))?;
    }
    let status = super::status(&JobRow { status: own(&row), ..row })?;
    if let Some(signal) = root.and(status.signal()) {
        die(signal);
    }
    Ok(crate::run::exit_code(status))
}

/// Without a core dump.
fn die(signal: i32) -> ! {
    watchdog::dismiss();
    let _ = nix::sys::prctl::set_dumpable(false);
    let _ = emulate_default_handler(signal);
    std::process::exit(128 + signal)
}

fn detach(job: &Remote) {
    // The terminal may block until SIGKILL follows.
    watchdog::dismiss();
    std::mem::take(&mut *terminal()).reset();
    let _ = writeln!(
        std::io::stderr(),
        "mosixctl: detached from job {0}: it has not ended. See `mosixctl attach`, `resume` and `kill`",
        job.name
    );
}

/// Without `from` it continues the last `attach`, and lets the keeper discard what has been copied.
fn copy_output(job: &mut Remote, sinks: &Sinks, mut from: Option<u64>, follows: bool) -> Result<JobRow> {
    let (consumes, mut newlines, mut waits) = (from.is_none(), Newlines::default(), false);
    let mut is_announced = false;
    loop {
        let (parts, next, has_gap, row) = match job.insist(&Action::Read { from, waits, consumes })? {
            Answer::Output { parts, next, has_gap, job } => (parts, next, has_gap, job),
            other => return Err(remote::misfit(other)),
        };
        if has_gap {
            eprintln!("mosixctl: older output, which `attach` has delivered, was discarded (`jobs.output_mib`)");
        }
        terminal().job_runs = row.state != JobState::Parked;
        if parts.is_empty() && (!follows || row.status.is_some() || row.state == JobState::Lost) {
            return Ok(*row);
        }
        for (stream, Bytes(bytes)) in parts {
            deliver(sinks, &mut newlines, stream, bytes)?;
        }
        match row.state {
            JobState::Parked if follows && !is_announced => {
                announce_parked(&job.name, &row);
                is_announced = true;
            }
            JobState::Running => is_announced = false,
            _ => {}
        }
        // A read that waits would miss the end of a save that comes just before it.
        let is_in_transit = row.state == JobState::Moving && row.note.is_none();
        if is_in_transit && from == Some(next) {
            thread::sleep(Duration::from_millis(POLL_MS.into()));
        }
        (from, waits) = (Some(next), follows && !is_in_transit);
    }
}

fn is_ready(file: &File, what: PollFlags) -> bool {
    poll(&mut [PollFd::new(file.as_fd(), what)], POLL_MS) == Ok(1)
}

/// The job may have left its descriptors in non-blocking mode.
fn write_all(mut sink: &File, mut bytes: &[u8]) -> std::io::Result<()> {
    while !bytes.is_empty() {
        match sink.write(bytes) {
            Err(error) if error.kind() == ErrorKind::WouldBlock => _ = is_ready(sink, PollFlags::POLLOUT),
            written => bytes = &bytes[written?..],
        }
    }
    Ok(())
}

fn copy_input(mut job: Remote, stream: Stream, mut source: &File, has_key: bool) -> Result<()> {
    let (is_keyboard, mut size, mut bytes) = (stream == Stream::Terminal && source.is_terminal(), None, vec![0; 64 << 10]);
    if is_keyboard {
        terminal().file = Some(source.try_clone()?);
    }
    loop {
        if is_keyboard {
            let Some((rows, columns)) = ({ terminal().update() }) else {
                thread::sleep(Duration::from_millis(POLL_MS.into()));
                continue;
            };
            if size.replace((rows, columns)) != size {
                job.insist(&Action::Resize(rows, columns))?;
            }
        }
        if !is_ready(source, PollFlags::POLLIN) || is_keyboard && !terminal().is_raw() {
            continue;
        }
        let length = source.read(&mut bytes)?;
        if is_keyboard && has_key && bytes[..length] == [DETACH_KEY] {
            detach(&job);
            std::process::exit(0);
        }
        send(&mut job, stream, &bytes[..length])?;
        if length == 0 {
            return Ok(());
        }
    }
}

fn send(job: &mut Remote, stream: Stream, mut bytes: &[u8]) -> Result<()> {
    let (mut token, mut pause) = (token(), Duration::ZERO);
    loop {
        match job.insist(&Action::Write(Input { stream, bytes: Bytes(bytes.to_vec()), token }))? {
            Answer::Written(Some(length)) if length >= bytes.len() => return Ok(()),
            Answer::Written(Some(length)) => (bytes, token, pause) = (&bytes[length..], self::token(), Duration::ZERO),
            _ => {
                terminal().update();
                pause = remote::PAUSE.min(pause * 2 + Duration::from_millis(1));
                thread::sleep(pause);
            }
        }
    }
}

fn forward_signals(mut job: Remote, mut signals: Signals, root: Option<i32>) {
    for number in &mut signals {
        if number == SIGTSTP {
            let mut terminal = terminal();
            terminal.reset();
            let _ = raise(SIGSTOP);
        } else if [SIGHUP, SIGTERM].contains(&number)
            || job.act(&Action::Signal { number, root }).is_err() && ![SIGUSR1, SIGUSR2].contains(&number)
        {
            detach(&job);
            die(number);
        }
    }
}
