//! The guest's terminal as a channel: output credit, input on demand, and typed input that migrates with the guest.

use std::os::fd::{AsFd, BorrowedFd};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use mosix_criu::freezer::Freezer;
use mosix_protocol::agent::{CHUNK_BYTES, FromAgent, Modes, Setup, TtySpec, Window};
use mosix_protocol::local::MoveError;
use nix::pty::PtyMaster;
use nix::sys::signal::killpg;
use nix::unistd::Pid;

use super::OutputSink;
use super::credit::Credit;
use super::pty::{self, Heard, Terminal};
use super::terminal_readers::{self, Watch};
use crate::control::Sink;

#[derive(Default)]
pub(crate) struct TerminalChannel {
    /// `None` if the guest has no terminal at home.
    pty: Option<Terminal>,
    credit: Credit,
    /// Keep the numbers of the guest's own pseudo-terminals free until CRIU has created them.
    reserved: Vec<PtyMaster>,
    /// Set while home has input that the guest has not tried to read.
    watch: Option<Watch>,
    /// Unread input that a dump has removed. It is put back if the guest resumes here.
    typed: Vec<u8>,
}

impl TerminalChannel {
    pub(crate) fn open(spec: Option<TtySpec>) -> Result<Self> {
        Ok(Self { pty: spec.map(Terminal::open).transpose()?, ..Self::default() })
    }

    pub(crate) fn pty(&self) -> Option<&Terminal> {
        self.pty.as_ref()
    }

    pub(super) fn has_id(&self, id: u16) -> bool {
        self.pty().is_some_and(|pty| pty.spec.id == id)
    }

    /// CRIU's keys of the terminal at the next dump.
    pub(crate) fn keys(&self, setup: &Setup) -> Result<Vec<(u16, String)>> {
        let Some(pty) = &self.pty else { return Ok(Vec::new()) };
        Ok(pty.keys(!setup.is_shell_job())?.into_iter().map(|key| (pty.spec.id, key)).collect())
    }

    /// The keys that a dump must declare as external.
    pub(crate) fn external(&self, setup: &Setup, freezer: &Freezer) -> Result<Vec<String>> {
        let Some(pty) = &self.pty else { return Ok(Vec::new()) };
        let keys = || pty.keys(!setup.is_shell_job());
        match pty::general_ones(&freezer.members(), Some(pty.spec.number)) {
            (true, true) => bail!(MoveError::transient(
                "the group has /dev/tty open on several terminals, which CRIU cannot distinguish; try again when it is closed"
            )),
            (false, true) => Ok(keys()?.into_iter().filter(|key| !key.starts_with("tty[500:")).collect()),
            _ => keys(),
        }
    }

    /// Edits the complete images, and reserves the numbers of the pseudo-terminals that CRIU will create.
    pub(crate) fn prepare(&mut self, setup: &Setup) -> Result<()> {
        let mut numbers = mosix_criu::images::terminals::prepare(Path::new(&setup.images_dir), setup.is_shell_job())?;
        numbers.retain(|number| setup.tty.as_ref().is_none_or(|tty| tty.number != *number));
        self.reserved = pty::keep_free(&numbers)?;
        Ok(())
    }

    pub(crate) fn release_reserved(&mut self) {
        self.reserved.clear();
    }

    /// The guest is about to run.
    pub(crate) fn begin(&mut self, setup: &Setup) -> Result<()> {
        // CRIU restores a terminal only into its session. Unlike TIOCNOTTY, taking it from there sends no SIGHUP.
        if let Some(pty) = self.pty().filter(|_| setup.is_detached()) {
            crate::sys::take_terminal(pty.slave.as_fd()).context("cannot detach the guest from its terminal")?;
        }
        self.pty.as_mut().map_or(Ok(()), Terminal::begin)
    }

