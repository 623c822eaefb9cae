//! Programs in a served tree that only home can execute.
//!
//! The guest's kernel ignores set-user-ID and set-group-ID bits on this file system, and would let a user read an execute-only program through
//! `/proc`. So execve(2) of such a program is passed to a callback before it has any effect.

use std::path::PathBuf;
use std::sync::Arc;

use fuser::{Errno, ReplyOpen};

use super::guest::Guest;
use super::job::Caller;
use crate::holder::requests::{Then, ToJob, Unanswered};
use crate::trees::protocol::{Attributes, Call, User};

/// Called for each such execve(2). It runs in the process of the [`Server`](crate::Server), and must not block.
pub type OnPrivilegedProgram = Arc<dyn Fn(PrivilegedStart) + Send + Sync>;

/// An execve(2) that is not answered yet. Its thread cannot be stopped until it is.
#[derive(Debug)]
pub struct PrivilegedStart {
    /// The calling thread, in the guest's PID namespace.
    pub tid: u32,
    /// The program's absolute path.
    pub path: PathBuf,
    reply: Unanswered,
}

impl PrivilegedStart {
    pub(crate) fn new(tid: u32, path: PathBuf, then: Then) -> Self {
        Self { tid, path, reply: Unanswered::new(then, Err(libc::EIO)) }
    }

    /// Makes the call return `errno`.
    pub fn fail(mut self, errno: i32) {
        self.reply.fail(errno);
    }
}

/// Whether executing the file would change the user's IDs.
pub(super) fn changes_ids(file: &Attributes, user: User) -> bool {
    const SETS_GROUP: u32 = libc::S_ISGID | libc::S_IXGRP;
    file.mode & libc::S_ISUID != 0 && file.uid != user.uid || file.mode & SETS_GROUP == SETS_GROUP && file.gid != user.gid
}

/// Passes an execve(2) to the callback if the user may execute the file, and else fails it.
pub(super) fn refer(guest: &Arc<Guest>, (user, tid): (Caller, u32), node: u64, reply: ReplyOpen) {
    let Ok(file) = guest.place(node, None) else { return reply.error(Errno::EACCES) };
    let job = guest.job(user.job);
    let request = ToJob::PrivilegedProgram { tid: job.thread(tid).unwrap_or(0), path: file.path.clone() };
    guest.call(user, Call::Access { file, mask: libc::X_OK.cast_unsigned() }, move |_, _, allowed| match allowed {
        Ok(_) => job.ask_then(request, Box::new(|result| reply.error(Errno::from_i32(result.err().unwrap_or(libc::EIO))))),
        Err(error) => reply.error(error),
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_bits_that_name_another_user_or_group_change_ids() {
        let changes = |mode, id| changes_ids(&Attributes { mode, uid: id, gid: id, ..Attributes::default() }, User { uid: 7, gid: 7 });
        assert_eq!([0o755, 0o4755, 0o2755, 0o2745].map(|mode| changes(mode, 0)), [false, true, true, false]);
        assert!(!changes(0o6755, 7));
    }
}
