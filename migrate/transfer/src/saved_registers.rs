//! Finds XSAVE areas on a stack, which a CPU with another size of that area cannot load. Such a move fails, and can be repeated.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use anyhow::Result;
use mosix_attributes::cpu::LIBGCC;
use mosix_criu::images::positions::{self, Position};
use mosix_protocol::local::MoveError;
use mosix_sys::procfs;

use crate::members::with_orphans;

const ALIGNMENT: usize = 64;
/// So much of each stack is searched for signal frames.
const SEARCHED_BYTES: u64 = 64 << 10;

/// Checks the frozen group of the process `first`, whose images are in `dir`.
pub(crate) fn check(first: i32, dir: &Path) -> Result<()> {
    let Some(state_bytes) = mosix_attributes::cpu::changed_state_bytes(dir) else { return Ok(()) };
    let pids: BTreeMap<i32, i32> = with_orphans(first)?.into_iter().filter_map(|pid| Some((procfs::innermost_pid(pid)?, pid))).collect();
    for (number, position) in positions::read(dir)? {
        if let Some(pid) = pids.get(&number)
            && let Some(place) = place_of_area(*pid, position, state_bytes)?
        {
            let why = format!("the destination's CPU saves its registers in another format, and process {number} is in {place}; try again");
            return Err(MoveError::transient(why).into());
        }
    }
    Ok(())
}

fn place_of_area(pid: i32, position: Position, state_bytes: u16) -> io::Result<Option<&'static str>> {
    let maps = procfs::text(pid, "maps")?;
    let mapping = |address| procfs::maps(&maps).find(|entry| entry.addresses().is_some_and(|range| range.contains(&address)));
    // Binding a function takes no system call.
    let is_in = |name| !position.is_in_call && mapping(position.instruction).is_some_and(|entry| entry.name.contains(name));
    if is_in("/ld-linux") {
        return Ok(Some("the dynamic loader"));
    }
    // Its constructor may have seen XSAVE in CPUID, and be about to execute XGETBV. It calls no other library in between.
    if is_in(LIBGCC) {
        return Ok(Some("libgcc"));
    }
    let Some(stack) = mapping(position.stack).and_then(|entry| entry.addresses()) else { return Ok(None) };
    let start = position.stack - position.stack % ALIGNMENT as u64;
    let mut bytes = vec![0; (stack.end - start).min(SEARCHED_BYTES) as usize];
    mosix_sys::sys::read_memory(pid, start, &mut bytes)?;
    let mut frames = (0..bytes.len()).step_by(ALIGNMENT).filter_map(|area| SignalFrame::parse(&bytes, start, area));
    Ok(frames.any(|frame| frame.state_bytes != u32::from(state_bytes) && frame.may_be_active(position)).then_some("a signal handler"))
}

/// See `<asm/sigcontext.h>`.
struct SignalFrame {
    state_bytes: u32,
    /// The signal mask that the return restores.
    blocked: u64,
    has_interrupted_call: bool,
}

impl SignalFrame {
    /// The intact frame whose XSAVE area is at the offset `area` of `stack`, which begins at the address `start`.
    fn parse(stack: &[u8], start: u64, area: usize) -> Option<Self> {
        const MAGIC: [u32; 2] = [0x4650_5853, 0x4650_5845];
        /// The offset of `struct _fpx_sw_bytes`, and of `xstate_size` in that.
        const DESCRIPTION: usize = 464;
        const SIZE: usize = 16;
        /// The address of the area is less than this before it, with RAX and the mask at these distances.
        const CONTEXT_BYTES: usize = 512;
        const RAX_BEFORE: usize = 80;
        const MASK_AFTER: usize = 72;
        let int = |at: usize| Some(u32::from_ne_bytes(*stack.get(at..)?.first_chunk()?));
        let long = |at: usize| Some(u64::from_ne_bytes(*stack.get(at..)?.first_chunk()?));
        let state_bytes = int(area + DESCRIPTION + SIZE)?;
        if [int(area + DESCRIPTION)?, int(area + state_bytes as usize)?] != MAGIC {
            return None;
        }
        let pointer = (area.saturating_sub(CONTEXT_BYTES)..area).step_by(8).find(|at| long(*at) == Some(start + area as u64))?;
        let has_interrupted_call = long(pointer.checked_sub(RAX_BEFORE)?)?.cast_signed() == -i64::from(libc::EINTR);
        Some(Self { state_bytes, blocked: long(pointer + MASK_AFTER)?, has_interrupted_call })
    }

    /// A frame can outlast its handler in an unused buffer. A running handler blocks its signal, which was not blocked before, except around
    /// a call such as sigsuspend(2).
    fn may_be_active(&self, position: Position) -> bool {
        position.has_nodefer_handler || position.blocked & !self.blocked != 0 || self.has_interrupted_call && position.blocked != 0
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::process::{Command, Stdio};

    use super::*;

    /// Waits for input twice: first in a signal handler.
    const SCRIPT: &str = "sub step { syswrite STDOUT, 1; <STDIN> } $SIG{USR1} = \\&step; kill USR1 => $$; step";

    fn position_in_read(pid: i32) -> Position {
        let call = std::iter::repeat_with(|| procfs::text(pid, "syscall").unwrap()).find(|call| call.starts_with("0 ")).unwrap();
        let status = procfs::text(pid, "status").unwrap();
        let number = |text: &str| u64::from_str_radix(text.trim_start_matches("0x"), 16).unwrap();
        Position {
            stack: number(call.split_whitespace().nth_back(1).unwrap()),
            blocked: number(status.lines().find_map(|line| line.strip_prefix("SigBlk:\t")).unwrap()),
            ..Position::default()
        }
    }

    #[test]
    fn a_thread_in_libgcc_may_be_about_to_use_xsave() {
        let pid = std::process::id().cast_signed();
        let maps = procfs::text(pid, "maps").unwrap();
        let code = procfs::maps(&maps).find(|entry| entry.name.contains(LIBGCC) && entry.permissions.contains('x')).unwrap();
        let mut position = Position::default();
        assert_eq!(place_of_area(pid, position, 9999).unwrap(), None);
        position.instruction = code.addresses().unwrap().start;
        assert_eq!(place_of_area(pid, position, 9999).unwrap(), Some("libgcc"));
    }

    #[test]
    fn a_signal_frame_counts_while_its_handler_runs() {
        if !std::arch::is_x86_feature_detected!("xsave") {
            return println!("skipped: needs XSAVE");
        }
        let mut command = Command::new("perl");
        let mut child =
            command.args(["-e", SCRIPT]).env("PERL_SIGNALS", "unsafe").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let pid = child.id().cast_signed();
        for expected in [Some("a signal handler"), None] {
            child.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
            assert_eq!(place_of_area(pid, position_in_read(pid), 9999).unwrap(), expected);
            child.stdin.as_mut().unwrap().write_all(b"\n").unwrap();
        }
        assert!(child.wait().unwrap().success());
    }
}
