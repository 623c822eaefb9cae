//! Keeps `st_dev` and `st_ino` of files as they are at home, for programs such as `tar` and `find` that compare them over time.
//!
//! A served file has the device number of the guest's FUSE mount, and a file server's number differs from node to node. Results cannot be corrected
//! from outside, for the reasons given in [`cpu_time`](crate::cpu_time). So the process corrects them itself, in the same way:
//!
//! 1. While it still runs, the source finds the system calls of the `stat` family in its C library, and room for some code.
//! 2. Before the copy runs, the destination writes a [`thunk`] and a table of device numbers there, and makes each call a jump to the thunk. On later
//!    moves only the table changes; at home it is empty.
//!
//! Forked children inherit this, and execve(2) ends it. A program that is [`started`] away is patched then. If an older holder has started it,
//! it has seen the numbers of that node, and [keeps](alias) these.
//! The guest's supervisor holds the calls that a program makes without glibc ([`direct`]).

mod alias;
mod block_size;
pub mod direct;
pub(crate) mod generic;
mod pipes;
mod served;
pub mod started;
mod thunk;

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use mosix_files::trees::identity::devices_of;
use mosix_sys::procfs::innermost_pid;
use serde::{Deserialize, Serialize};

use crate::owners::{Owner, Survey, Surveyed};
use crate::patch::{Memory, unexpected};
use crate::side_file::SideFile;
use alias::Alias;
pub use served::with_mounts_of;
use thunk::table;
pub(crate) use thunk::{Call, FUNCTIONS, Places, Sites};

#[derive(Debug, Clone, Serialize, Deserialize)]
struct Carried {
    places: Places,
    /// If not, only a thunk that is there already gets the destination's table.
    may_patch: bool,
    /// `None`: the process knows home's numbers.
    #[serde(default)]
    alias: Option<Alias>,
    /// The devices that the process sees for its regular files, by descriptor.
    #[serde(default)]
    open: BTreeMap<i32, u64>,
}

impl SideFile for Carried {
    const NAME: &str = "stat-calls";
    const SUBJECT: &str = "the device numbers";
}

/// The `stat` calls of a group.
#[derive(Debug)]
pub(crate) struct StatCalls {
    /// The processes whose calls can be corrected, by their PIDs at home.
    corrected: BTreeMap<i32, Carried>,
    direct: direct::Code,
    may_patch: bool,
}

impl Owner for StatCalls {
    fn examine(Survey { processes, may_patch, .. }: &Survey) -> Self {
        // The processes of a group have one mount namespace.
        let devices = processes.iter().map(|process| devices_of(process.pid)).find(|devices| !devices.is_empty()).unwrap_or_default();
        let mut direct = direct::Code::default();
        let examine = |&Surveyed { pid, ref plan, may_patch }| {
            let Some((places, generic)) = plan.as_ref().and_then(|plan| Some((plan.stat.clone()?, plan.generic_call))) else {
                direct.add_process(pid);
                return None;
            };
            if let Some(call) = generic.filter(|_| places.generic.is_none()) {
                direct.add(call..call + generic::INSTRUCTIONS.len() as u64);
            }
            let table = table_of(pid, &places).ok()?;
            let (alias, open) = (Alias::of(table.as_deref(), &devices), served::seen_by(pid, table.as_deref().unwrap_or_default()));
            Some((innermost_pid(pid)?, Carried { places, may_patch, alias, open }))
        };
        Self { corrected: processes.iter().filter_map(examine).collect(), direct, may_patch: *may_patch }
    }

    fn capture(&self, dir: &Path) -> io::Result<()> {
        self.direct.store(dir)?;
        if self.may_patch && !self.corrected.values().any(|carried| carried.may_patch) {
            started::allow(dir)?;
        }
        Carried::store(&self.corrected, dir)
    }

    fn apply(processes: &[i32], dir: &Path) -> Vec<String> {
        restore(processes, dir)
    }
}

/// `None`: the process has no thunk.
fn table_of(pid: i32, places: &Places) -> io::Result<Option<Vec<(u64, u64)>>> {
    Ok(thunk::devices_in(&Memory::of(pid)?.read(places.area, thunk::AREA_BYTES)?))
}

/// Gives the restored `processes`, which must not run yet, the device numbers for this node. Returns why some do not get them.
#[must_use]
pub fn restore(processes: &[i32], dir: &Path) -> Vec<String> {
    // The processes of a group have one mount namespace.
    let mut devices = None;
    Carried::apply(processes, dir, |pid, carried| {
        let devices = devices.get_or_insert_with(|| devices_of(pid));
        let aliased = carried.alias.as_ref().map(|alias| alias.table(devices, || alias::devices_used_by(pid)));
        patch(pid, carried, &served::with_served(pid, &carried.open, aliased.unwrap_or_else(|| devices.clone())))
    })
}