    /// The master, while home accepts output.
    pub(crate) fn interest(&self) -> Option<BorrowedFd<'_>> {
        self.pty().filter(|_| self.credit.left() > 0).map(|pty| pty.master.as_fd())
    }

    /// Whether there is something to send that poll(2) does not report.
    pub(crate) fn has_unsent(&self) -> bool {
        self.credit.left() > 0 && self.pty().is_some_and(Terminal::has_news)
    }

    pub(crate) fn waits_for_credit(&self) -> bool {
        self.pty.is_some() && self.credit.left() == 0
    }

    pub(super) fn credit(&mut self) -> &mut Credit {
        &mut self.credit
    }

    /// Sends all output and changes of modes for which there is credit.
    pub(super) fn drain(&mut self, shim: &mut impl OutputSink) -> Result<()> {
        /// A carriage return at the end may bring its newline with it.
        const SLACK_BYTES: usize = 2;
        let Some(pty) = &mut self.pty else { return Ok(()) };
        shim.expect_output();
        while self.credit.left() > 0 {
            match pty.hear(self.credit.left().min(CHUNK_BYTES - SLACK_BYTES))? {
                Heard::Output(bytes) => {
                    self.credit.spend(bytes.len());
                    shim.send_output(FromAgent::Data { id: pty.spec.id, bytes })?;
                }
                Heard::Modes(modes) => {
                    self.credit.spend(0);
                    shim.send(FromAgent::Modes(modes))?;
                }
                Heard::InputFlushed => shim.send(FromAgent::InputFlushed)?,
                Heard::Nothing => break,
            }
        }
        Ok(())
    }

    pub(super) fn write(&self, bytes: &[u8]) -> Result<()> {
        // The guest was seen reading and asked for no more than fits into the line discipline's 4 KiB.
        self.pty().map_or(Ok(0), |pty| nix::unistd::write(&pty.master, bytes)).map(drop).context("cannot deliver terminal input")
    }

    pub(super) fn write_eof(&self) -> Result<()> {
        self.pty().map_or(Ok(()), |pty| self.write(&[pty.end_of_file()?]))
    }

    /// Home's terminal has input.
    pub(crate) fn watch_for_readers(&mut self) {
        self.watch = Some(Watch::new(Instant::now()));
    }

    /// The time of the next check for readers.
    pub(crate) fn due(&self) -> Option<Instant> {
        self.watch.as_ref().map(Watch::due)
    }

    /// Requests home's input if the guest waits for it.
    pub(super) fn request_input(&mut self, freezer: &Freezer, shim: &mut impl Sink) -> Result<()> {
        let now = Instant::now();
        let (Some(watch), Some(pty)) = (self.watch.as_mut().filter(|watch| watch.due() <= now), &self.pty) else { return Ok(()) };
        let wanted = match (pty.has_unread(), pty.never_waits()) {
            (true, _) => None,
            (_, true) => Some(1),
            _ => terminal_readers::wanted(&freezer.members(), nix::sys::stat::fstat(&pty.slave)?.st_rdev),
        };
        let Some(bytes) = wanted else {
            watch.postpone(now);
            return Ok(());
        };
        self.watch = None;
        shim.send(FromAgent::Wants { id: pty.spec.id, bytes })
    }

    /// Removes the input that the frozen guest has not read. `leads`: init leads the terminal's session.
    pub(super) fn take_unread(&mut self, leads: bool) -> Result<Option<(u16, Vec<u8>)>> {
        let Some(pty) = &self.pty else { return Ok(None) };
        self.typed = pty.take_unread(leads)?;
        Ok((!self.typed.is_empty()).then(|| (pty.spec.id, self.typed.clone())))
    }

    /// Undoes [`Self::take_unread`].
    pub(crate) fn put_back_unread(&mut self) -> Result<()> {
        let typed = std::mem::take(&mut self.typed);
        if typed.is_empty() { Ok(()) } else { self.write(&typed) }
    }

    /// Applies a change of home's terminal. Returns the foreground process group if that has changed.
    pub(crate) fn change(&mut self, window: Window, modes: Option<Modes>) -> Result<Option<i32>> {
        self.pty.as_mut().map_or(Ok(None), |pty| pty.change(window, modes))
    }

    pub(crate) fn foreground(&self) -> Option<Pid> {
        self.pty().and_then(Terminal::foreground)
    }

    /// Works only if init leads the terminal's session.
    pub(crate) fn set_foreground(&self, group: i32) {
        if let Some(pty) = &self.pty {
            pty::give_to(&pty.slave, group, 1);
        }
    }

    /// Home often sends SIGCONT next. A job that runs before it has the terminal would be stopped again when it reads.
    pub(crate) fn await_foreground(&self, group: i32) {
        const TIMEOUT: Duration = Duration::from_millis(200);
        let (group, started) = (Pid::from_raw(group), Instant::now());
        while killpg(group, None).is_ok() && self.foreground() != Some(group) && started.elapsed() < TIMEOUT {
            std::thread::sleep(Duration::from_micros(100));
        }
    }
}
