//! Orders moves. A move is repeated only if the daemon calls its failure transient, and `cargo xtask test` counts each repetition.

use std::time::Instant;

use mosix_api::control::{Moved, Reply, Request};

use crate::bed::{Bed, PATIENCE, eventually};

impl Bed {
    /// Moves a process of `node1`, by the number that it has there. An error is the daemon's message.
    pub(crate) fn migrate(&self, pid: i32, target: &str) -> Result<Moved, String> {
        self.migrate_unless(pid, target, |_| false)
    }

    /// As [`Self::migrate`], but returns a transient failure, too, if the test expects it.
    pub(crate) fn migrate_unless(&self, pid: i32, target: &str, is_expected: impl FnMut(&str) -> bool) -> Result<Moved, String> {
        self.order_move(0, pid, target, is_expected)
    }

    fn order_move(&self, home: usize, pid: i32, target: &str, mut is_expected: impl FnMut(&str) -> bool) -> Result<Moved, String> {
        let deadline = Instant::now() + PATIENCE;
        let again = |why: &str| (!is_expected(why) && Instant::now() < deadline).then(|| count_retry(why)).is_some();
        match pvm_bench::cluster::ask_again(self.socket(home).unwrap(), &Request::Migrate { pid, target: target.into() }, again)? {
            Reply::Moved(moved) => Ok(moved),
            other => Err(format!("the daemon's last word was {other:?}")),
        }
    }

    /// As [`Self::migrate`]; a process that stays fails the test.
    #[track_caller]
    pub(crate) fn must_move(&self, pid: i32, target: &str) -> Moved {
        self.must_move_of(0, pid, target)
    }

    /// The same for a process of the node `home`.
    #[track_caller]
    pub(crate) fn must_move_of(&self, home: usize, pid: i32, target: &str) -> Moved {
        match self.order_move(home, pid, target, |_| false) {
            Ok(moved) => moved,
            Err(why) => panic!("process {pid} did not move to {target}: {why}"),
        }
    }

    /// As [`Self::must_move`], for a test that itself keeps causing and removing the obstacle that `words` name.
    pub(crate) fn must_move_between(&self, pid: i32, target: &str, words: &str) -> Moved {
        eventually("a moment without the obstacle", || {
            self.migrate(pid, target).inspect_err(|why| {
                assert!(why.contains(words), "process {pid} did not move to {target}: {why}");
                count_retry(why);
            })
        })
    }

    /// The move must be refused with these words. Returns the whole message.
    #[track_caller]
    pub(crate) fn must_stay(&self, pid: i32, target: &str, words: &str) -> String {
        match self.migrate_unless(pid, target, |why| why.contains(words)) {
            Err(why) if why.contains(words) => why,
            other => panic!("the move of process {pid} to {target} was not refused with {words:?}: {other:?}"),
        }
    }
}

fn count_retry(why: &str) {
    println!("retried move: {why}");
}
