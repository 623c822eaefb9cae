//! Gives statfs(2) home's result for a served file. A FUSE server cannot set the type, ID and flags of its file system.
//!
//! If the kernel has reported FUSE, a thunk in the C library reads an extended attribute of the same file into the same buffer. On any other FUSE
//! file system that fails without effect.

mod thunk;

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::path::Path;

use mosix_files::trees::identity::FILE_SYSTEM_ATTRIBUTE;
use mosix_sys::procfs::innermost_pid;
use serde::{Deserialize, Serialize};

use crate::owners::{Owner, Survey};
use crate::patch::{Memory, Site, call, jump, unexpected};
use crate::side_file::SideFile;

/// `statvfs` and `pathconf` call these.
pub(crate) const FUNCTIONS: [&str; 2] = ["statfs", "fstatfs"];
/// The calls that take the same first arguments.
const QUESTIONS: [i64; 2] = [libc::SYS_getxattr, libc::SYS_fgetxattr];
/// `mov cl, BYTE`.
const LOAD_CL: u8 = 0xb1;

/// The places in one process.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Corrections {
    area: u64,
    /// Behind the system calls of the [`FUNCTIONS`], which have not used their stack.
    sites: [Site; 2],
}

impl SideFile for Corrections {
    const NAME: &str = "file-system-status";
    const SUBJECT: &str = "the results of statfs(2)";
}

impl Corrections {
    /// `None`: the room is too small or out of reach.
    pub(crate) fn new(sites: [Site; 2], room: Range<u64>) -> Option<Self> {
        Some(Self { area: room.start, sites }).filter(|it| it.addresses().end <= room.end)
    }

    pub(crate) fn addresses(&self) -> Range<u64> {
        self.area..self.patch().map_or(u64::MAX, |(code, _)| self.area + code.len() as u64)
    }

    /// The thunk with the attribute's name and a stub for each site, and the jumps to these.
    fn patch(&self) -> Option<(Vec<u8>, Vec<Vec<u8>>)> {
        let (mut code, mut jumps) = ([&thunk::CODE, FILE_SYSTEM_ATTRIBUTE.to_bytes_with_nul()].concat(), Vec::new());
        let here = |code: &[u8]| self.area.checked_add(code.len() as u64);
        for (site, question) in self.sites.iter().zip(QUESTIONS) {
            jumps.push(jump(site.address, here(&code)?)?);
            code.extend([LOAD_CL, u8::try_from(question).ok()?]);
            code.extend(call(here(&code)?, self.area)?);
            code.extend(site.resume(here(&code)?)?);
        }
        Some((code, jumps))
    }

    /// Patches a process that does not run.
    pub(crate) fn install(&self, pid: i32) -> io::Result<()> {
        let (code, jumps) = self.patch().ok_or_else(unexpected)?;
        Memory::of(pid)?.install(
            self.area,
            &code,
            self.sites.iter().zip(jumps).map(|(site, jump)| (site.address, site.replaced.clone(), jump)),
        )
    }
}

/// The corrections of a group, by PID at home.
#[derive(Debug)]
pub(crate) struct StatfsCalls(BTreeMap<i32, Corrections>);

impl Owner for StatfsCalls {
    fn examine(survey: &Survey) -> Self {
        Self(survey.patchable().filter_map(|(pid, plan)| Some((innermost_pid(pid)?, plan?.statfs.clone()?))).collect())
    }

    fn capture(&self, dir: &Path) -> io::Result<()> {
        Corrections::store(&self.0, dir)
    }

    fn apply(processes: &[i32], dir: &Path) -> Vec<String> {
        Corrections::apply(processes, dir, |pid, corrections| corrections.install(pid))
    }
}
