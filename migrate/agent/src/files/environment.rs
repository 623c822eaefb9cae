//! The agent as the server of an [environment](mosix_files::environment).

use std::os::unix::net::UnixStream;
use std::path::Path;

use anyhow::{Context, Result};
use mosix_files::Hooks;
use mosix_files::environment::Environment;
use mosix_protocol::agent::{Trees, receive};
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use nix::sys::prctl::set_pdeathsig;
use nix::sys::signal::Signal;

use super::served::open_cache;
use super::trees;
use crate::workshop::WORKSHOP;

/// Returns when the environment has ended.
pub(crate) fn serve(mut shim: UnixStream, home: UnixStream, state_dir: &Path) -> Result<()> {
    const NONE: Option<&str> = None;
    // A thread of a killed shim that waits for a served file keeps the shim's sockets open, until this server has ended.
    set_pdeathsig(Signal::SIGKILL)?;
    // Each FUSE thread has a buffer of 16 MiB, and uses little of it.
    mosix_sys::allocator::map_large_blocks();
    let wanted: Trees = receive(&mut shim).context("no set-up from mosix-shim")?;
    unshare(CloneFlags::CLONE_NEWNS).context("cannot create a mount namespace")?;
    mount(NONE, "/", NONE, MsFlags::MS_REC | MsFlags::MS_SLAVE, NONE).context("cannot isolate the mounts from the node")?;
    let layout = trees::layout(&wanted, None);
    let hooks = Hooks::default().with_direct(trees::direct(&layout)).with_node_cache(open_cache(state_dir));
    let environment = Environment::start(home, Path::new(WORKSHOP), layout.served(), wanted.is_root, hooks);
    Ok(environment.context("cannot serve home's directories")?.serve(shim)?)
}
