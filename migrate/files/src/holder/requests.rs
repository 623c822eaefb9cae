//! What the two file systems of a guest ask of each other. In an [environment](super::environment) they are in different processes.
//!
//! All PIDs here are those of the job's namespace.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;
use std::sync::mpsc::sync_channel;
use std::sync::{Arc, Mutex};

use mosix_model::MigrationId;
use serde::{Deserialize, Serialize};

use super::directories::special::SpecialKind;
use super::order::Target;
use super::shared::{Patience, Shared};
use crate::protocol::{Done, Lock};
use crate::trees::protocol::Inode;
use crate::trees::{Descriptor, PrivilegedStart, SpecialLookup};

/// Gets the result of a request. It must not block.
pub(crate) type Then = Box<dyn FnOnce(Result<Done, i32>) + Send>;

/// Waits for a request that ends with a callback.
pub(crate) fn result_of(request: impl FnOnce(Then)) -> Result<Done, i32> {
    let (tell, told) = sync_channel(1);
    request(Box::new(move |result| drop(tell.send(result))));
    told.recv().unwrap_or(Err(libc::EIO))
}

/// The inode numbers of a job's served regular files.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Inodes {
    pub(crate) all: BTreeSet<u64>,
    pub(crate) written: BTreeSet<u64>,
}

/// To the file system with home's directories.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum ToTrees {
    /// The job is to see all changes that others have made until now.
    Refresh,
    /// Home is to have all that the job has written.
    Flush,
    /// The same, and is to have closed what the job has closed. `EIO`: a write has failed, and the job does not know yet.
    StoreAll,
    /// See [`Orders::hand_over_locks`](crate::Orders::hand_over_locks). A refusal comes as [`Done::Unmovable`].
    HandOver { descriptors: Vec<Descriptor>, is_mapped: bool },
    /// The job is frozen for a move, so home must know all its locks and open files.
    Freeze,
    /// The job has got the signals and input up to this mark.
    Mark(u64),
    /// The seat has a new job, which is to see all earlier changes.
    Begin { id: MigrationId, served: Inodes },
}

/// To the job's server, which has its served descriptions and its [`Hooks`](crate::Hooks).
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum ToJob {
    /// Home is to have the job's output. `None`: no thread waits for that, but a delegation.
    BeforeChange(Option<u32>),
    /// Home is to have the writes to the job's descriptions.
    FinishOutputs,
    /// See [`Shared::served_for`]: [`Done::Count`], or an error if there is none.
    ServedFor(Inode, Lock),
    /// A record lock of `process` by a description. The thread `waiter` may wait for it.
    Lock {
        file: u16,
        process: i32,
        lock: Lock,
        waiter: Option<u32>,
    },
    TestLock(u16, Lock),
    /// See [`Shared::may_have_locked`]. An error stands for no.
    MayHaveLocked {
        inode: u64,
        process: i32,
    },
    /// See [`SpecialLookup`]. An error is that of the lookup.
    SpecialFile {
        tid: u32,
        path: Vec<u8>,
        kind: SpecialKind,
        rdev: u64,
        is_home_only: bool,
    },
    /// See [`PrivilegedStart`]. The error is that of execve(2).
    PrivilegedProgram {
        tid: u32,
        path: Vec<u8>,
    },
}

impl Shared {
    pub(crate) fn inodes(&self) -> Inodes {
        let regular = || self.files().iter().filter(|file| !file.stream);
        let written = regular().filter(|file| file.access != libc::O_RDONLY);
        Inodes { all: regular().map(|file| file.inode).collect(), written: written.map(|file| file.inode).collect() }
    }

    /// May block, except for [`ToJob::FinishOutputs`], [`ToJob::SpecialFile`] and [`ToJob::PrivilegedProgram`].
    pub(crate) fn obey(self: &Arc<Self>, request: ToJob, then: Then) {
        let path_of = |bytes| PathBuf::from(OsString::from_vec(bytes));
        match request {
            ToJob::BeforeChange(Some(tid)) => self.before_change(tid, Target::Trees),
            ToJob::BeforeChange(None) => self.home.await_output(None),
            ToJob::FinishOutputs => return self.outputs.when_finished(|| then(Ok(Done::Nothing))),
            ToJob::ServedFor(inode, lock) => {
                return then(self.served_for(inode, &lock).map(|file| Done::Count(file.into())).ok_or(libc::ENOENT));
            }
            ToJob::Lock { file, process, lock, waiter } => {
                self.flush_writes();
                self.locks(file, process);
                return self.lock_then(file, process, lock, waiter.map(|tid| Patience { tid, events: None }), then);
            }
            ToJob::TestLock(file, lock) => return self.test_lock_then(file, lock, then),
            ToJob::MayHaveLocked { inode, process } if self.may_have_locked(inode, || process) => {}
            ToJob::MayHaveLocked { .. } => return then(Err(libc::ENOLCK)),
            ToJob::SpecialFile { tid, path, kind, rdev, is_home_only } => {
                let lookup = SpecialLookup::new(tid, path_of(path), kind, rdev, is_home_only, then);
                return self.callbacks.on_special_file.as_ref().map_or((), |callback| callback(lookup));
            }
            ToJob::PrivilegedProgram { tid, path } => {
                return match &self.callbacks.on_privileged_program {
                    Some(callback) => callback(PrivilegedStart::new(tid, path_of(path), then)),
                    None => then(Err(libc::EACCES)),
                };
            }
        }
        then(Ok(Done::Nothing));
    }
}

/// A request that a callback has got. It ends with a default result when this is dropped.
pub(crate) struct Unanswered {
    /// The lock only makes the public types with this `Sync`.
    then: Mutex<Option<Then>>,
    result: Result<Done, i32>,
}

impl Unanswered {
    pub(crate) fn new(then: Then, default: Result<Done, i32>) -> Self {
        Self { then: Some(then).into(), result: default }
    }

    pub(crate) fn fail(&mut self, errno: i32) {
        self.result = Err(errno);
        self.answer();
    }

    pub(crate) fn answer(&mut self) {
        let then = crate::lock(&self.then).take();
        then.into_iter().for_each(|then| then(self.result.clone()));
    }
}

impl Drop for Unanswered {
    fn drop(&mut self) {
        self.answer();
    }
}

impl std::fmt::Debug for Unanswered {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Unanswered").finish_non_exhaustive()
    }
}
