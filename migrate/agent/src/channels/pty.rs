//! The guest's terminal: a pseudo-terminal whose slave is the guest's controlling terminal and whose master is relayed to home.
//!
//! It has the number, and so the name, that it has at home: each guest has pseudo-terminals of its own (`devpts`). Home's real terminal does all the cooking of
//! what is typed; see [`mosix_protocol::agent::Modes`]. The kernel tells us at the master when a program changes the settings (packet mode).

use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;

use anyhow::{Context, Result, bail};
use mosix_protocol::agent::{CHUNK_BYTES, Modes, TtySpec, Window};
use nix::fcntl::OFlag;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::pty::{PtyMaster, grantpt, posix_openpt, ptsname_r, unlockpt};
use nix::sys::signal::{SigSet, SigmaskHow, Signal};
use nix::sys::termios::{LocalFlags, SpecialCharacterIndices as Index, tcgetattr};
use nix::unistd::{Pid, tcgetpgrp, tcsetpgrp};

use super::channel::{Output, read_some};
use crate::sys;

/// The controlling terminal of whoever opens it.
const GENERAL: &str = "/dev/tty";
/// Most pseudo-terminals that are opened to get the one with the right number.
const MAX_NUMBER: u32 = 1000;
/// When settings are told at the latest that cook output, though what was written before may not have been read: the kernel buffers less.
const LATEST_BYTES: usize = CHUNK_BYTES;

/// A terminal pair; the slave stays open here so that the master never reports a hang-up.
pub(crate) struct Terminal {
    pub(crate) spec: TtySpec,
    pub(crate) master: PtyMaster,
    pub(crate) slave: File,
    /// The settings that home knows.
    known: Modes,
    /// Settings to be told after the output that was written before them, and how much of that has been read.
    due: Option<(Modes, usize)>,
}

/// What the guest did with its terminal.
pub(crate) enum Heard {
    Output(Vec<u8>),
    Modes(Modes),
    InputFlushed,
    Nothing,
}

impl Terminal {
    pub(crate) fn open(spec: TtySpec) -> Result<Self> {
        let master = open_numbered(spec.number)?;
        grantpt(&master)?;
        unlockpt(&master)?;
        let slave = open_slave(&ptsname_r(&master)?)?;
        let terminal = Self { spec, known: Modes::of(&slave)?, master, slave, due: None };
        terminal.resize(terminal.spec.window.size).context("window size")?;
        sys::tell_changes(terminal.master.as_fd()).context("packet mode")?;
        Ok(terminal)
    }

    fn resize(&self, size: (u16, u16)) -> io::Result<()> {
        sys::set_window_size(self.slave.as_fd(), size)
    }

    /// Something has changed at home. Returns the group that may read now, if that is another one.
    pub(crate) fn change(&mut self, window: Window, modes: Option<Modes>) -> Result<Option<i32>> {
        if window.size != self.spec.window.size {
            self.resize(window.size)?;
        }
        let before = std::mem::replace(&mut self.spec.window, window);
        if let Some(modes) = modes {
            self.known = modes;
            without_sigttou(|| modes.set(&self.slave, true))?;
        }
        Ok((before.foreground != window.foreground).then_some(window.foreground))
    }

    /// The group that has the terminal. A shell among the guest's processes may have chosen it.
    pub(crate) fn foreground(&self) -> Option<Pid> {
        tcgetpgrp(&self.master).ok().filter(|group| group.as_raw() > 0)
    }

    /// The guest has not read yet what it was given. Asking by poll(2) also makes the kernel pass on what was just written to
    /// the master, which else happens a little later: a reader that still seems to sleep would be given more than it wants.
    pub(crate) fn has_unread(&self) -> bool {
        let mut fds = [PollFd::new(self.slave.as_fd(), PollFlags::POLLIN)];
        poll(&mut fds, PollTimeout::ZERO).is_ok_and(|count| count > 0)
    }

