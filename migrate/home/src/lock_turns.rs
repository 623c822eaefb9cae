//! Gives a guest its turn at locks that programs at home take again and again.
//!
//! A question of a guest takes about a millisecond. A program at home that lets go of a lock for less has it again before the guest asks. Worse, some programs
//! take several locks in a row without waiting, and begin again when one is refused: SQLite shares two before it takes the one that only one writer can have.
//!
//! So the lock that was refused last is remembered ([`Turn`]). When the guest begins again, its first lock is answered as soon as the refused one is free, or after
//! the time that the guest itself let pass since the refusal. From then on until it has asked for that one, its shared locks are exclusive, so that nobody comes
//! before it. All of them are locks that the guest has asked for: at home nobody meets one that the guest does not know of.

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
/// Pairs of file and owner that are remembered.
const MAX_TURNS: usize = 1000;

/// By file and owner.
type ByOwner = BTreeMap<(u64, i32), Rc<Mutex<Turn>>>;

/// All turns of a guest.
#[derive(Default)]
pub(super) struct Turns(RefCell<ByOwner>);

/// A file that is locked for the guest.
#[derive(Clone)]
pub(super) enum LockedFile {
    /// One of [`Served`], by its number.
    Served(Rc<Served>, u16),
    /// One of home's folders, by its handle.
    InTree(Rc<Connected>, User, u64),
}

impl LockedFile {
    fn number(&self) -> u64 {
        match self {
            Self::Served(_, file) => (*file).into(),
            Self::InTree(_, _, handle) => *handle,
        }
    }

    async fn take(&self, lock: Lock) -> Result<Done, i32> {
        match self {
            Self::Served(served, file) => served.answer_about(*file, What::Lock(lock)).await,
            Self::InTree(trees, user, handle) => trees.answer(*user, Call::Lock { handle: *handle, lock }).await,
        }
    }

    /// Takes a lock that is asked for to be shared as an exclusive one, if that is possible. Returns whether it is.
    async fn take_exclusively(&self, asked: Lock) -> (Result<Done, i32>, bool) {
        // flock(2) would let go of it before it is shared again.
        if i32::from(asked.kind) == libc::F_RDLCK && asked.owner != Owner::Flock {
            let result = self.take(Lock { kind: libc::F_WRLCK as i16, ..asked }).await;
            if result.is_ok() {
                return (result, true);
            }
        }
        (self.take(asked).await, false)
    }

    /// The same when `wanted` is free, too. Takes it as asked for at the end of the wait.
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

    /// Whether nobody has a lock that conflicts with this one. Of those of flock(2) the kernel does not tell.
    async fn is_free(&self, lock: Lock) -> bool {
        let lock = Lock { owner: Owner::Description, ..lock };
        let found = match self {
            Self::Served(served, file) => served.answer_about(*file, What::TestLock(lock)).await,
            Self::InTree(trees, user, handle) => trees.answer(*user, Call::TestLock { handle: *handle, lock }).await,
        };
        !matches!(found, Ok(Done::Holder(Some(_))))
    }

    /// Gives exclusive locks the kind that was asked for. The kernel always grants that.
    async fn share(&self, locks: Vec<Lock>) {
        for lock in locks {
            let _ = self.take(lock).await;
        }
    }
}

impl Turns {
    /// Takes, changes or gives back a lock.
    pub(super) async fn lock(&self, file: &LockedFile, asked: Lock) -> Result<Done, i32> {
        let Some(turn) = self.turn(file.number(), asked.owner) else { return file.take(asked).await };
        let mut now = turn.lock().await;
        file.share(now.meets(&asked)).await;
        if i32::from(asked.kind) == libc::F_UNLCK {
            now.releases(&asked);
            return file.take(asked).await;
        }
        let (result, is_exclusive) = match now.begins(&asked, Instant::now()) {
            Step::Take => (file.take(asked).await, false),
            Step::TakeExclusively => file.take_exclusively(asked).await,
            Step::Wait { wanted, until } => file.take_in_turn(asked, wanted, until).await,
        };
        let shared = match result {
            Ok(_) => now.has(asked, is_exclusive),
            Err(libc::EAGAIN) => now.is_refused(asked, Instant::now()),
            Err(_) => now.ends(),
        };
        file.share(shared).await;
        if is_exclusive && let Some((number, until)) = now.limit() {
            let (file, turn) = (file.clone(), turn.clone());
            tokio::task::spawn_local(async move {
                tokio::time::sleep_until(until.into()).await;
                let mut now = turn.lock().await;
                if now.limit().is_some_and(|(same, _)| same == number) {
                    file.share(now.ends()).await;
                }
            });
        }
        result
    }

    /// `None`: there are too many.
    fn turn(&self, file: u64, owner: Owner) -> Option<Rc<Mutex<Turn>>> {
        let owner = match owner {
            Owner::Process(pid) => pid,
            Owner::Description => -1,
            Owner::Flock => -2,
        };
        let mut turns = self.0.borrow_mut();
        if turns.len() >= MAX_TURNS {
            // Nobody uses those that only this list has.
            turns.retain(|_, turn| Rc::strong_count(turn) > 1 || turn.try_lock().is_ok_and(|turn| turn.is_needed(Instant::now())));
        }
        let has_room = turns.len() < MAX_TURNS || turns.contains_key(&(file, owner));
        has_room.then(|| turns.entry((file, owner)).or_default().clone())
    }
}
