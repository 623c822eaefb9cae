//! The terminal of `attach`. It is in raw mode while the job runs and the command is in the foreground: then the job's own terminal edits lines and
//! raises signals. Only Ctrl-Z stays local.

use std::fs::File;
use std::io::Write;

use mosix_api::format::clean;
use nix::sys::signal::{SigSet, SigmaskHow, Signal};
use rustix::termios::{
    InputModes, LocalModes, OptionalActions, OutputModes, SpecialCodeIndex, Termios, tcgetattr, tcgetpgrp, tcgetwinsize, tcsetattr,
};

const CTRL_Z: u8 = 0x1a;

#[derive(Debug, Default)]
pub(super) struct Terminal {
    /// `None` if no keys are forwarded.
    pub(super) file: Option<File>,
    pub(super) job_runs: bool,
    /// While in raw mode.
    original: Option<Termios>,
}

impl Terminal {
    pub(super) fn is_raw(&self) -> bool {
        self.original.is_some()
    }

    /// Sets the mode that fits now. Returns rows and columns if that is raw mode.
    pub(super) fn update(&mut self) -> Option<(u16, u16)> {
        if !self.job_runs {
            self.reset();
        }
        let file = self.file.as_ref().filter(|file| self.job_runs && is_foreground(file))?;
        if self.original.is_none() {
            let mut raw = self.original.insert(canonical(tcgetattr(file).ok()?)).clone();
            raw.make_raw();
            raw.local_modes |= LocalModes::ISIG;
            raw.special_codes[SpecialCodeIndex::VINTR] = 0;
            raw.special_codes[SpecialCodeIndex::VQUIT] = 0;
            raw.special_codes[SpecialCodeIndex::VSUSP] = CTRL_Z;
            tcsetattr(file, OptionalActions::Now, &raw).ok()?;
        }
        tcgetwinsize(file).ok().map(|size| (size.ws_row, size.ws_col))
    }

    pub(super) fn reset(&mut self) {
        if let Some((original, file)) = self.original.take().zip(self.file.as_ref().filter(|file| is_foreground(file))) {
            // It may have been hung up.
            let _ = tcsetattr(file, OptionalActions::Now, &original);
        }
    }
}

/// A job that was saved in raw mode will restore the keeper's terminal, not this one.
fn canonical(mut modes: Termios) -> Termios {
    modes.local_modes |= LocalModes::ICANON | LocalModes::ECHO | LocalModes::ECHOE | LocalModes::ISIG | LocalModes::IEXTEN;
    modes.input_modes |= InputModes::ICRNL;
    modes.output_modes |= OutputModes::OPOST | OutputModes::ONLCR;
    modes
}

fn is_foreground(terminal: &File) -> bool {
    tcgetpgrp(terminal) == Ok(rustix::process::getpgrp())
}

/// Writes a line to the controlling terminal, if there is one. The standard error of a stand-in is the job's, and may be data.
pub(super) fn announce(text: &str) {
    // With `stty tostop`, the write would stop a background process.
    let Ok(mask) = SigSet::from(Signal::SIGTTOU).thread_swap_mask(SigmaskHow::SIG_BLOCK) else { return };
    let line = format!("mosixctl: {}\n", clean(text));
    let _ = File::options().write(true).open("/dev/tty").and_then(|mut terminal| terminal.write_all(line.as_bytes()));
    let _ = mask.thread_set_mask();
}

/// Undoes the conversion of LF to CR LF by the job's terminal.
#[derive(Debug, Default)]
pub(super) struct Newlines {
    /// The last part has ended with a CR, which was held back.
    has_return: bool,
}

impl Newlines {
    pub(super) fn convert(&mut self, part: &[u8]) -> Vec<u8> {
        let mut plain = Vec::with_capacity(part.len());
        for byte in part {
            plain.extend((self.has_return && *byte != b'\n').then_some(b'\r'));
            self.has_return = *byte == b'\r';
            plain.extend((!self.has_return).then_some(byte));
        }
        plain
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_line_end_may_be_split_between_parts() {
        let mut newlines = super::Newlines::default();
        assert_eq!(["a\r\nb\r", "\n1%\r", "2%\r\r\n"].map(|part| newlines.convert(part.as_bytes())).concat(), b"a\nb\n1%\r2%\r\n");
    }
}
