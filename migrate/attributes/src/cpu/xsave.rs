//! A move to a CPU whose XSAVE area has another size.
//!
//! glibc reserves that area on the stack whenever it binds a function, so the size that it remembers is raised.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use mosix_sys::procfs::innermost_pid;
use serde::{Deserialize, Serialize};

use super::loader::{Loader, word};
use crate::owners::{Owner, Survey};
use crate::patch::Memory;
use crate::side_file::SideFile;

/// The size without the tiles of AMX, which no moving process uses.
const MAX_STATE_BYTES: u16 = 2816;
/// For the other registers that glibc saves.
const REGISTER_BYTES: u32 = 128;
const ALIGNMENT: u32 = 64;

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

/// The size of the destination's XSAVE area, if the images in `dir` are from a CPU with another one.
#[must_use]
pub fn changed_state_bytes(dir: &Path) -> Option<u16> {
    Some(Carried::load(dir).ok()?.into_values().next()?.sizes[1])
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
            let loader = Loader::of(pid).map_err(|error| {
                io::Error::other(format!(
                    "process {number} cannot be adapted to the way in which the destination's CPU saves registers: {error}"
                ))
            })?;
            all.insert(number, Carried { sizes: self.sizes, variables: loader.as_ref().map(Loader::state_sizes).unwrap_or_default() });
        }
        Carried::store(&all, dir)
    }

    fn apply(processes: &[i32], dir: &Path) -> Vec<String> {
        Carried::apply(processes, dir, |pid, Carried { sizes: [_, here], variables }| {
            let (memory, needed) =
                (Memory::of(pid)?, (u32::from(*here.min(&MAX_STATE_BYTES)) + REGISTER_BYTES).next_multiple_of(ALIGNMENT));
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

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn glibc_learns_the_larger_size() {
        if !rustix::process::geteuid().is_root() || !std::arch::is_x86_feature_detected!("xsave") {
            return println!("skipped: needs root and XSAVE");
        }
        let mut child = Command::new("cat").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        child.stdin.as_mut().unwrap().write_all(b".").unwrap();
        child.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
        let (pid, dir) = (child.id().cast_signed(), tempfile::tempdir().unwrap());
        StateSizes { sizes: [832, 9999], processes: vec![pid] }.capture(dir.path()).unwrap();
        assert_eq!((StateSizes::apply(&[pid], dir.path()), grown_state_bytes(dir.path())), (Vec::new(), Some(MAX_STATE_BYTES)));
        let variable = Loader::of(pid).unwrap().unwrap().state_sizes()[0];
        assert!(word(&Memory::of(pid).unwrap(), variable).unwrap() > MAX_STATE_BYTES.into());
        assert!(child.wait().unwrap().success());
    }
}
