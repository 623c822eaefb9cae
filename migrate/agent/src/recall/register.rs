//! The parked threads of a guest: one file each in [`REGISTER`], so that all processes of the agent see them. There are at most as many as the guest
//! has threads.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use mosix_protocol::agent::HeldCall;
use mosix_sys::park::{self, Parked, REGISTER};
use mosix_sys::procfs;
use nix::sys::stat::Mode;
use serde::{Deserialize, Serialize};

use super::STOP_LIMIT;
use super::examine::process_of;

/// A tracer of ours has interrupted a thread this long after it has seized it.
pub(super) const INTERRUPT_DELAY: Duration = Duration::from_millis(50);

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Entry {
    pub(super) call: HeldCall,
    /// The call's error if the guest cannot go home.
    pub(super) errno: i32,
    /// The fields of [`Parked`].
    state: [u64; 3],
}

impl Entry {
    pub(super) fn parked(&self) -> Parked {
        let [call, blocked, address] = self.state;
        Parked { call, blocked, address }
    }
}

/// How a held call is to end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Ending {
    /// A tracer is about to stop the thread, which then repeats the call.
    Interrupted,
    /// With this error.
    Failed(i32),
}

fn path(name: impl std::fmt::Display) -> PathBuf {
    Path::new(REGISTER).join(name.to_string())
}

fn open_bell() -> io::Result<File> {
    OpenOptions::new().read(true).write(true).custom_flags(libc::O_NONBLOCK).open(path("bell"))
}

/// Creates the register, and returns a FIFO that becomes readable with each new entry.
pub(super) fn create() -> io::Result<File> {
    crate::workshop::create(Path::new(REGISTER))?;
    nix::unistd::mkfifo(&path("bell"), Mode::S_IRWXU)?;
    open_bell()
}

/// The restore is complete: from now on threads may be parked.
pub(super) fn open() -> io::Result<()> {
    fs::write(path("open"), "")
}

pub(super) fn is_open() -> bool {
    path("open").exists()
}

/// Parks the thread of a held call. `end` lets the call return, and is always called.
pub(super) fn hold(tid: i32, call: HeldCall, errno: i32, end: impl FnOnce(Ending) + Send) {
    let (mut end, call) = (Some(end), HeldCall { caller: process_of(tid), ..call });
    let record = |Parked { call: number, blocked, address }| write(tid, &Entry { call, errno, state: [number, blocked, address] });
    // Should parking fail after this, the thread sees the error.
    let parked = park::park(tid, STOP_LIMIT, || end.take().map_or((), |end| end(Ending::Failed(errno))), record);
    match (parked, end) {
        (Ok(()), _) => ring(),
        (Err(_), Some(end)) if is_traced_by_us(tid) => {
            std::thread::sleep(INTERRUPT_DELAY);
            end(Ending::Interrupted);
        }
        (Err(error), end) => {
            eprintln!("mosix-agent: a call that needs the guest's home fails, because its thread cannot be held: {error}");
            end.into_iter().for_each(|end| end(Ending::Failed(errno)));
        }
    }
}

/// Parks a thread that waits in open(2). A thread that has another tracer keeps waiting.
pub(super) fn hold_open(tid: i32, call: HeldCall) {
    let call = HeldCall { caller: process_of(tid), ..call };
    let record =
        |Parked { call: number, blocked, address }| write(tid, &Entry { call, errno: libc::EIO, state: [number, blocked, address] });
    if park::park_open(tid, STOP_LIMIT, record).is_ok() {
        ring();
    }
}

/// Asks for a recall for a thread that sleeps in a page fault. It repeats its instruction after any stop, and so is not parked.
pub(crate) fn note_fault(tid: i32, call: HeldCall) {
    let entry = Entry { call: HeldCall { caller: process_of(tid), ..call }, errno: 0, state: [0; 3] };
    if write(tid, &entry).is_ok() {
        ring();
    }
}

pub(crate) fn has(tid: i32) -> bool {
    path(tid).exists()
}

/// Wakes init.
pub(super) fn ring() {
    // A full FIFO is readable already.
    let _ = open_bell().and_then(|mut bell| bell.write(&[0]));
}

/// Whether the tracer of a thread is CRIU, or the shim, which is outside this PID namespace.
pub(super) fn is_traced_by_us(tid: i32) -> bool {
    procfs::status(tid).is_ok_and(|status| status.tracer == 0) || is_traced_by_criu(tid)
}

pub(super) fn is_traced_by_criu(tid: i32) -> bool {
    procfs::status(tid).is_ok_and(|status| procfs::text(status.tracer, "comm").is_ok_and(|name| name == "criu\n"))
}

/// The entries of living threads.
pub(super) fn all() -> BTreeMap<i32, Entry> {
    let (living, ended): (Vec<i32>, Vec<i32>) =
        procfs::numbers(REGISTER).unwrap_or_default().into_iter().partition(|tid| Path::new(&format!("/proc/{tid}")).exists());
    ended.into_iter().for_each(remove);
    living.into_iter().filter_map(|tid| Some((tid, postcard::from_bytes(&fs::read(path(tid)).ok()?).ok()?))).collect()
}

pub(super) fn write(tid: i32, entry: &Entry) -> io::Result<()> {
    let draft = path(format!("{tid}.new"));
    fs::write(&draft, postcard::to_stdvec(entry).map_err(io::Error::other)?)?;
    fs::rename(draft, path(tid))
}

pub(super) fn remove(tid: i32) {
    // Another process of the agent may have removed it.
    let _ = fs::remove_file(path(tid));
}
