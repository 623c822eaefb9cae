//! The threads of a guest that wait to go home: one file each in the tracer's directory, so that all processes of the agent see them. There are at
//! most as many as the guest has threads.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use mosix_protocol::agent::HeldCall;
use mosix_sys::guest_tracer::{Catch, Connection, DIRECTORY, Request};
use mosix_sys::procfs;
use nix::sys::stat::Mode;
use serde::{Deserialize, Serialize};

use super::examine::process_of;

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Entry {
    pub(super) call: HeldCall,
    /// The call's error if the guest cannot go home.
    pub(super) errno: i32,
}

fn path(name: impl std::fmt::Display) -> PathBuf {
    Path::new(DIRECTORY).join(name.to_string())
}

fn open_bell() -> io::Result<File> {
    OpenOptions::new().read(true).write(true).custom_flags(libc::O_NONBLOCK).open(path("bell"))
}

/// Creates the directory, and returns a FIFO that becomes readable with each new entry.
pub(super) fn create() -> io::Result<File> {
    crate::workshop::create(Path::new(DIRECTORY))?;
    nix::unistd::mkfifo(&path("bell"), Mode::S_IRWXU)?;
    open_bell()
}

/// Asks for a recall. The thread must be suspended, or sleep in a page fault.
pub(crate) fn add(tid: i32, call: HeldCall, errno: i32) -> io::Result<()> {
    let (entry, draft) = (Entry { call: HeldCall { caller: process_of(tid), ..call }, errno }, path(format!("{tid}.new")));
    fs::write(&draft, postcard::to_stdvec(&entry).map_err(io::Error::other)?)?;
    fs::rename(draft, path(tid)).map(|()| ring())
}

/// The same for a thread that waits in open(2), or for a file server that must then end its call with `EINTR`. Returns false if it cannot be suspended.
pub(super) fn catch(tid: i32, call: HeldCall) -> bool {
    let Some((tracer, _)) = Connection::to_tracer_of(tid) else { return false };
    let is_caught = tracer.ask(&Request::Catch(tid, Catch::Suspend)).unwrap_or(false);
    if is_caught && add(tid, call, libc::EIO).is_err() {
        let _ = tracer.ask(&Request::Fail(tid, libc::EIO));
    }
    is_caught
}

pub(crate) fn has(tid: i32) -> bool {
    path(tid).exists()
}

/// Wakes init.
pub(super) fn ring() {
    // A full FIFO is readable already.
    let _ = open_bell().and_then(|mut bell| bell.write(&[0]));
}

/// The entries of living threads.
pub(super) fn all() -> BTreeMap<i32, Entry> {
    let (living, ended): (Vec<i32>, Vec<i32>) =
        procfs::numbers(DIRECTORY).unwrap_or_default().into_iter().partition(|tid| Path::new(&format!("/proc/{tid}")).exists());
    ended.into_iter().for_each(remove);
    living.into_iter().filter_map(|tid| Some((tid, postcard::from_bytes(&fs::read(path(tid)).ok()?).ok()?))).collect()
}

pub(super) fn remove(tid: i32) {
    // Another process of the agent may have removed it.
    let _ = fs::remove_file(path(tid));
}
