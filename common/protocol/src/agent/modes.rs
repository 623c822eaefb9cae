//! The settings of a terminal, on their way between home's and the guest's.
//!
//! Home's terminal does all the cooking: echo, line editing, signals from keys, newlines. The guest's shows the same settings to its programs, but with the
//! flag EXTPROC, which tells the kernel that input is processed elsewhere. What a program sets there is set at home, and the other way round.

use std::os::fd::AsFd;

use nix::sys::termios::{InputFlags, LocalFlags, OutputFlags, SetArg, Termios, tcgetattr, tcsetattr};
use serde::{Deserialize, Serialize};

/// What `stty` shows, without speed and EXTPROC.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Modes {
    input: u32,
    output: u32,
    local: u32,
    characters: [u8; 32],
}

impl Modes {
    /// Those of a terminal.
    ///
    /// # Errors
    /// From the kernel: it is no terminal, or was hung up.
    pub fn of(terminal: impl AsFd) -> nix::Result<Self> {
        Ok(Self::from(&tcgetattr(terminal)?))
    }

    /// Gives them to a terminal; `elsewhere`: its input is processed elsewhere.
    ///
    /// # Errors
    /// From the kernel.
    pub fn set(&self, terminal: impl AsFd, elsewhere: bool) -> nix::Result<()> {
        let mut settings = tcgetattr(&terminal)?;
        settings.input_flags = InputFlags::from_bits_retain(self.input);
        settings.output_flags = OutputFlags::from_bits_retain(self.output);
        settings.local_flags = LocalFlags::from_bits_retain(self.local);
        settings.local_flags.set(LocalFlags::EXTPROC, elsewhere);
        settings.control_chars = self.characters;
        tcsetattr(&terminal, SetArg::TCSANOW, &settings)
    }

    /// Output is changed on its way, by these settings and not by `before`.
    #[must_use]
    pub fn begin_to_cook(&self, before: &Self) -> bool {
        let cooks = |modes: &Self| modes.output & OutputFlags::OPOST.bits() != 0;
        cooks(self) && !cooks(before)
    }

    /// What to write so that a terminal with these settings puts out `cooked`: it adds a carriage return to each newline itself.
    #[must_use]
    pub fn uncook(&self, cooked: &[u8]) -> Vec<u8> {
        let adds = (OutputFlags::OPOST | OutputFlags::ONLCR).bits();
        if self.output & adds != adds {
            return cooked.to_vec();
        }
        let added = |at: usize| cooked.get(at..at + 2) == Some(b"\r\n");
        cooked.iter().enumerate().filter(|(at, _)| !added(*at)).map(|(_, byte)| *byte).collect()
    }
}

impl From<&Termios> for Modes {
    fn from(settings: &Termios) -> Self {
        Self {
            input: settings.input_flags.bits(),
            output: settings.output_flags.bits(),
            local: settings.local_flags.difference(LocalFlags::EXTPROC).bits(),
            characters: settings.control_chars,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nix::pty::openpty;

    #[test]
    fn what_one_terminal_has_another_gets() {
        let (one, other) = (openpty(None, None).unwrap(), openpty(None, None).unwrap());
        let mut settings = tcgetattr(&one.slave).unwrap();
        settings.local_flags.remove(LocalFlags::ECHO | LocalFlags::ICANON);
        settings.control_chars[5] = 7;
        tcsetattr(&one.slave, SetArg::TCSANOW, &settings).unwrap();
        let modes = Modes::of(&one.slave).unwrap();
        assert_ne!(Modes::of(&other.slave).unwrap(), modes);
        modes.set(&other.slave, true).unwrap();
        assert_eq!(Modes::of(&other.slave).unwrap(), modes);
        assert!(tcgetattr(&other.slave).unwrap().local_flags.contains(LocalFlags::EXTPROC));
        modes.set(&other.slave, false).unwrap();
        assert!(!tcgetattr(&other.slave).unwrap().local_flags.contains(LocalFlags::EXTPROC));
        assert!(Modes::of(std::fs::File::open("/dev/null").unwrap()).is_err());
    }

    #[test]
    fn a_terminal_makes_of_the_uncooked_what_was_cooked() {
        let pair = openpty(None, None).unwrap();
        let cooked = Modes::of(&pair.slave).unwrap();
        assert_eq!(cooked.uncook(b"a\r\n\r\r\nb\rc\n\r"), b"a\n\r\nb\rc\n\r");
        let raw = Modes { output: 0, ..cooked };
        assert_eq!(raw.uncook(b"a\r\n"), b"a\r\n");
        assert!(cooked.begin_to_cook(&raw) && !raw.begin_to_cook(&cooked) && !cooked.begin_to_cook(&cooked));
    }
}
