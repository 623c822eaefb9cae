//! Keeps a guest from starving on file locks that programs at home take repeatedly.
//!
//! A guest's request takes about a millisecond. A program at home that releases a lock for less time retakes it before the guest asks. Worse, some
//! programs take several locks in a row without blocking, and start over when one is refused: SQLite takes two shared locks before the writer's
//! exclusive one.
//!
//! So the last refused lock is remembered ([`Turn`]). When the guest starts over, its first request is answered as soon as the refused lock is free,
//! or after as much time as has passed since the refusal. From then until the guest requests the refused lock, its shared locks are taken as
//! exclusive, so that no other process gets ahead of it. Only ranges that the guest has requested are locked: processes at home never meet a lock
//! that the guest does not know of. And only SQLite's ranges are upgraded: its users must expect a refusal at any time, those of other files need not.

mod turn;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

use mosix_files::protocol::{Done, Lock, Owner, What};
use mosix_files::trees::protocol::{Call, User};
use tokio::sync::Mutex;

use self::turn::{Step, Turn};
use super::home_trees::Connected;
use super::served::Served;

const PAUSE: Duration = Duration::from_millis(1);
/// The lock-byte page of SQLite's file format.
const SQLITE_LOCK_BYTES: std::ops::Range<i64> = 0x4000_0000..0x4000_0200;
/// Maximum number of (file, owner) pairs that are tracked.
const MAX_TURNS: usize = 1000;

/// By file and owner.
type ByOwner = BTreeMap<(u64, i32), Rc<Mutex<Turn>>>;

/// All turns of a guest.
#[derive(Default)]
pub(super) struct Turns(RefCell<ByOwner>);

/// A file that is locked for the guest.
#[derive(Clone)]
pub(super) enum LockedFile {
    /// A file of [`Served`], by channel number.
    Served(Rc<Served>, u16),
    /// A file in one of home's served trees, by handle.
    InTree(Rc<Connected>, User, u64),
}

impl LockedFile {
    pub(super) fn number(&self) -> u64 {
        match self {
            Self::Served(_, file) => (*file).into(),
            Self::InTree(_, _, handle) => *handle,
        }
    }

    pub(super) async fn take(&self, lock: Lock) -> Result<Done, i32> {
        match self {
            Self::Served(served, file) => served.answer_about(*file, What::Lock(lock)).await,
            Self::InTree(trees, user, handle) => trees.answer(*user, Call::Lock { handle: *handle, lock }).await,
        }
    }

    /// Takes a requested shared lock as exclusive if possible, otherwise as requested. Also returns whether it was upgraded.
    async fn take_exclusively(&self, asked: Lock) -> (Result<Done, i32>, bool) {
        if i32::from(asked.kind) == libc::F_RDLCK && SQLITE_LOCK_BYTES.contains(&asked.start) {
            let result = self.take(Lock { kind: libc::F_WRLCK as i16, ..asked }).await;
            if result.is_ok() {
                return (result, true);
            }
        }
        (self.take(asked).await, false)
    }

    /// Like [`Self::take_exclusively`], but first waits for `wanted` to be free. After `until`, takes the lock as requested.
    async fn take_in_turn(&self, asked: Lock, wanted: Lock, until: Instant) -> (Result<Done, i32>, bool) {
        while Instant::now() < until {
            if asked == wanted || self.is_free(wanted).await {
                let (result, is_exclusive) =
                    if asked == wanted { (self.take(asked).await, false) } else { self.take_exclusively(asked).await };
                if result != Err(libc::EAGAIN) {
                    return (result, is_exclusive);
                }
            }
            tokio::time::sleep(PAUSE).await;
        }
        (self.take(asked).await, false)
    }

    /// Whether no conflicting lock is held. The kernel does not report flock(2) locks.
    async fn is_free(&self, lock: Lock) -> bool {
        let lock = Lock { owner: Owner::Description, ..lock };
        let found = match self {
            Self::Served(served, file) => served.answer_about(*file, What::TestLock(lock)).await,
            Self::InTree(trees, user, handle) => trees.answer(*user, Call::TestLock { handle: *handle, lock }).await,
        };
        !matches!(found, Ok(Done::Holder(Some(_))))
    }

    /// Downgrades or releases locks, which the kernel always grants.
    pub(super) async fn downgrade(&self, locks: Vec<Lock>) {
        for lock in locks {
            let _ = self.take(lock).await;
        }
    }
}

impl Turns {
    /// Takes, converts or releases a lock.
    pub(super) async fn lock(&self, file: &LockedFile, asked: Lock) -> Result<Done, i32> {
        let Some(turn) = self.turn(file.number(), asked.owner) else { return file.take(asked).await };
        let mut now = turn.lock().await;
        file.downgrade(now.before_request(&asked)).await;
        if i32::from(asked.kind) == libc::F_UNLCK {
            now.on_release(&asked);
            return file.take(asked).await;
        }
        let (result, is_exclusive) = match now.on_request(&asked, Instant::now()) {
            Step::Take => (file.take(asked).await, false),
            Step::TakeExclusively => file.take_exclusively(asked).await,
            Step::Wait { wanted, until } => file.take_in_turn(asked, wanted, until).await,
        };
        let shared = match result {
            Ok(_) => now.on_granted(asked, is_exclusive),
            Err(libc::EAGAIN) => now.on_refused(asked, Instant::now()),
            Err(_) => now.end(),
        };
        file.downgrade(shared).await;
        if is_exclusive && let Some((number, until)) = now.limit() {
            let (file, turn) = (file.clone(), turn.clone());
            tokio::task::spawn_local(async move {
                tokio::time::sleep_until(until.into()).await;
                let mut now = turn.lock().await;
                if now.limit().is_some_and(|(same, _)| same == number) {
                    file.downgrade(now.end()).await;
                }
            });
        }
        result
    }

    /// Returns the turn of this file and owner; `None` if the table is full.
    fn turn(&self, file: u64, owner: Owner) -> Option<Rc<Mutex<Turn>>> {
        let owner = match owner {
            Owner::Process(pid) => pid,
            Owner::Description => -1,
            Owner::Flock => -2,
        };
        let mut turns = self.0.borrow_mut();
        if turns.len() >= MAX_TURNS {
            // Keep the turns that are in use or still needed.
            turns.retain(|_, turn| Rc::strong_count(turn) > 1 || turn.try_lock().is_ok_and(|turn| turn.is_needed(Instant::now())));
        }
        let has_room = turns.len() < MAX_TURNS || turns.contains_key(&(file, owner));
        has_room.then(|| turns.entry((file, owner)).or_default().clone())
    }
}
