//! The open files of the guest, as the server knows them.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::{Arc, Mutex};

use mosix_sys::procfs::{self, fdinfo, number, open_flags};

use crate::lock;
use crate::protocol::{Jump, Place};

/// Which description a handle is, once that is known.
#[derive(Debug)]
pub(crate) struct Bound {
    /// Its number in the group.
    pub(crate) file: u16,
    /// The guest opened it anew (`/dev/stdin`): it has a position of its own, and nothing at home ends with it.
    pub(crate) anew: bool,
    /// The agent's copy of the guest's own description, for its position, and to see whether the guest still has it.
    pub(crate) copy: Option<Copy>,
    /// Where the last piece that moved home's position lay, in the guest's count.
    last: (u64, u64),
    /// The position that the kernel is about to replace by home's.
    outdated: Option<u64>,
    /// The thread that has asked for that. Closing its duplicate is no close of the guest's.
    pub(crate) updater: Option<u32>,
}

/// A descriptor of the agent. This process must have none on its own files: at its end it would wait for itself to close them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Copy {
    pub(crate) pid: i32,
    pub(crate) fd: i32,
}

impl Copy {
    /// Read from `/proc`: asked for by lseek(2), it would wait for a read that is under way. `None`: the agent is exiting.
    fn position(self) -> Option<u64> {
        self.info("pos")
    }

    /// The kernel's number of the mount.
    pub(crate) fn mount(self) -> i32 {
        self.info("mnt_id").unwrap_or(-1)
    }

    fn info<T: std::str::FromStr>(self, name: &str) -> Option<T> {
        number(&fdinfo(self.pid, self.fd).ok()?, name)
    }
}

impl Bound {
    pub(crate) fn new(file: u16, anew: bool, copy: Option<Copy>) -> Self {
        let at = copy.and_then(Copy::position).unwrap_or(0);
        Self { file, anew, copy, last: (at, at), outdated: None, updater: None }
    }

    /// Where to read or write for a call at `offset` that moves the position on.
    pub(crate) fn place(&self, offset: u64) -> Place {
        if self.anew { Place::At(offset) } else { Place::Here(jump(self.last, offset)) }
    }

    /// So much was read or written there.
    pub(crate) fn went_on(&mut self, offset: u64, bytes: u64) {
        (self.last, self.outdated) = ((offset, offset + bytes), None);
    }

    /// The guest's position, which home knows, becomes `at`.
    pub(crate) fn follow_home(&mut self, at: u64) {
        (self.outdated, self.last) = (Some(self.last.1).filter(|old| *old != at), (at, at));
    }

    /// Home's position is at the end of the file, which the guest's kernel takes for `end`. A read from there goes on at home's position.
    pub(crate) fn appended(&mut self, end: u64) {
        self.follow_home(end);
    }

    /// Home's position is not where the guest's writes have led it.
    pub(crate) fn lost_track(&mut self) {
        self.last = (u64::MAX, u64::MAX);
    }

    /// What the guest did to its position since: home must hear of it when there is no call that tells. The kernel moves the position on only after our answer
    /// to a call; so if it is where the last piece begins, that may just not have happened, and it counts only if `is_final`.
    pub(crate) fn catch_up(&mut self, is_final: bool) -> Result<Option<Jump>, Unsettled> {
        self.copy.filter(|_| !self.anew).and_then(Copy::position).map_or(Ok(None), |at| self.go_to(at, is_final))
    }

    fn go_to(&mut self, at: u64, is_final: bool) -> Result<Option<Jump>, Unsettled> {
        let (from, end) = self.last;
        if (at == from && from != end || self.outdated == Some(at)) && !is_final {
            return Err(Unsettled);
        }
        (self.last, self.outdated) = ((at, at), None);
        Ok(jump((from, end), at))
    }
}

/// The guest's position is not known yet.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Unsettled;

/// From the end of the last piece to `to`. Others may have moved home's position meanwhile, so the two need not be the same number. Back into the last
/// piece is what a reader does that took too much, and is meant from there (SEEK_CUR); all else is meant from the beginning.
fn jump((from, end): (u64, u64), to: u64) -> Option<Jump> {
    match to {
        _ if to == end => None,
        _ if (from..end).contains(&to) => Some(Jump::By(to.cast_signed() - end.cast_signed())),
        _ => Some(Jump::To(to)),
    }
}

/// A handle of the kernel's.
#[derive(Debug)]
pub(crate) struct Handle {
    /// The file's number.
    pub(crate) node: u16,
    pub(crate) bound: Mutex<Option<Bound>>,
    /// Set once it has been [polled](super::polls).
    pub(crate) notifier: Mutex<Option<fuser::PollNotifier>>,
}

/// All handles, by the number that the kernel got.
#[derive(Debug, Default)]
pub(crate) struct Handles(Mutex<(u64, BTreeMap<u64, Arc<Handle>>)>);

