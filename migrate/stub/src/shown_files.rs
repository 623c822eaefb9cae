//! Gives a stub the program, working directory and open files that its process has acquired elsewhere. fuser(1) and lsof(8) then find it, and the
//! kernel refuses writes to the program with `ETXTBSY`.

use std::io;
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use mosix_sys::procfs::{self, Stat};
use mosix_sys::sys;
use mosix_sys::tracee::{self, Failure, Injector};

use crate::birth::of_another;
use crate::identity::{memory_map, note};
use crate::stub_image::SCRATCH;
use crate::with_user_namespace;

/// Changes to the files that a stub shows. It resolves the paths itself, with its own permissions.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ShownFiles {
    /// A new program.
    pub program: Option<PathBuf>,
    /// A new working directory.
    pub directory: Option<PathBuf>,
    /// Files to open with `O_PATH`, which affects neither locks nor leases.
    pub opened: Vec<PathBuf>,
    /// Descriptors of such files to close.
    pub closed: Vec<i32>,
}

impl ShownFiles {
    /// The descriptors for these files: the last ones below the usual limit.
    pub const FDS: Range<i32> = 896..1024;

    /// Whether a descriptor of a stub is one for these files.
    #[must_use]
    pub fn has(pid: i32, fd: i32) -> bool {
        let flags = || procfs::open_flags(&procfs::fdinfo(pid, fd).ok()?);
        Self::FDS.contains(&fd) && flags().is_some_and(|flags| flags & libc::O_PATH != 0)
    }

    pub(crate) fn apply(&self, stub: &mut Injector) -> Result<(), Failure> {
        for fd in &self.closed {
            close(stub, *fd as u64)?;
        }
        if let Some(program) = &self.program {
            note(stub.pid, "setting its program", set_program(stub, program)?);
        }
        for path in &self.opened {
            let Ok(fd) = call_with_path(stub, libc::SYS_open, path, libc::O_PATH | libc::O_NOFOLLOW)? else { continue };
            let shown = stub.call(libc::SYS_fcntl, &[fd, libc::F_DUPFD as u64, Self::FDS.start as u64])?;
            let surplus = shown.ok().filter(|shown| *shown >= Self::FDS.end as u64);
            surplus.into_iter().chain([fd]).try_for_each(|fd| close(stub, fd))?;
        }
        if let Some(directory) = &self.directory {
            note(stub.pid, "chdir", call_with_path(stub, libc::SYS_chdir, directory, 0)?);
        }
        Ok(())
    }
}

fn close(stub: &mut Injector, fd: u64) -> Result<(), Failure> {
    stub.call(libc::SYS_close, &[fd]).map(drop)
}

fn call_with_path(stub: &mut Injector, number: i64, path: &Path, flags: i32) -> Result<io::Result<u64>, Failure> {
    let path = [path.as_os_str().as_bytes(), &[0]].concat();
    if path.len() > libc::PATH_MAX as usize {
        return Ok(Err(io::ErrorKind::InvalidFilename.into()));
    }
    sys::write_memory(stub.pid, SCRATCH.start, &path).map_err(tracee::os("writing to a stub"))?;
    stub.call(number, &[SCRATCH.start, flags as u64])
}

/// This needs a capability, which an ordinary user has in a new user namespace.
fn set_program(stub: &mut Injector, path: &Path) -> Result<io::Result<u64>, Failure> {
    let command_line = Stat::of_thread(stub.pid, stub.pid).map_err(tracee::os("reading /proc/PID/stat"))?.arguments().unwrap_or_default();
    let fd = match call_with_path(stub, libc::SYS_open, path, libc::O_RDONLY | libc::O_NONBLOCK | libc::O_NOCTTY | libc::O_NOFOLLOW)? {
        Ok(fd) => fd,
        refused => return Ok(refused),
    };
    let arguments = memory_map(stub, command_line, fd as i32)?;
    let result = match stub.call(libc::SYS_prctl, &arguments)? {
        Err(error) if error.raw_os_error() == Some(libc::EPERM) => {
            match with_user_namespace(stub, |child| child.call(libc::SYS_prctl, &arguments).map_err(of_another)).flatten() {
                Err(Failure::Os(_, error)) => Err(error),
                result => result?,
            }
        }
        result => result,
    };
    close(stub, fd).map(|()| result)
}