fn patch(pid: i32, Carried { places, may_patch, .. }: &Carried, devices: &[(u64, u64)]) -> io::Result<()> {
    let memory = Memory::of(pid)?;
    let (code, jumps) = places.patch().ok_or_else(unexpected)?;
    let area = memory.read(places.area, thunk::AREA_BYTES)?;
    let is_new = area.iter().all(|byte| *byte == 0);
    if is_new && (!may_patch || devices.is_empty() && !pipes::are_used_by(pid)) {
        return Ok(());
    }
    let (old_code, old_table) = area.split_at(code.len());
    // Older nodes write one of the first two, and do not update the table of any other.
    let with_pipes = pipes::extended(&code).ok_or_else(unexpected)?;
    let known = [code, with_pipes.clone(), block_size::extended(&with_pipes).ok_or_else(unexpected)?];
    if !is_new && !known.iter().any(|code| code == old_code) {
        return Err(unexpected());
    }
    let [.., code] = known;
    let jumps = places.calls.iter().zip(jumps).map(|(call, jump)| (call.address, call.instructions().to_vec(), jump));
    memory.patch(places.area, &[code, table(old_table, devices)].concat(), jumps)?;

    let Some(call) = places.generic else { return Ok(()) };
    let (stub, jump) = generic::patch(call, places.area).ok_or_else(unexpected)?;
    memory.install(generic::stub_behind(places.area).start, &stub, [(call, generic::INSTRUCTIONS.to_vec(), jump)])
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Write};
    use std::os::unix::fs::MetadataExt;
    use std::process::{Command, Stdio};

    use super::*;

    /// For each line of input, prints the device of `/proc` by several functions, and that of `/`.
    const DEVICES: &str = r#"
import ctypes, errno, os, sys
libc, found = ctypes.CDLL(None, use_errno=True), (ctypes.c_uint32 * 64)()
for line in sys.stdin:
    assert libc.statx(-100, b"/nowhere", 0, 0x7ff, found) == -1 and ctypes.get_errno() == errno.ENOENT
    assert libc.statx(-100, b"/proc", 0, 0x7ff, found) == 0
    by_statx = os.makedev(found[34], found[35])
    assert libc.syscall(332, -100, b"/nowhere", 0, 0x7ff, found) == -1 and libc.syscall(39) == os.getpid()
    assert libc.syscall(332, -100, b"/proc", 0, 0x7ff, found) == 0 and os.makedev(found[34], found[35]) == by_statx
    assert libc.syscall(262, -100, b"/proc", found, 0) == 0 and found[0] == by_statx
    assert libc.syscall(6, b"/proc", found) == 0 and found[0] == by_statx
    assert libc.__xstat(1, b"/proc", found) == 0
    print(os.stat("/proc").st_dev, os.fstat(os.open("/proc", 0)).st_dev, by_statx, found[0], os.lstat("/").st_dev, flush=True)
"#;

    #[test]
    fn a_process_sees_the_devices_of_its_table() {
        if !Path::new("/usr/bin/python3").exists() {
            return println!("skipped: no python3");
        }
        let mut child =
            Command::new("/usr/bin/python3").args(["-c", DEVICES]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let (pid, mut input, mut output) =
            (child.id().cast_signed(), child.stdin.take().unwrap(), BufReader::new(child.stdout.take().unwrap()));
        let mut ask = || {
            writeln!(input).unwrap();
            let mut line = String::new();
            output.read_line(&mut line).unwrap();
            line.split_whitespace().map(|word| word.parse().unwrap()).collect::<Vec<u64>>()
        };
        let [proc, root] = ["/proc", "/"].map(|path| std::fs::metadata(path).unwrap().dev());
        assert_eq!(ask(), [proc, proc, proc, proc, root]);
        let Some((_, carried)) = StatCalls::examine(&Survey::of(&[pid], true)).corrected.pop_first() else {
            child.kill().and_then(|()| child.wait()).unwrap();
            return println!("skipped: needs root to read the mapped C library");
        };
        let (homes, unused) = (libc::makedev(259, 300), libc::makedev(4000, 1));
        for devices in [vec![(proc, homes)], vec![(unused, 1), (proc, homes)]] {
            patch(pid, &carried, &devices).unwrap();
            assert_eq!(ask(), [homes, homes, homes, homes, root]);
        }
        patch(pid, &carried, &[]).unwrap();
        assert_eq!(ask(), [proc, proc, proc, proc, root]);
        child.kill().and_then(|()| child.wait()).unwrap();
    }
}