    /// Takes what the guest has not read yet of what it was given. It must stand still. `leads`: the caller leads the terminal's session.
    pub(crate) fn take_unread(&self, leads: bool) -> Result<Vec<u8>> {
        if !self.has_unread() {
            return Ok(Vec::new());
        }
        let mut reader = slave_options().custom_flags(libc::O_NOCTTY | libc::O_NONBLOCK).open(ptsname_r(&self.master)?)?;
        // Of a session's processes only those in front may read.
        let front = self.foreground().filter(|_| leads);
        if leads {
            give_to(&self.slave, 1, 1);
        }
        let mut unread = Vec::new();
        while self.has_unread() {
            match read_some(&mut reader, CHUNK_BYTES) {
                Output::Bytes(bytes) => unread.extend(bytes),
                // A lone end of file is read as nothing.
                Output::Eof if !self.has_unread() => unread.push(self.end_of_file()?),
                _ => break,
            }
        }
        if let Some(front) = front {
            give_to(&self.slave, front.as_raw(), 1);
        }
        Ok(unread)
    }

    /// Nobody is ever seen waiting for input: a read comes back at once, with or without it.
    pub(crate) fn never_waits(&self) -> bool {
        let settings = tcgetattr(&self.slave);
        settings.is_ok_and(|all| !all.local_flags.contains(LocalFlags::ICANON) && all.control_chars[Index::VMIN as usize] == 0)
    }

    /// A descriptor of the slave for CRIU.
    pub(crate) fn slave_for_restore(&self) -> io::Result<OwnedFd> {
        self.slave.as_fd().try_clone_to_owned()
    }

    /// CRIU has put home's settings onto the slave; home processes what is typed.
    pub(crate) fn begin(&mut self) -> Result<()> {
        self.known = Modes::of(&self.slave)?;
        Ok(without_sigttou(|| self.known.set(&self.slave, true))?)
    }

    /// What makes a program's read(2) return nothing.
    pub(crate) fn end_of_file(&self) -> io::Result<u8> {
        Ok(tcgetattr(&self.slave)?.control_chars[Index::VEOF as usize])
    }

    /// CRIU's names of it for the next dump, as in [`TtySpec::keys`].
    pub(crate) fn keys(&self, leads: bool) -> Result<Vec<String>> {
        let key = |stat: nix::sys::stat::FileStat| format!("tty[{:x}:{:x}]", stat.st_rdev, stat.st_dev);
        let own = if leads { Some(key(nix::sys::stat::fstat(&self.slave)?)) } else { None };
        Ok(own.into_iter().chain(nix::sys::stat::stat(GENERAL).map(key)).collect())
    }

    /// For each name that it has in the images a descriptor for CRIU.
    pub(crate) fn external(&self) -> Result<Vec<(String, OwnedFd)>> {
        // Each opened anew, so that the modes of one are not those of the other.
        let open = |key: &String| Ok((key.clone(), open_slave(&ptsname_r(&self.master)?)?.into()));
        self.spec.keys.iter().map(open).collect()
    }

    /// The next thing that the guest did, with at most `most` bytes of output.
    ///
    /// The kernel tells of new settings before output that was written earlier. That does no harm if they leave output as it is: home's terminal then puts it
    /// out as it comes, cooked or not. Settings that begin to cook come after that output.
    pub(crate) fn hear(&mut self, most: usize) -> Result<Heard> {
        loop {
            if let Some((modes, read)) = self.due
                && (read >= LATEST_BYTES || !modes.begin_to_cook(&self.known))
            {
                return Ok(self.told(modes));
            }
            match read_some(&mut self.master, most + 1) {
                Output::Bytes(bytes) => match bytes.split_first() {
                    Some((&sys::PACKET_DATA, output)) => {
                        let mut output = output.to_vec();
                        self.complete(&mut output);
                        self.due = self.due.map(|(modes, read)| (modes, read + output.len()));
                        return Ok(Heard::Output(output));
                    }
                    status => {
                        self.look_at_settings()?;
                        if status.is_some_and(|(status, _)| status & sys::PACKET_INPUT_FLUSHED != 0) {
                            return Ok(Heard::InputFlushed);
                        }
                    }
                },
                _ => return Ok(self.due.map_or(Heard::Nothing, |(modes, _)| self.told(modes))),
            }
        }
    }

    /// There is something to hear, whether or not the master is ready.
    pub(crate) fn has_news(&self) -> bool {
        self.due.is_some()
    }

    fn told(&mut self, modes: Modes) -> Heard {
        self.due = None;
        self.known = modes;
        Heard::Modes(modes)
    }

    fn look_at_settings(&mut self) -> Result<()> {
        let settings = tcgetattr(&self.slave)?;
        let modes = Modes::from(&settings);
        if !settings.local_flags.contains(LocalFlags::EXTPROC) {
            without_sigttou(|| modes.set(&self.slave, true))?;
        }
        self.due = (modes != self.known).then_some((modes, 0));
        Ok(())
    }

