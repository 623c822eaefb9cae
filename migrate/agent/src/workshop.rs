//! A file system in memory for the agent's own files. It hides what the guest's `/proc` shows of init's threads, and nothing else.
//!
//! The guest can pass through it, because df(1) and lsof(8) examine each mount. It cannot list it, or enter the agent's directories.

use std::fs::DirBuilder;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use nix::mount::{MsFlags, mount};

pub(crate) const WORKSHOP: &str = "/proc/1/task";

/// To be called once, by init.
pub(crate) fn make() -> Result<()> {
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
    // A hole that is punched into a huge page of a stand-in could stay mapped, as zeros.
    mount(Some("tmpfs"), WORKSHOP, Some("tmpfs"), flags, Some("mode=0711,huge=never")).context("cannot mount a file system in memory")?;
    create(&plain_proc())?;
    mount(Some("proc"), &plain_proc(), Some("proc"), flags, None::<&str>).context("cannot mount a second /proc")
}

/// A `/proc` in which nothing is covered. Without one, the kernel refuses a new `/proc` to sandboxes such as bubblewrap.
pub(crate) fn plain_proc() -> PathBuf {
    path("proc")
}

pub(crate) fn path(name: impl AsRef<Path>) -> PathBuf {
    Path::new(WORKSHOP).join(name)
}

/// Creates a directory that only root can enter.
pub(crate) fn create(directory: &Path) -> io::Result<()> {
    DirBuilder::new().mode(0o700).create(directory)
}
