//! The members of a group in the order of kcmp(2), so that a binary search finds out whether another process shares something with any of them.

use nix::errno::Errno;

use super::sys::{Kcmp, order};

/// With fewer members a search saves no calls.
const MIN_MEMBERS: usize = 4;

pub(super) struct Sorted {
    kind: Kcmp,
    /// `None`: there are few members, two of them share the object, or one has exited.
    pids: Option<Vec<i32>>,
}

impl Sorted {
    pub(super) fn new(kind: Kcmp, members: &[i32]) -> Self {
        let insert = |mut pids: Vec<i32>, pid: &i32| {
            pids.insert(search(&pids, *pid, kind).ok()?.err()?, *pid);
            Some(pids)
        };
        Self { kind, pids: (members.len() >= MIN_MEMBERS).then(|| members.iter().try_fold(Vec::new(), insert)).flatten() }
    }

    /// False only if no member but `other` itself has its object. A member that calls execve(2) meanwhile can hide one, but a group is examined
    /// again when it is frozen.
    pub(super) fn may_share(&self, other: i32) -> bool {
        self.pids.as_ref().is_none_or(|pids| search(pids, other, self.kind).map_or(true, |found| found.is_ok_and(|at| pids[at] != other)))
    }
}

fn search(pids: &[i32], wanted: i32, kind: Kcmp) -> Result<Result<usize, usize>, Errno> {
    let mut failure = Ok(());
    let compare =
        |pid: &i32| order(*pid, wanted, kind, 0, 0).inspect_err(|errno| failure = Err(*errno)).unwrap_or(std::cmp::Ordering::Equal);
    let found = pids.binary_search_by(compare);
    failure.map(|()| found)
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn only_a_task_with_the_memory_of_a_member_is_found() {
        let mut children: Vec<_> = (0..12).map(|_| Command::new("cat").stdin(Stdio::piped()).spawn().unwrap()).collect();
        let pids: Vec<i32> = children.iter().map(std::process::Child::id).chain([std::process::id()]).map(u32::cast_signed).collect();
        // A child may keep its parent's memory for a moment after its start.
        while pids[..12].iter().any(|pid| crate::facts::shares_memory(*pid, pids[12])) {}
        let sorted = Sorted::new(Kcmp::Vm, &pids[3..]);
        assert!(!pids.iter().any(|pid| sorted.may_share(*pid)));
        std::thread::scope(|scope| drop(scope.spawn(|| assert!(sorted.may_share(nix::unistd::gettid().as_raw())))));
        children.iter_mut().for_each(|child| drop(child.wait()));
    }
}
