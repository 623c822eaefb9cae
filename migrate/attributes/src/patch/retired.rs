//! Removes the patches that a job from an older release may have, and whose work a guest's tracer does.
//!
//! Each has a file beside the images that names its jumps. Only these are taken back. The code behind them stays, since a thread may be in it.

use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::memory::{JUMP, JUMP_BYTES};
use super::{Memory, Site};
use crate::side_file::SideFile;

/// `mov eax, NUMBER`.
const LOAD_NUMBER: u8 = 0xb8;
/// `mov r9, [rsp + 8]`, in syscall(3).
const LOAD_ARGUMENT: [u8; JUMP_BYTES] = [0x4c, 0x8b, 0x4c, 0x24, 0x08];
/// The beginning of `mov rax, SYS_rt_sigreturn`.
const TRAMPOLINE: [u8; JUMP_BYTES] = [0x48, 0xc7, 0xc0, 15, 0];

#[derive(Serialize, Deserialize)]
struct StatCalls {
    places: Places,
}

#[derive(Serialize, Deserialize)]
struct Places {
    calls: Vec<Call>,
    generic: Option<u64>,
}

#[derive(Serialize, Deserialize)]
struct Call {
    address: u64,
    number: u32,
}

#[derive(Serialize, Deserialize)]
struct SignalReturn {
    trampoline: u64,
}

#[derive(Serialize, Deserialize)]
struct PathChecks {
    sites: Vec<PathCheck>,
}

#[derive(Serialize, Deserialize)]
struct PathCheck {
    site: Site,
}

#[derive(Serialize, Deserialize)]
struct StatfsCalls {
    sites: Vec<Site>,
}

macro_rules! side_files {
    ($($kind:ty: $name:literal),+) => {$(
        impl SideFile for $kind {
            const NAME: &str = $name;
            const SUBJECT: &str = "the C library";
        }
    )+};
}

side_files!(StatCalls: "stat-calls", SignalReturn: "signal-returns", PathChecks: "kernel-paths", StatfsCalls: "file-system-status");

/// For restored processes that do not run yet. Returns the failures.
pub(crate) fn remove(processes: &[i32], dir: &Path) -> Vec<String> {
    let site = |address, bytes: &[u8]| Site { address, replaced: bytes.to_vec() };
    let of_stat = |pid, StatCalls { places }: &StatCalls| {
        let calls = places.calls.iter().map(|call| site(call.address, &[&[LOAD_NUMBER][..], &call.number.to_le_bytes()].concat()));
        put_back(pid, calls.chain(places.generic.map(|address| site(address, &LOAD_ARGUMENT))))
    };
    [
        StatCalls::apply(processes, dir, of_stat),
        SignalReturn::apply(processes, dir, |pid, hook| put_back(pid, [site(hook.trampoline, &TRAMPOLINE)])),
        PathChecks::apply(processes, dir, |pid, checks| put_back(pid, checks.sites.iter().map(|check| check.site.clone()))),
        StatfsCalls::apply(processes, dir, |pid, calls| put_back(pid, calls.sites.clone())),
    ]
    .concat()
}

/// A job that has never moved has the files, but no jumps.
fn put_back(pid: i32, sites: impl IntoIterator<Item = Site>) -> io::Result<()> {
    let memory = Memory::of(pid)?;
    sites
        .into_iter()
        .try_for_each(|site| if memory.read(site.address, 1)? == [JUMP] { memory.write(site.address, &site.replaced) } else { Ok(()) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_jumps_that_the_files_of_an_older_release_name_are_taken_back() {
        let code: [[u8; 5]; 6] = [[0xb8, 6, 1, 0, 0], LOAD_ARGUMENT, TRAMPOLINE, [1, 2, 3, 4, 5], [6, 7, 8, 9, 10], [0xb8, 5, 0, 0, 0]];
        let mut memory = vec![[JUMP, 1, 1, 1, 1]; 5];
        memory.push(code[5]);
        let (pid, dir) = (std::process::id().cast_signed(), tempfile::tempdir().unwrap());
        let at = |index: usize| memory[index].as_ptr().expose_provenance();
        let site = |index: usize| serde_json::json!({"address": at(index), "replaced": code[index]});
        let calls = serde_json::json!([{"address": at(0), "number": 262}, {"address": at(5), "number": 5}]);
        let files = serde_json::json!({
            "stat-calls": {"places": {"area": 8, "calls": calls, "generic": at(1)}, "may_patch": true, "alias": null, "open": {"3": 7}},
            "signal-returns": {"trampoline": at(2), "area": 8},
            "kernel-paths": {"area": 8, "sites": [{"site": site(3), "kind": "Status", "has_directory": true, "repeat": 9}]},
            "file-system-status": {"area": 8, "sites": [site(4)]},
        });
        for (name, value) in files.as_object().unwrap() {
            std::fs::write(dir.path().join(name), format!(r#"{{"{pid}": {value}}}"#)).unwrap();
        }
        assert_eq!(remove(&[pid], dir.path()), Vec::<String>::new());
        assert_eq!(Memory::of(pid).unwrap().read(at(0) as u64, 30).unwrap(), code.as_flattened());
    }
}
