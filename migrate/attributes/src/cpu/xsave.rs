//! A move to a CPU whose XSAVE area has another size.
//!
//! glibc reserves that area on the stack whenever it binds a function, so the size that it remembers is raised. An area that is on a stack at
//! the time of the move, in the loader or in a signal frame, could not be loaded by the other CPU. Such a move fails, and can be repeated.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::path::Path;

use mosix_protocol::local::MoveError;
use mosix_sys::procfs::{self, innermost_pid};
use serde::{Deserialize, Serialize};

use super::loader::{Loader, word};
use crate::owners::{Owner, Survey};
use crate::patch::Memory;
use crate::side_file::SideFile;

/// The size without the tiles of AMX, which no moving process uses.
const MAX_STATE_BYTES: u16 = 2816;
/// For the other registers that glibc saves.
const REGISTER_BYTES: u32 = 128;
const ALIGNMENT: usize = 64;
/// So much of each stack is searched for signal frames.
const SEARCHED_BYTES: u64 = 64 << 10;

#[derive(Debug, Serialize, Deserialize)]
struct Carried {
    /// The sizes at the source and at the destination.
    sizes: [u16; 2],
    /// See [`Loader::state_sizes`].
    variables: Vec<u64>,
}

impl SideFile for Carried {
    const NAME: &str = "xsave-sizes";
    const SUBJECT: &str = "the size of the XSAVE area";
}

/// The size of the registers in a signal frame on this CPU, if the images in `dir` are from one on which that is less.
#[must_use]
pub fn grown_state_bytes(dir: &Path) -> Option<u16> {
    let [from, to] = Carried::load(dir).ok()?.into_values().next()?.sizes.map(|bytes| bytes.min(MAX_STATE_BYTES));
    (to > from).then_some(to)
}

/// The processes of a move in which the size changes.
#[derive(Debug)]
pub(crate) struct StateSizes {
    sizes: [u16; 2],
    processes: Vec<i32>,
}

impl Owner for StateSizes {
    fn examine(survey: &Survey) -> Self {
        let sizes = survey.state_bytes;
        let processes: Vec<i32> = survey.processes.iter().map(|process| process.pid).filter(|_| sizes[0] != sizes[1]).collect();
        // This fills the cache.
        processes.iter().for_each(|pid| drop(Loader::of(*pid)));
        Self { sizes, processes }
    }

    fn capture(&self, dir: &Path) -> io::Result<()> {
        let mut all = BTreeMap::new();
        for (pid, number) in self.processes.iter().filter_map(|pid| Some((*pid, innermost_pid(*pid)?))) {
            let refusal = |what| format!("the destination's CPU saves its registers in another format, and process {number} {what}");
            let loader = Loader::of(pid).map_err(|error| io::Error::other(refusal(format!("cannot be adapted to that: {error}"))))?;
            if let Some(place) = saved_registers(pid, &loader.as_ref().map_or(0..0, Loader::code), self.sizes[1])? {
                return Err(io::Error::other(MoveError::transient(refusal(format!("is in {place}; try again")))));
            }
            all.insert(number, Carried { sizes: self.sizes, variables: loader.as_ref().map(Loader::state_sizes).unwrap_or_default() });
        }
        Carried::store(&all, dir)
    }

    fn apply(processes: &[i32], dir: &Path) -> Vec<String> {
        Carried::apply(processes, dir, |pid, Carried { sizes: [_, here], variables }| {
            let (memory, needed) =
                (Memory::of(pid)?, (u32::from(*here.min(&MAX_STATE_BYTES)) + REGISTER_BYTES).next_multiple_of(ALIGNMENT as u32));
            for address in variables {
                // With 0, glibc uses FXSAVE.
                if (1..needed).contains(&word(&memory, *address)?) {
                    memory.write(*address, &needed.to_ne_bytes())?;
                }
            }
            Ok(())
        })
    }
}