    /// A carriage return and its newline stay together, or home could not tell whether the kernel has added it.
    fn complete(&mut self, output: &mut Vec<u8>) {
        if output.last() == Some(&b'\r')
            && let Output::Bytes(more) = read_some(&mut self.master, 2)
        {
            match more.split_first() {
                Some((&sys::PACKET_DATA, more)) => output.extend_from_slice(more),
                // The settings are looked at when something else happens, and here.
                _ => drop(self.look_at_settings()),
            }
        }
    }
}

/// Opens pseudo-terminals so that the next ones that are opened have these numbers. To be dropped when they have been.
pub(crate) fn keep_free(numbers: &[u32]) -> Result<Vec<PtyMaster>> {
    let Some(highest) = numbers.iter().max() else { return Ok(Vec::new()) };
    let mut others = Vec::new();
    loop {
        let master = open_master()?;
        let number = number_of(&master)?;
        if number > *highest || number > MAX_NUMBER {
            break;
        }
        others.push((number, master));
    }
    Ok(others.into_iter().filter(|(number, _)| !numbers.contains(number)).map(|(_, master)| master).collect())
}

/// Whether processes have their own `/dev/tty` open: for the terminal with this number, and for others.
pub(crate) fn general_ones(pids: &[i32], number: Option<u32>) -> (bool, bool) {
    let has_it = |pid: &&i32| {
        let descriptors = std::fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
        descriptors.filter_map(|entry| std::fs::read_link(entry.path()).ok()).any(|link| link.as_os_str() == GENERAL)
    };
    let (own, other): (Vec<i32>, Vec<i32>) = pids.iter().filter(has_it).partition(|pid| number.is_some() && terminal_of(**pid) == number);
    (!own.is_empty(), !other.is_empty())
}

/// Number of the pseudo-terminal that controls a process.
pub(crate) fn terminal_of(pid: i32) -> Option<u32> {
    /// `(major << 8)` of the first slaves, as `/proc` shows it.
    const SLAVE: u32 = 136 << 8;
    let device = u32::try_from(mosix_sys::procfs::Stat::read(pid).ok()?.tty()?).ok()?;
    (device & 0xfff00 == SLAVE).then_some(device & 0xff | device >> 12 & 0xfff00)
}

fn slave_options() -> OpenOptions {
    let mut options = OpenOptions::new();
    options.read(true).write(true);
    options
}

fn open_slave(path: &str) -> Result<File> {
    let slave = slave_options().custom_flags(libc::O_NOCTTY).open(path);
    slave.with_context(|| format!("cannot open {path}"))
}

/// The master of the pseudo-terminal with this number. The kernel gives the lowest that is free.
fn open_numbered(number: u32) -> Result<PtyMaster> {
    let others = if number <= MAX_NUMBER { keep_free(&[number])? } else { Vec::new() };
    let master = open_master()?;
    drop(others);
    if number_of(&master)? == number { Ok(master) } else { bail!("there is no terminal with the number {number} here") }
}

fn open_master() -> Result<PtyMaster> {
    let flags = OFlag::O_RDWR | OFlag::O_NOCTTY | OFlag::O_NONBLOCK | OFlag::O_CLOEXEC;
    posix_openpt(flags).context("cannot open a pseudo-terminal")
}

fn number_of(master: &PtyMaster) -> Result<u32> {
    let path = ptsname_r(master)?;
    path.strip_prefix("/dev/pts/")
        .and_then(|number| number.parse().ok())
        .with_context(|| format!("{path} is not the name of a pseudo-terminal"))
}

/// Gives the terminal to a group, for a process of its session. One that is not here (a shell's that stayed at home) is stood for by the session leader's.
pub(crate) fn give_to(terminal: impl AsFd, group: i32, session: i32) {
    // Without either the guest keeps it, and its reads wait.
    let _ = without_sigttou(|| tcsetpgrp(&terminal, Pid::from_raw(group)).or_else(|_| tcsetpgrp(&terminal, Pid::from_raw(session))));
}

/// A background process can change its controlling terminal only while it blocks `SIGTTOU`.
fn without_sigttou<T>(change: impl FnOnce() -> T) -> T {
    let former = SigSet::from(Signal::SIGTTOU).thread_swap_mask(SigmaskHow::SIG_BLOCK);
    let result = change();
    if let Ok(former) = former {
        let _ = former.thread_set_mask();
    }
    result
}
