//! What home decides for a group when it leaves. It travels beside the images to each holder, whose agent enforces it.

use std::io::{self, ErrorKind};
use std::path::Path;
use std::{fmt, fs};

use mosix_model::Features;
use mosix_sys::procfs;
use serde::{Deserialize, Serialize};

use crate::cpu::HomeCpu;

/// In the image directory: JSON.
const FILE: &str = "terms";

/// The default restricts nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Terms {
    /// Home filters incoming packets, so a socket that other machines can reach needs a recall.
    pub filters_incoming: bool,
    /// The CPU features that glibc may choose in new programs.
    pub allowed: Option<Features>,
    /// Further features of home's CPU, which a holder may lack. Code that contains them needs a recall.
    pub withheld: Features,
    /// The [model](crate::cpu::model) of home's CPU. On another one, a compiler with `-march=native` needs a recall.
    pub cpu_model: Option<[u32; 4]>,
    /// What the group gets from CPUID on a holder with more features.
    pub home_cpu: Option<HomeCpu>,
    /// How home creates pseudo-terminals.
    pub terminals: Option<TerminalAccess>,
    /// The group has a user namespace, so the agent and the group see different owners of a file.
    pub is_in_container: bool,
    /// A program that [would see its CPU clocks fall](crate::patch::falling_clocks) needs a recall.
    pub keeps_cpu_clocks: bool,
    /// See [`hands_over_cores`].
    pub hands_over_cores: bool,
    /// The group uses PyTorch. Its processes may create shared memory and private sockets on the holder, and pass descriptors to each other.
    pub is_training: bool,
}

/// Whether this node passes core dumps to a program or a socket, whatever `ulimit -c` says.
#[must_use]
pub fn hands_over_cores() -> bool {
    fs::read("/proc/sys/kernel/core_pattern").is_ok_and(|pattern| matches!(pattern.first(), Some(b'|' | b'@')))
}

/// The options of `devpts` that give a new pseudo-terminal its owner and mode. They are displayed as mount(8) takes them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TerminalAccess {
    uid: Option<u32>,
    gid: Option<u32>,
    mode: u32,
}

impl TerminalAccess {
    /// Those of the caller's `/dev/pts`, if that is mounted.
    #[must_use]
    pub fn here() -> Option<Self> {
        let table = procfs::mountinfo("self").ok()?;
        let mount = procfs::mounts(&table).rfind(|mount| mount.kind == "devpts" && mount.mount_point() == Path::new("/dev/pts"))?;
        let number =
            |key, radix| mount.super_options.split(',').find_map(|option| u32::from_str_radix(option.strip_prefix(key)?, radix).ok());
        Some(Self { uid: number("uid=", 10), gid: number("gid=", 10), mode: number("mode=", 8)? })
    }
}

impl fmt::Display for TerminalAccess {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "mode={:o}", self.mode)?;
        [("uid", self.uid), ("gid", self.gid)].into_iter().try_for_each(|(key, id)| id.map_or(Ok(()), |id| write!(f, ",{key}={id}")))
    }
}

impl Terms {
    /// The features of a `holder` that [breakpoints](crate::cpu::breakpoints) hide there; `None` if it has no more than home.
    #[must_use]
    pub fn hidden_on(&self, holder: Features) -> Option<Features> {
        Some(self.home_cpu.as_ref()?.hidden_on(holder)).filter(|hidden| hidden.instructions != 0)
    }

    /// Writes them to a directory.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn store(&self, dir: &Path) -> io::Result<()> {
        if *self == Self::default() { Ok(()) } else { fs::write(dir.join(FILE), serde_json::to_vec(self)?) }
    }

    /// Reads them from there.
    ///
    /// # Errors
    /// The file exists, and cannot be read.
    pub fn load(dir: &Path) -> io::Result<Self> {
        match fs::read(dir.join(FILE)) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Self::default()),
            text => Ok(serde_json::from_slice(&text?)?),
        }
    }
}
