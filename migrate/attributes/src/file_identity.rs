//! Keeps `st_dev` and `st_ino` of files as they are at home, for programs such as `tar` and `find` that compare them over time.
//!
//! A served file has the device number of the guest's FUSE mount, and a file server's number differs from node to node. Results cannot be corrected
//! from outside, for the reasons given in [`cpu_time`](crate::cpu_time). So the process corrects them itself, in the same way:
//!
//! 1. While it still runs, the source finds the system calls of the `stat` family in its C library, and padding for some code.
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
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use mosix_files::trees::identity::devices_of;
use mosix_sys::procfs::innermost_pid;
use serde::{Deserialize, Serialize};

use crate::cpu_time::{Libraries, is_filtered};
use alias::Alias;
pub(crate) use thunk::{CALL_WINDOW_BYTES, Call, FUNCTIONS, Sites};
use thunk::{Places, table};

/// In the image directory: JSON, a [`Carried`] for each process, by its PID at home.
const FILE: &str = "stat-calls";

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

/// The `stat` calls of a group.
#[derive(Debug, Clone, Default)]
pub(crate) struct StatCalls {
    /// The processes whose calls can be corrected, by their PIDs at home.
    corrected: BTreeMap<i32, Carried>,
    direct: direct::Code,
    may_patch: bool,
}

impl StatCalls {
    /// Examines running processes. A process whose seccomp filter might forbid the thunk's getxattr(2) is not patched.
    pub(crate) fn among(processes: &[i32], libraries: &mut Libraries, may_patch: bool) -> Self {
        // The processes of a group have one mount namespace.
        let devices = processes.iter().map(|pid| devices_of(*pid)).find(|devices| !devices.is_empty()).unwrap_or_default();
        let mut direct = direct::Code::default();
        let examine = |&pid: &i32| {
            let Some((places, generic)) = places_in(pid, libraries) else {
                direct.add_process(pid);
                return None;
            };
            if let Some(call) = generic.filter(|_| places.generic.is_none()) {
                direct.add(call..call + generic::INSTRUCTIONS.len() as u64);
            }
            let table = table_of(pid, &places).ok()?;
            let (alias, open) = (Alias::of(table.as_deref(), &devices), served::seen_by(pid, table.as_deref().unwrap_or_default()));
            Some((innermost_pid(pid)?, Carried { places, may_patch: may_patch && !is_filtered(pid), alias, open }))
        };
        Self { corrected: processes.iter().filter_map(examine).collect(), direct, may_patch }
    }

    pub(crate) fn store(&self, dir: &Path) -> io::Result<()> {
        self.direct.store(dir)?;
        if self.may_patch && !self.corrected.values().any(|carried| carried.may_patch) {
            fs::write(dir.join(started::ALLOWED), [])?;
        }
        if self.corrected.is_empty() { Ok(()) } else { fs::write(dir.join(FILE), serde_json::to_vec(&self.corrected)?) }
    }
}

/// Where the thunk goes in a process, and the address of the call in syscall(3).
fn places_in(pid: i32, libraries: &mut Libraries) -> Option<(Places, Option<u64>)> {
    let (sites, paddings) = libraries.sites_of(pid)?;
    Some((Places::among(&sites, &paddings)?, sites.generic))
}

/// The parts of `paddings` that the thunk does not need.
pub(crate) fn unused(sites: &Sites, paddings: &[Range<u64>]) -> impl Iterator<Item = Range<u64>> {
    let area = Places::among(sites, paddings).map(|places| places.area);
    paddings.iter().map(move |padding| match area {
        Some(area) if padding.contains(&area) => generic::stub_behind(area).end..padding.end,
        _ => padding.clone(),
    })
}

/// `None`: the process has no thunk.
fn table_of(pid: i32, places: &Places) -> io::Result<Option<Vec<(u64, u64)>>> {
    let mut area = vec![0; thunk::AREA_BYTES];
    File::open(format!("/proc/{pid}/mem"))?.read_exact_at(&mut area, places.area)?;
    Ok(thunk::devices_in(&area))
}

fn carried_in(dir: &Path) -> io::Result<BTreeMap<i32, Carried>> {
    Ok(serde_json::from_slice(&fs::read(dir.join(FILE))?)?)
}

/// Gives the restored `processes`, which must not run yet, the device numbers for this node. Returns why some do not get them.
#[must_use]
pub fn restore(processes: &[i32], dir: &Path) -> Vec<String> {
    let all = match carried_in(dir) {
        Ok(all) => all,
        Err(error) if error.kind() == ErrorKind::NotFound => return Vec::new(),
        Err(error) => return vec![format!("device numbers of files change with this move: {FILE}: {error}")],
    };
    // The processes of a group have one mount namespace.
    let mut devices = None;
    let mut failure = |pid: &i32| {
        let number = innermost_pid(*pid)?;
        let carried = all.get(&number)?;
        let devices = devices.get_or_insert_with(|| devices_of(*pid));
        let aliased = carried.alias.as_ref().map(|alias| alias.table(devices, || alias::devices_used_by(*pid)));
        let error = patch(*pid, carried, &served::with_served(*pid, &carried.open, aliased.unwrap_or_else(|| devices.clone()))).err()?;
        Some(format!("device numbers of files change for process {number}: {error}"))
    };
    processes.iter().filter_map(&mut failure).collect()
}

fn patch(pid: i32, Carried { places, may_patch, .. }: &Carried, devices: &[(u64, u64)]) -> io::Result<()> {
    let unexpected = || io::Error::other("the C library is not as expected");
    let memory = File::options().read(true).write(true).open(format!("/proc/{pid}/mem"))?;
    let read = |address: u64, length: usize| {
        let mut bytes = vec![0; length];
        memory.read_exact_at(&mut bytes, address).map(|()| bytes)
    };
    let (code, jumps) = places.patch().ok_or_else(unexpected)?;
    let area = read(places.area, thunk::AREA_BYTES)?;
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
    let mut missing = Vec::new();
    for (call, jump) in places.calls.iter().zip(&jumps) {
        let found = read(call.address, call.instructions().len())?;
        if found == call.instructions() {
            missing.push((call.address, jump));
        } else if !found.starts_with(jump) {
            return Err(unexpected());
        }
    }
    memory.write_all_at(&[code, table(old_table, devices)].concat(), places.area)?;
    missing.into_iter().try_for_each(|(address, jump)| memory.write_all_at(jump, address))?;

    let Some(call) = places.generic else { return Ok(()) };
    let ((stub, jump), start) = (generic::patch(call, places.area).ok_or_else(unexpected)?, generic::stub_behind(places.area).start);
    let (found, old_stub) = (read(call, generic::INSTRUCTIONS.len())?, read(start, generic::STUB_BYTES)?);
    if found == generic::INSTRUCTIONS && old_stub.iter().all(|byte| *byte == 0) {
        memory.write_all_at(&stub, start).and_then(|()| memory.write_all_at(&jump, call))
    } else if found.starts_with(&jump) && old_stub == stub {
        Ok(())
    } else {
        Err(unexpected())
    }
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
        let [proc, root] = ["/proc", "/"].map(|path| fs::metadata(path).unwrap().dev());
        assert_eq!(ask(), [proc, proc, proc, proc, root]);
        let Some((_, carried)) = StatCalls::among(&[pid], &mut Libraries::default(), true).corrected.pop_first() else {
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
