//! Home's end of lock delegations: while nobody else has a file open, the holder grants the guest's record locks by itself.
//!
//! Home meanwhile holds one lock on the whole file for the guest, and an [`OpenGate`] delays whoever opens the file until that is reduced to the guest's real
//! locks. `delegation.rs` in [`mosix_files`] has the whole protocol.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::MetadataExt;

use mosix_files::OpenGate;
use mosix_files::protocol::{Done, Lock, MAX_DELEGATIONS, Owner};
use nix::fcntl::{FcntlArg, fcntl};
use tokio::sync::{mpsc, oneshot};

use super::FileEvent;
use super::lock_turns::LockedFile;
use crate::Event;

/// The delegations to one holder.
#[derive(Default)]
pub(super) struct Delegations(RefCell<BTreeMap<Key, Delegated>>);

/// Whether the file is in a tree, and its number.
type Key = (bool, u64);

struct Delegated {
    _gate: OpenGate,
    /// Ready when somebody waits at the gate, or that is dropped.
    recall: Option<oneshot::Receiver<()>>,
}

impl Delegations {
    /// Delegates the locks of an owner that has none.
    pub(super) async fn take(&self, locked: &LockedFile, owner: Owner, deputy: &mpsc::Sender<Event>) -> Result<Done, i32> {
        if owner == Owner::Flock || self.0.borrow().len() >= MAX_DELEGATIONS {
            return Err(libc::ENOLCK);
        }
        let (tell, recall) = oneshot::channel();
        let close = move |file: &File, exempt| {
            let is_read_only = fcntl(file, FcntlArg::F_GETFL)? & libc::O_ACCMODE == libc::O_RDONLY;
            let gate = OpenGate::close(file, exempt, move || tell.send(()).unwrap_or(()))?;
            Ok::<_, std::io::Error>((gate, if is_read_only { libc::F_RDLCK } else { libc::F_WRLCK }))
        };
        let closing = match locked {
            LockedFile::Served(served, file) => {
                let file = served.locked_by_stub(*file, owner).ok_or(libc::ENOLCK)?;
                tokio::task::spawn_blocking(move || close(&file, Vec::new()))
            }
            LockedFile::InTree(trees, _, handle) => {
                let (file, threads) = trees.file(*handle).ok_or(libc::EBADF)?;
                let (deputy, (done, is_done)) = (deputy.clone(), oneshot::channel());
                tokio::task::spawn_blocking(move || {
                    // A stub still has what its process had open when it left.
                    if deputy.blocking_send(Event::File(FileEvent::Delegating(file.metadata()?.ino(), done))).is_ok() {
                        let _ = is_done.blocking_recv();
                    }
                    // One of the trees' threads opens the file again, for the locks of a process.
                    close(&file, threads)
                })
            }
        };
        let (gate, kind) = closing.await.map_err(|_| libc::EIO)?.map_err(|error| {
            tracing::trace!("locks are not delegated: {error}");
            error.raw_os_error().unwrap_or(libc::ENOLCK)
        })?;
        let cover = Lock { owner, kind: kind as i16, start: 0, length: 0 };
        locked.take(cover).await?;
        gate.end_exemption();
        self.0.borrow_mut().insert(key(locked), Delegated { _gate: gate, recall: Some(recall) });
        Ok(Done::Delegated(cover))
    }

    /// Returns when somebody waits to open the file, or the delegation has ended.
    pub(super) async fn await_recall(&self, locked: &LockedFile) {
        let recall = self.0.borrow_mut().get_mut(&key(locked)).and_then(|delegated| delegated.recall.take());
        if let Some(recall) = recall {
            let _ = recall.await;
        }
    }

    /// Reduces the lock on the whole file to the owner's real locks, then admits those who wait.
    pub(super) async fn end(&self, locked: &LockedFile, reductions: Vec<Lock>) {
        locked.downgrade(reductions).await;
        self.0.borrow_mut().remove(&key(locked));
    }

    /// Opens all gates, when the holder has gone. Its locks stay until the guest's files are closed.
    pub(super) fn abandon(&self) {
        self.0.borrow_mut().clear();
    }
}

fn key(locked: &LockedFile) -> Key {
    (matches!(locked, LockedFile::InTree(..)), locked.number())
}
