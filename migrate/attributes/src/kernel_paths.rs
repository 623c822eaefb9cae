//! Makes a guest ask its supervisor about each path in `/proc` and `/sys`, most of which describe the holder instead of home.
//!
//! A seccomp filter cannot read a path, and holding every call that has one would be too slow. So a thunk in the C library compares the start of the
//! path. Its [`Question`] is an invalid rt_sigprocmask(2), which the filter of a remote guest holds, and which fails without effect anywhere else.

mod thunk;

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::path::Path;

use iced_x86::Register;
use mosix_sys::procfs::innermost_pid;
use serde::{Deserialize, Serialize};

use crate::owners::{Owner, Survey};
use crate::patch::{Memory, Site, call, jump, jump_if_zero, unexpected};
use crate::side_file::SideFile;

/// The system call of a [`Question`].
pub const CALL: i64 = libc::SYS_rt_sigprocmask;
/// Its first argument.
pub const MARK: u32 = 0x4d4f_5350;

/// Functions that ask before their system call, each with the register of its path. Most have an effect, which must not occur on the holder.
pub(crate) const CHECKED_BEFORE: [(&str, Register, Kind); 5] = [
    ("chdir", Register::RDI, Kind::Contents),
    ("open", Register::RDI, Kind::Contents),
    ("openat", Register::RSI, Kind::Contents),
    ("__open64_nocancel", Register::RDI, Kind::Contents),
    ("faccessat", Register::RSI, Kind::Status),
];
/// Functions that have no instruction to replace before their system call. They ask after it, and repeat it at home.
pub(crate) const CHECKED_AFTER: [&str; 5] = ["fstatat", "statx", "access", "readlink", "readlinkat"];

/// `lea rsp, [rsp - 128]`.
const BELOW_RED_ZONE: [u8; 5] = [0x48, 0x8d, 0x64, 0x24, 0x80];
const PUSH_RDI: u8 = 0x57;
const PUSH_RSI: u8 = 0x56;
const PUSH_BYTE: u8 = 0x6a;

/// What a thread asks about a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Kind {
    /// Whether only home has the file's status. The call must succeed if so, and fail otherwise.
    Status = 0,
    /// The same for its contents, or for the names in a directory.
    Contents = 1,
    /// After such a success: the thread is to be recalled.
    Recall = 2,
}

/// A held call of the thunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Question {
    /// What is asked.
    pub kind: Kind,
    /// The address of the path.
    pub path: u64,
}

impl Question {
    /// `None` for any other system call.
    #[must_use]
    pub fn of(number: u32, [mark, .., path, kind]: [u64; 6]) -> Option<Self> {
        let kind = [Kind::Status, Kind::Contents, Kind::Recall].into_iter().find(|known| *known as u64 == kind)?;
        (i64::from(number) == CALL && mark as u32 == MARK).then_some(Self { kind, path })
    }
}

/// The place at which one function asks.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct PathSite {
    site: Site,
    kind: Kind,
    /// The path is the second argument.
    has_directory: bool,
    /// The address of the system call, if that precedes the question.
    repeat: Option<u64>,
}

impl PathSite {
    pub(crate) fn before(site: Site, path: Register, kind: Kind) -> Self {
        Self { site, kind, has_directory: path == Register::RSI, repeat: None }
    }

    /// `None`: the system call with this number has no path.
    pub(crate) fn after(site: Site, call: u64, number: u32) -> Option<Self> {
        let has_directory = match i64::from(number) {
            libc::SYS_stat | libc::SYS_lstat | libc::SYS_access | libc::SYS_readlink => false,
            libc::SYS_newfstatat | libc::SYS_statx | libc::SYS_readlinkat => true,
            _ => return None,
        };
        Some(Self { site, kind: Kind::Status, has_directory, repeat: Some(call) })
    }

    /// The same in a library that is loaded at `base`.
    pub(crate) fn loaded_at(&self, base: u64) -> Self {
        Self { site: self.site.loaded_at(base), repeat: self.repeat.map(|call| base + call), ..*self }
    }
}

/// The places in one process.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Checks {
    area: u64,
    sites: Vec<PathSite>,
}

impl SideFile for Checks {
    const NAME: &str = "kernel-paths";
    const SUBJECT: &str = "the view of /proc and /sys";
}

impl Checks {
    /// `None`: the room is too small or out of reach.
    pub(crate) fn new(sites: Vec<PathSite>, room: Range<u64>) -> Option<Self> {
        Some(Self { area: room.start, sites }).filter(|checks| checks.addresses().end <= room.end)
    }

    pub(crate) fn addresses(&self) -> Range<u64> {
        self.area..self.patch().map_or(u64::MAX, |(code, _)| self.area + code.len() as u64)
    }

    /// The thunk with a stub for each site, and the jumps to these.
    fn patch(&self) -> Option<(Vec<u8>, Vec<Vec<u8>>)> {
        let (mut code, mut jumps) = (thunk::CODE.to_vec(), Vec::new());
        let here = |code: &[u8]| self.area.checked_add(code.len() as u64);
        for PathSite { site, kind, has_directory, repeat } in &self.sites {
            jumps.push(jump(site.address, here(&code)?)?);
            code.extend(BELOW_RED_ZONE);
            code.extend([if *has_directory { PUSH_RSI } else { PUSH_RDI }, PUSH_BYTE, *kind as u8]);
            code.extend(call(here(&code)?, self.area + if repeat.is_some() { thunk::AFTER } else { thunk::BEFORE })?);
            if let Some(repeat) = repeat {
                code.extend(jump_if_zero(here(&code)?, *repeat)?);
            }
            code.extend(site.resume(here(&code)?)?);
        }
        Some((code, jumps))
    }

    /// Patches a process that does not run.
    pub(crate) fn install(&self, pid: i32) -> io::Result<()> {
        let (code, jumps) = self.patch().ok_or_else(unexpected)?;
        let jumps = self.sites.iter().zip(jumps).map(|(PathSite { site, .. }, jump)| (site.address, site.replaced.clone(), jump));
        Memory::of(pid)?.install(self.area, &code, jumps)
    }
}

/// The checks of a group, by PID at home.
#[derive(Debug)]
pub(crate) struct PathChecks(BTreeMap<i32, Checks>);

impl Owner for PathChecks {
    fn examine(survey: &Survey) -> Self {
        Self(survey.patchable().filter_map(|(pid, plan)| Some((innermost_pid(pid)?, plan?.paths.clone()?))).collect())
    }

    fn capture(&self, dir: &Path) -> io::Result<()> {
        Checks::store(&self.0, dir)
    }

    fn apply(processes: &[i32], dir: &Path) -> Vec<String> {
        Checks::apply(processes, dir, |pid, checks| checks.install(pid))
    }
}
