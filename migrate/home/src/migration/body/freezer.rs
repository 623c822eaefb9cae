//! The freezer cgroup of a body, and the cgroups to which its processes return.

use std::collections::BTreeMap;
use std::path::PathBuf;

use antidote::Mutex;
use anyhow::{Context, Result, bail};
use mosix_commit::Record;
use mosix_config::CgroupRoots;
use mosix_criu::freezer::Freezer;
use mosix_eligibility::facts::descendants;
use mosix_protocol::local::MoveError;
use mosix_runtime::Node;
use mosix_runtime::cgroups::{Membership, Mounts, Occupant, remove_in_background};
use mosix_runtime::sys::has_ended;
use mosix_sys::cgroup::Cgroup;

pub(super) struct BodyFreezer {
    /// Root of the process tree.
    pid: i32,
    pub(super) dir: PathBuf,
    roots: CgroupRoots,
    pub(super) dump_cgroups: Vec<PathBuf>,
    /// Cgroups of the root before it entered the freezer, and those of other processes if different.
    membership: Membership,
    others: Mutex<BTreeMap<i32, Membership>>,
    /// Occupants of the cgroups that must not become empty while the processes are in the freezer.
    occupants: Mutex<BTreeMap<PathBuf, Occupant>>,
}

impl BodyFreezer {
    /// Notes the cgroups of `pid`. The freezer does not exist yet.
    pub(super) fn new(node: &Node, pid: i32, group: u64) -> Self {
        let dir = node.cgroups.home.join(format!("home-{group:x}"));
        let dump_cgroups = node.config.node.dump_cgroups.clone();
        let membership = Membership::of(pid).touched_by(dump_cgroups.iter().chain([&dir]), &Mounts::read());
        Self { pid, dir, roots: node.cgroups.clone(), dump_cgroups, membership, others: Mutex::default(), occupants: Mutex::default() }
    }

    /// Marks the freezer with a record of the commit protocol. Recovery after a crash thaws the body unless it is marked as committed.
    pub(super) fn record(&self, record: Record) -> Result<()> {
        let freezer = Freezer::known(&self.dir);
        let marked = match record {
            Record::Committed => freezer.set_committed(true),
            Record::Aborted => freezer.set_committed(false),
            // The processes are stubs, and have left the freezer.
            Record::Done => Ok(()),
        };
        marked.with_context(|| format!("cannot mark the cgroup {}", self.dir.display()))
    }

    /// Thaws the processes, and returns them to their own cgroups.
    pub(super) fn thaw(&self) -> Result<()> {
        // Restore the cgroups first: the process must not run without its quota.
        self.membership_without_freezer();
        if self.dir.exists() {
            Freezer::known(&self.dir).thaw()?;
        }
        self.put_back();
        Ok(())
    }

    /// Moves the whole tree into the freezer. Processes forked meanwhile start in it, unless their parent is not in it yet.
    ///
    /// `stubs` are the stubs in the tree.
    pub(super) fn enter(&self, freezer: &Freezer, stubs: &[i32]) -> Result<()> {
        /// Limit of rounds: a tree that forks faster than this is not caught.
        const MAX_ROUNDS: usize = 16;
        // Another shim may be about to move a part of the tree. The second one to take this lock gives up.
        let turn = Cgroup::new(&self.roots.guests).lock_file().and_then(|file| file.lock().map(|()| file));
        let _turn = turn.with_context(|| format!("cannot lock the cgroup {}", self.roots.guests.display()))?;
        // CRIU needs the kernel's own files. `mosixd` mounts no overlays while the lock is held, nor in a freezer.
        stubs.iter().copied().for_each(mosix_sys::procfs::remove_overlays);
        let touched: Vec<PathBuf> = self.dump_cgroups.iter().cloned().chain([self.dir.clone()]).collect();
        for _ in 0..MAX_ROUNDS {
            // In this order: a child that is forked inside the freezer meanwhile must not count as new.
            let (tree, inside) = (descendants(self.pid)?, freezer.members());
            let new: Vec<i32> = tree.into_iter().filter(|pid| !inside.contains(pid) && !has_ended(*pid)).collect();
            if new.is_empty() {
                return Ok(());
            }
            for pid in new {
                let membership = Membership::of(pid);
                // fork(2) lists a child in its parent before its cgroup.
                if membership.is_within(&self.dir) {
                    continue;
                }
                let is_saved = membership.watched().any(|dir| dir.to_string_lossy().contains(mosix_criu::freezer::JOB_PREFIX));
                if is_saved || self.roots.all().into_iter().any(|root| membership.is_within(root)) {
                    bail!(MoveError::transient(format!("PID {pid} of the process tree is being moved separately; try again in a moment")));
                }
                let membership = membership.touched_by(touched.iter(), &Mounts::read());
                self.occupy(&membership)?;
                self.others.lock().insert(pid, membership);
                freezer.enter(pid).or_else(|error| if pid != self.pid && has_ended(pid) { Ok(()) } else { Err(error) })?;
            }
        }
        bail!(MoveError::transient("the process tree grows faster than it can be frozen; try again"))
    }

    /// Keeps cgroups from becoming empty when their processes leave them for the freezer.
    fn occupy(&self, membership: &Membership) -> Result<()> {
        let mut occupants = self.occupants.lock();
        for dir in membership.watched() {
            if !occupants.contains_key(dir) {
                let occupant = Occupant::of(dir).with_context(|| format!("the cgroup {} would be empty during the move", dir.display()))?;
                occupants.insert(dir.clone(), occupant);
            }
        }
        Ok(())
    }

    fn membership_of(&self, pid: i32) -> Membership {
        self.others.lock().get(&pid).unwrap_or(&self.membership).clone()
    }

    fn membership_without_freezer(&self) {
        // A process may leave the freezer only when it is thawed, so the other hierarchies come first.
        if !self.dump_cgroups.is_empty() {
            let mounts = Mounts::read();
            let put_back = |pid: i32| self.membership_of(pid).touched_by(self.dump_cgroups.iter(), &mounts).restore(pid);
            self.held_pids().into_iter().for_each(put_back);
        }
    }

    /// The tree, including processes started since it entered the freezer.
    pub(super) fn held_pids(&self) -> Vec<i32> {
        Freezer::known(&self.dir).members()
    }

    /// Returns the processes to their own cgroups, and removes the freezer.
    pub(super) fn put_back(&self) {
        /// Each round only has to move processes forked during the previous one.
        const MAX_ROUNDS: usize = 8;
        for _ in 0..MAX_ROUNDS {
            let pids = self.held_pids();
            if pids.is_empty() {
                break;
            }
            pids.into_iter().for_each(|pid| self.membership_of(pid).restore(pid));
        }
        self.occupants.lock().clear();
        self.remove();
    }

    /// Removes the freezer, if it still exists, once it is empty: killed processes take a while to exit.
    pub(super) fn remove(&self) {
        if self.dir.exists() {
            // Nobody waits for this: the next deputy of this process has another group number.
            remove_in_background(vec![Freezer::known(&self.dir)]);
        }
    }
}