impl Handles {
    pub(crate) fn add(&self, node: u16, bound: Option<Bound>) -> u64 {
        let mut all = lock(&self.0);
        all.0 += 1;
        let number = all.0;
        all.1.insert(number, Arc::new(Handle { node, bound: Mutex::new(bound), notifier: Mutex::default() }));
        number
    }

    pub(crate) fn get(&self, number: u64) -> Option<Arc<Handle>> {
        lock(&self.0).1.get(&number).cloned()
    }

    /// The kernel has let go of it.
    pub(crate) fn remove(&self, number: u64) -> Option<Arc<Handle>> {
        lock(&self.0).1.remove(&number)
    }

    pub(crate) fn all(&self) -> Vec<Arc<Handle>> {
        lock(&self.0).1.values().cloned().collect()
    }
}

/// A descriptor of one of the guest's processes that leads to a file of ours.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Holder {
    pub(crate) node: u16,
    pub(crate) pid: i32,
    pub(crate) fd: i32,
    /// O_RDONLY, O_WRONLY or O_RDWR.
    pub(crate) access: i32,
}

impl Holder {
    /// Flags, with `O_CLOEXEC`, and position.
    pub(crate) fn state(self) -> Option<(u64, u64)> {
        let info = fdinfo(self.pid, self.fd).ok()?;
        Some((open_flags(&info)?.cast_unsigned().into(), number(&info, "pos")?))
    }

    pub(crate) fn has(self, copy: Copy) -> bool {
        mosix_sys::sys::is_same_description((copy.pid, copy.fd), (self.pid, self.fd))
    }
}

/// Who else has files open on the mounts of `copies`. `node_of` knows the files by their inode numbers.
///
/// Only by `fdinfo`: the kernel keeps who reads the links of a process waiting while that is in execve(2), and this may be just what that waits for (it
/// closes files).
pub(crate) fn holders(
    pids: impl Iterator<Item = i32>,
    copies: Vec<Copy>,
    node_of: impl Fn(u64) -> Option<u16>,
) -> impl Iterator<Item = Holder> {
    let mounts: BTreeSet<i32> = copies.iter().map(|copy| copy.mount()).collect();
    let descriptors = |pid| procfs::numbers(&format!("/proc/{pid}/fdinfo")).unwrap_or_default().into_iter().map(move |fd| (pid, fd));
    let pids = (!copies.is_empty()).then_some(pids).into_iter().flatten();
    pids.flat_map(descriptors).filter(move |&(pid, fd)| !copies.contains(&Copy { pid, fd })).filter_map(move |(pid, fd)| {
        let info = fdinfo(pid, fd).ok()?;
        number(&info, "mnt_id").filter(|mount| mounts.contains(mount))?;
        Some(Holder { node: node_of(number(&info, "ino")?)?, pid, fd, access: open_flags(&info).unwrap_or(0) & libc::O_ACCMODE })
    })
}

const NAME: &str = "mosix-home-file-";

/// Name of a file in the file system.
pub(crate) fn name_of(node: u16) -> String {
    format!("{NAME}{node}")
}

/// Whether a descriptor or mapping with this path in `/proc` is of a file that home serves outside its trees.
#[must_use]
pub fn is_served_file(path: &Path) -> bool {
    path.strip_prefix("/").ok().and_then(Path::to_str).and_then(node_of).is_some()
}

/// The file of a name.
pub(crate) fn node_of(name: &str) -> Option<u16> {
    name.strip_prefix(NAME)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_position_that_cannot_be_read_moves_nothing() {
        let mut bound = Bound::new(0, false, Some(Copy { pid: i32::MAX, fd: 3 }));
        bound.went_on(100, 7);
        assert_eq!(bound.catch_up(true), Ok(None));
    }

    #[test]
    fn jumps_are_told_as_they_were_meant() {
        assert_eq!(jump((100, 300), 300), None);
        assert_eq!(jump((100, 300), 120), Some(Jump::By(-180)), "gives back what it did not need");
        assert_eq!(jump((100, 300), 0), Some(Jump::To(0)));
        assert_eq!(jump((100, 300), 500), Some(Jump::To(500)));
        let mut bound = Bound::new(1, false, None);
        bound.went_on(100, 8);
        assert_eq!(bound.go_to(100, false), Err(Unsettled), "the kernel has not moved it on yet");
        assert_eq!(bound.go_to(108, false), Ok(None));
        bound.went_on(108, 8);
        assert_eq!(bound.go_to(108, true), Ok(Some(Jump::By(-8))), "it was moved back");
        bound.follow_home(500);
        assert_eq!((bound.go_to(108, false), bound.go_to(500, false)), (Err(Unsettled), Ok(None)), "home's position is no jump");
        bound.lost_track();
        assert_eq!(bound.place(0), Place::Here(Some(Jump::To(0))));
    }

    #[test]
    fn names_lead_back_to_their_files() {
        assert_eq!(node_of(&name_of(7)), Some(7));
        assert_eq!((node_of("7"), node_of("mosix-home-file-x")), (None, None));
    }
}