/// Says where a stopped process has an XSAVE area that a CPU with `state_bytes` cannot load.
fn saved_registers(pid: i32, loader: &Range<u64>, state_bytes: u16) -> io::Result<Option<&'static str>> {
    let mappings: Vec<Range<u64>> = procfs::maps(&procfs::text(pid, "maps")?).filter_map(|entry| entry.addresses()).collect();
    for thread in procfs::threads(pid)? {
        let call = procfs::text(thread, "syscall")?;
        let mut words = call.split_ascii_whitespace().rev().map_while(|word| u64::from_str_radix(word.strip_prefix("0x")?, 16).ok());
        let Some((instruction, stack)) = words.next().zip(words.next()) else { return Ok(Some("an unknown place")) };
        // Binding a function takes no system call.
        if call.starts_with("-1") && loader.contains(&instruction) {
            return Ok(Some("the dynamic loader"));
        }
        let Some(mapping) = mappings.iter().find(|mapping| mapping.contains(&stack)) else { continue };
        let start = stack - stack % ALIGNMENT as u64;
        let mut bytes = vec![0; (mapping.end - start).min(SEARCHED_BYTES) as usize];
        mosix_sys::sys::read_memory(pid, start, &mut bytes)?;
        if signal_frames(&bytes, start).any(|size| size != usize::from(state_bytes)) {
            return Ok(Some("a signal handler"));
        }
    }
    Ok(None)
}

/// The size of the XSAVE area of each intact signal frame in `stack`, which is at the aligned address `start`. See `<asm/sigcontext.h>`.
fn signal_frames(stack: &[u8], start: u64) -> impl Iterator<Item = usize> {
    const MAGIC: [u32; 2] = [0x4650_5853, 0x4650_5845];
    /// The offset of `struct _fpx_sw_bytes`, and of `xstate_size` in that.
    const DESCRIPTION: usize = 464;
    const SIZE: usize = 16;
    /// The `ucontext_t` with the address of the area is less than this before it.
    const CONTEXT_BYTES: usize = 512;
    let word = |at: usize| Some(u32::from_ne_bytes(*stack.get(at..)?.first_chunk()?));
    (0..stack.len()).step_by(ALIGNMENT).filter(move |area| word(area + DESCRIPTION) == Some(MAGIC[0])).filter_map(move |area| {
        let size = word(area + DESCRIPTION + SIZE)? as usize;
        let has_context = stack[area.saturating_sub(CONTEXT_BYTES)..area].as_chunks().0.contains(&(start + area as u64).to_ne_bytes());
        (has_context && word(area + size) == Some(MAGIC[1])).then_some(size)
    })
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::process::{Command, Stdio};

    use super::*;

    /// Waits for input twice: first in a signal handler.
    const SCRIPT: &str = "sub step { syswrite STDOUT, 1; <STDIN> } $SIG{USR1} = \\&step; kill USR1 => $$; step";

    #[test]
    fn a_process_is_adapted_once_it_has_left_its_signal_handler() {
        if !rustix::process::geteuid().is_root() || !std::arch::is_x86_feature_detected!("xsave") {
            return println!("skipped: needs root and XSAVE");
        }
        let mut command = Command::new("perl");
        let mut child =
            command.args(["-e", SCRIPT]).env("PERL_SIGNALS", "unsafe").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let (pid, dir, mut output) = (child.id().cast_signed(), tempfile::tempdir().unwrap(), child.stdout.take().unwrap());
        let mut capture = || {
            output.read_exact(&mut [0]).unwrap();
            while !procfs::text(pid, "syscall").unwrap().starts_with("0 ") {}
            StateSizes { sizes: [832, 9999], processes: vec![pid] }.capture(dir.path())
        };
        assert!(capture().unwrap_err().to_string().contains("in a signal handler"));
        child.stdin.as_mut().unwrap().write_all(b"\n").unwrap();
        capture().unwrap();
        assert_eq!((StateSizes::apply(&[pid], dir.path()), grown_state_bytes(dir.path())), (Vec::new(), Some(MAX_STATE_BYTES)));
        let variable = Loader::of(pid).unwrap().unwrap().state_sizes()[0];
        assert!(word(&Memory::of(pid).unwrap(), variable).unwrap() > MAX_STATE_BYTES.into());
        assert!(child.wait().unwrap().success());
    }
}
