//! Home's end of a group's terminal, which the group shares with other jobs.

use std::cell::Cell;
use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::os::fd::{AsFd, OwnedFd};
use std::rc::Rc;
use std::time::Duration;

use mosix_protocol::agent::{CHUNK_BYTES, Modes, Window, read_with};
use mosix_runtime::sys;
use nix::sys::termios::{FlushArg, LocalFlags, tcflush, tcgetattr};
use tokio::io::unix::AsyncFd;

use super::input::{Input, input_of};

/// Interval between foreground checks while the terminal of a background job has input.
const FOREGROUND_CHECK: Duration = Duration::from_millis(100);

pub(super) struct Terminal {
    /// In non-blocking mode.
    pub(super) file: Rc<AsyncFd<File>>,
    /// Stub whose process group must be in the foreground to use the terminal.
    pid: Cell<i32>,
    /// Last settings known to both home and guest.
    modes: Cell<Option<Modes>>,
    /// Size and foreground process group, as last reported to the holder.
    window: Cell<Option<Window>>,
}

impl Terminal {
    pub(super) fn new(file: File, pid: i32) -> io::Result<Self> {
        let modes = Cell::new(Modes::of(&file).ok());
        Ok(Self { file: Rc::new(sys::watch(file)?), pid: pid.into(), modes, window: Cell::default() })
    }

    pub(super) fn follow(&self, pid: i32) {
        self.pid.set(pid);
    }

    pub(super) fn duplicate(&self) -> Option<OwnedFd> {
        self.file.get_ref().as_fd().try_clone_to_owned().ok()
    }

    /// Waits until there may be input and the group is in the foreground.
    pub(super) async fn wait_for_input(&self) -> io::Result<()> {
        loop {
            drop(self.file.readable().await?);
            if self.is_foreground() {
                return Ok(());
            }
            tokio::time::sleep(FOREGROUND_CHECK).await;
        }
    }

    /// Reads at most `most` bytes. `None` if the terminal cannot be read any more.
    pub(super) fn read(&self, most: usize) -> Option<Input> {
        if !self.is_foreground() {
            return Some(Input::Nothing);
        }
        match read_with(most.min(CHUNK_BYTES), |room| self.file.get_ref().read(room)) {
            // A terminal in non-canonical mode with VMIN = 0 has no data.
            Ok(bytes) if bytes.is_empty() && !self.is_canonical() => Some(Input::Nothing),
            Err(error) if ![ErrorKind::WouldBlock, ErrorKind::Interrupted].contains(&error.kind()) => None,
            read => Some(input_of(&self.file, read)),
        }
    }

    /// Discards unread input.
    pub(super) fn flush_input(&self) {
        if self.is_foreground() {
            let _ = tcflush(self.file.get_ref(), FlushArg::TCIFLUSH);
        }
    }

    /// Applies the guest's settings.
    pub(super) fn set_modes(&self, modes: Modes) {
        // The foreground job determines the settings. At home the guest would have been stopped (SIGTTOU).
        if self.is_foreground() && modes.set(self.file.get_ref(), false).is_ok() {
            self.modes.set(Some(modes));
        }
    }

    /// Size and foreground process group.
    pub(super) fn window(&self) -> Option<Window> {
        let size = sys::window_size(self.file.get_ref().as_fd()).ok()?;
        Some(Window { size, foreground: self.groups()?.1 })
    }

    /// Makes the next call of [`Self::changes`] report the window.
    pub(super) fn forget_window(&self) {
        self.window.set(None);
    }

    /// Changes that other processes have made since the last call.
    pub(super) fn changes(&self, has_queued_output: bool) -> Option<(Window, Option<Modes>)> {
        let window = self.window()?;
        let modes = Modes::of(self.file.get_ref()).ok();
        // Settings of the guest that are still queued are newer.
        let has_new_modes = modes != self.modes.get() && !has_queued_output;
        if has_new_modes {
            self.modes.set(modes);
        }
        let has_new_window = self.window.replace(Some(window)) != Some(window);
        (has_new_modes || has_new_window).then_some((window, modes.filter(|_| has_new_modes)))
    }

    fn is_canonical(&self) -> bool {
        tcgetattr(self.file.get_ref()).is_ok_and(|settings| settings.local_flags.contains(LocalFlags::ICANON))
    }

    fn is_foreground(&self) -> bool {
        self.groups().is_some_and(|(own, foreground)| own == foreground)
    }

    /// The stub's process group and the foreground one. Read from /proc, because ioctl(TIOCGPGRP) is limited to the terminal's own session.
    fn groups(&self) -> Option<(i32, i32)> {
        let stat = mosix_sys::procfs::Stat::read(self.pid.get()).ok()?;
        stat.pgid().zip(stat.tpgid())
    }
}

#[cfg(test)]
mod tests {
    use nix::pty::openpty;
    use nix::sys::termios::{SetArg, tcsetattr};

    use super::*;

    #[tokio::test]
    async fn a_change_is_reported_once_and_after_the_guests_own() {
        let pty = openpty(None, None).unwrap();
        let terminal = Terminal::new(pty.slave.into(), std::process::id().cast_signed()).unwrap();
        let (file, window) = (terminal.file.get_ref(), terminal.window().unwrap());
        assert_eq!((terminal.changes(false), terminal.changes(false)), (Some((window, None)), None));
        terminal.forget_window();
        assert_eq!(terminal.changes(false), Some((window, None)));

        let mut settings = tcgetattr(file).unwrap();
        settings.local_flags.remove(LocalFlags::ICANON);
        tcsetattr(file, SetArg::TCSANOW, &settings).unwrap();
        assert_eq!(terminal.changes(true), None);
        assert_eq!((terminal.changes(false), terminal.changes(false)), (Some((window, Some(Modes::of(file).unwrap()))), None));
    }
}
