//! The idle seats of this session on other nodes. Each keeps its file stream.
//!
//! Home names one in the offer of a placed job. If the holder takes it, the stream says so before any question of that job.

use std::cell::RefCell;
use std::rc::{Rc, Weak};

use mosix_files::trees::Rights;

use super::home_trees::Connected;
use super::served::Served;

/// There is at most one for each job that has ended, and it ends with its stream after some seconds.
#[derive(Default)]
pub(crate) struct Seats(RefCell<Vec<Weak<Connected>>>);

impl Seats {
    /// The job on this connection has ended.
    pub(super) fn park(&self, connected: &Rc<Connected>) {
        let mut idle = self.0.borrow_mut();
        idle.retain(|one| one.strong_count() > 0);
        idle.push(Rc::downgrade(connected));
    }

    /// Reserves one on `node` for the job with these rights and files, and returns its number. The newest one has the warmest cache.
    pub(crate) fn reserve(&self, node: &str, rights: &Rights, job: &Rc<Served>, epoch: u32) -> Option<u64> {
        let mut idle = self.0.borrow_mut();
        let place = idle.iter().rposition(|one| one.upgrade().is_some_and(|one| one.serves(node, rights, &job.trees)))?;
        let connected = idle.remove(place).upgrade()?;
        connected.epoch.set(epoch);
        connected.next_job.set(Rc::downgrade(job));
        Some(connected.seat)
    }
}
