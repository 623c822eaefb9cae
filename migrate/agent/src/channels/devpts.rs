//! The guest's own instance of `devpts`, in which its terminals can have the numbers that they have at home.

use anyhow::{Context, Result};
use mosix_attributes::terms::TerminalAccess;
use nix::mount::MsFlags;

/// Mounts it with this node's options.
pub(crate) fn mount() -> Result<()> {
    apply(MsFlags::empty(), TerminalAccess::here()).context("cannot mount /dev/pts")
}

/// Changes the options to home's.
pub(crate) fn remount(access: TerminalAccess) -> Result<()> {
    apply(MsFlags::MS_REMOUNT, Some(access)).context("cannot give /dev/pts the options of its home")
}

fn apply(flags: MsFlags, access: Option<TerminalAccess>) -> nix::Result<()> {
    let options = format!("newinstance,ptmxmode=0666{}", access.map(|access| format!(",{access}")).unwrap_or_default());
    nix::mount::mount(Some("devpts"), "/dev/pts", Some("devpts"), flags | MsFlags::MS_NOSUID | MsFlags::MS_NOEXEC, Some(options.as_str()))
}
