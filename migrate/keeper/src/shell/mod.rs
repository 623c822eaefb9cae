//! Interactive shells. The rest of a loop or command list exists only in the shell's memory, so a drain saves such a shell with its job.

mod bash;

use std::fs::File;
use std::time::Duration;

use mosix_sys::partial::current_call;
use mosix_sys::procfs::{self, Stat};
use mosix_sys::sys::fd_of;
use rustix::termios::{LocalModes, tcgetattr};

use crate::scope::is_among;

const SHELLS: &str = "bash sh dash zsh fish ksh* tcsh csh";
/// Time for a shell to echo a key or to print its prompt.
const SETTLING: Duration = Duration::from_millis(50);

/// Whether a process is a shell with job control.
pub(crate) fn is_interactive(pid: i32) -> bool {
    let ignored = || procfs::hex(&procfs::leader_text(pid, "status").ok()?, "SigIgn");
    // A command substitution ignores SIGTTOU, too, but leads no process group.
    Stat::of_thread(pid, pid).is_ok_and(|stat| is_among(SHELLS, stat.name()) && stat.pgid() == Some(pid))
        && ignored().is_some_and(|signals| signals >> (libc::SIGTTOU - 1) & 1 == 1)
        && !runs_command(pid)
}

/// Whether a shell has a script or `-c COMMAND` as its last argument. tmux starts such shells with SIGTTOU ignored.
fn runs_command(pid: i32) -> bool {
    let line = procfs::text(pid, "cmdline").unwrap_or_default();
    let words: Vec<&str> = line.split_terminator('\0').collect();
    words.windows(2).any(|pair| !pair[1].starts_with('-') && !["--rcfile", "--init-file"].contains(&pair[0]))
}

/// Whether an interactive shell waits for its next command.
fn is_at_prompt(pid: i32) -> bool {
    let Some(modes) = fd_of(pid, 0).ok().and_then(|input| tcgetattr(input).ok()) else { return false };
    let edits_line = !modes.local_modes.contains(LocalModes::ICANON);
    let is_bash = Stat::read(pid).is_ok_and(|stat| stat.name() == "bash");
    let reads_command = match current_call(pid) {
        // dash has no line editor. Its builtin `read` takes one byte at a time.
        Some((libc::SYS_read, [fd, _, count, ..])) => edits_line || fd == 0 && count > 1 && !is_bash,
        // A prompt waits without a timeout, unlike `read -t`.
        Some((libc::SYS_select | libc::SYS_pselect6, [_, _, _, _, 0, _]) | (libc::SYS_ppoll, [_, _, 0, ..])) => edits_line,
        Some((libc::SYS_poll, [_, _, timeout, ..])) => edits_line && (timeout as i32) < 0,
        _ => false,
    };
    reads_command && is_in_foreground(pid) && bash::is_in_compound(pid) != Some(true)
}

/// Whether an interactive shell, or the innermost one below it, is at its prompt and has no jobs.
pub(crate) fn has_finished(pid: i32) -> bool {
    match procfs::children(pid, pid).as_deref() {
        Ok([]) => is_at_prompt(pid),
        Ok(children) => children.iter().any(|child| is_interactive(*child) && has_finished(*child)),
        Err(_) => false,
    }
}

fn is_in_foreground(pid: i32) -> bool {
    Stat::read(pid).is_ok_and(|stat| stat.tpgid() == Some(pid))
}

/// Whether an interactive shell may have commands to run besides its current jobs. In doubt it has.
pub(crate) fn has_commands_left(pid: i32) -> bool {
    if is_in_foreground(pid) && !is_at_prompt(pid) {
        std::thread::sleep(SETTLING);
    }
    if is_in_foreground(pid) {
        return !is_at_prompt(pid);
    }
    let has_typed_lines = fd_of(pid, 0).is_ok_and(|input| rustix::io::ioctl_fionread(input).is_ok_and(|bytes| bytes > 0));
    has_typed_lines || bash::runs_only_pipeline(pid) != Some(true)
}

/// Takes the lines that were typed ahead out of a terminal, which holds at most 4 KiB.
pub(crate) fn take_typed_lines(terminal: &str) -> std::io::Result<Vec<u8>> {
    use std::io::Read;
    use std::os::unix::fs::OpenOptionsExt;
    let terminal = File::options().read(true).custom_flags(libc::O_NONBLOCK | libc::O_NOCTTY).open(terminal)?;
    let mut typed = Vec::new();
    match terminal.take(4096).read_to_end(&mut typed) {
        Err(error) if error.kind() != std::io::ErrorKind::WouldBlock => Err(error),
        _ => Ok(typed),
    }
}
