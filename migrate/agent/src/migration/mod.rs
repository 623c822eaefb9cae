//! The guest's arrival and departure. [`restore`] and [`dump`] have the phases in order, and [`Migration`] has the state between them.
//!
//! [`clocks`] keeps the guest's time continuous, and [`criu_dump`] runs CRIU. [`split`] is
//! a second agent that dumps only some of the guest's processes. [`exec`] starts a placed job without CRIU.

pub(crate) mod clocks;
mod criu_dump;
pub(crate) mod detach;
mod dump;
pub(crate) mod exec;
pub(crate) mod restore;
pub(crate) mod split;

use std::collections::VecDeque;
use std::io;
use std::path::Path;

use mosix_criu::images::processes_in;
use mosix_protocol::agent::{Placed, ToAgent};
use mosix_protocol::local::MoveError;
use mosix_transfer::exec::Exec;
use mosix_transfer::failure::FirstError;

/// Maximum number of orders postponed during a dump. The shim normally holds them back itself.
const MAX_POSTPONED: usize = 64;

/// The PIDs with which the guest arrives.
pub(crate) fn arriving(root: i32, images_dir: &str) -> io::Result<Vec<i32>> {
    let dir = Path::new(images_dir);
    if Exec::is_in(dir) { Ok(vec![root]) } else { Ok(processes_in(dir)?) }
}

/// The state of the guest on this node.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Phase {
    /// The namespaces exist, and the images are incomplete.
    #[default]
    Waiting,
    /// CRIU restores the guest, or waits for the commit.
    Restoring,
    Running,
    /// Dumped and frozen.
    Held,
    /// Init is about to exit, which kills all processes in its namespace.
    Over,
}

#[derive(Default)]
pub(crate) struct Migration {
    phase: Phase,
    /// Input that came with the images, until it is delivered.
    unread: Vec<(u16, Vec<u8>)>,
    /// The guest's descriptors of served files, until they are restored.
    served: Vec<Placed>,
    /// Orders that arrived during a dump.
    postponed: VecDeque<ToAgent>,
    /// The restored processes, until they run.
    waiting: detach::WaitingRoom,
    /// Why init has vetoed the restore. CRIU returns only the text.
    veto: FirstError,
}

impl Migration {
    pub(crate) fn phase(&self) -> Phase {
        self.phase
    }

    pub(crate) fn is_running(&self) -> bool {
        self.phase == Phase::Running
    }

    pub(crate) fn end(&mut self) {
        self.phase = Phase::Over;
    }

    fn begin_restore(&mut self, unread: Vec<(u16, Vec<u8>)>, served: Vec<Placed>) {
        (self.phase, self.unread, self.served) = (Phase::Restoring, unread, served);
    }

    /// Removes the migrated input of the selected channels.
    fn take_unread(&mut self, is_selected: impl Fn(u16) -> bool) -> Vec<(u16, Vec<u8>)> {
        self.unread.extract_if(.., |(id, _)| is_selected(*id)).collect()
    }

    fn take_served(&mut self) -> Vec<Placed> {
        std::mem::take(&mut self.served)
    }

    fn begin_running(&mut self) {
        self.phase = Phase::Running;
    }

    /// The reason why a dump cannot begin, if any.
    fn dump_obstacle(&self, has_root: bool) -> Option<MoveError> {
        let why = "the first process of the group has exited; the remaining processes stay where they are";
        (!self.is_running() || !has_root).then(|| MoveError::failed(why))
    }

    fn hold(&mut self) {
        self.phase = Phase::Held;
    }

    fn thaw(&mut self) {
        self.phase = Phase::Running;
    }

    fn can_postpone(&self) -> bool {
        self.postponed.len() < MAX_POSTPONED
    }

    fn postpone(&mut self, order: ToAgent) {
        self.postponed.push_back(order);
    }

    /// The next order that a dump has postponed, unless init is about to exit.
    pub(crate) fn next_postponed(&mut self) -> Option<ToAgent> {
        if self.phase == Phase::Over { None } else { self.postponed.pop_front() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_running_guest_with_a_root_can_be_dumped() {
        let mut migration = Migration::default();
        assert!(migration.dump_obstacle(true).is_some());
        migration.begin_running();
        assert!(migration.dump_obstacle(true).is_none());
        assert!(migration.dump_obstacle(false).is_some());
        migration.hold();
        assert!(migration.dump_obstacle(true).is_some());
        migration.thaw();
        assert!(migration.dump_obstacle(true).is_none());
    }

    #[test]
    fn migrated_input_is_delivered_once_and_in_order() {
        let mut migration = Migration::default();
        migration.begin_restore(vec![(1, vec![1]), (2, vec![2]), (1, vec![3])], Vec::new());
        assert_eq!(migration.take_unread(|id| id == 1), [(1, vec![1]), (1, vec![3])]);
        assert_eq!(migration.take_unread(|_| true), [(2, vec![2])]);
    }

    #[test]
    fn postponed_orders_are_bounded_and_dropped_at_the_end() {
        let mut migration = Migration::default();
        migration.postpone(ToAgent::Kill);
        (1..MAX_POSTPONED).for_each(|_| migration.postpone(ToAgent::Pending));
        assert!(!migration.can_postpone());
        assert_eq!(migration.next_postponed(), Some(ToAgent::Kill));
        migration.end();
        assert_eq!(migration.next_postponed(), None);
    }
}
