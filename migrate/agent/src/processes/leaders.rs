//! The placeholders for the leaders of the root's session and process group. The restore needs them even if the real leaders have exited, but
//! the guest must not find them in `/proc` then.

use mosix_protocol::agent::Setup;

/// Decides when each placeholder exits.
#[derive(Default)]
pub(crate) struct Leaders(Vec<Leader>);

struct Leader {
    pid: i32,
    has_exited_at_home: bool,
    /// Its exit would orphan the parent's process group, and the kernel would send stopped members SIGHUP.
    outlives_parent: bool,
}

impl Leaders {
    pub(crate) fn new(setup: &Setup) -> Self {
        let Setup { pid, ppid, pgid, sid, .. } = *setup;
        let group = (pgid != sid).then_some((pgid, false));
        // The exit of a session leader would hang up the terminal.
        let session = setup.tty.is_none().then_some((sid, ppid > 1 && pgid != sid && pgid != pid));
        let placeholders = group.into_iter().chain(session).filter(|&(leader, _)| leader > 1 && leader != pid && leader != ppid);
        Self(placeholders.map(|(pid, outlives_parent)| Leader { pid, has_exited_at_home: false, outlives_parent }).collect())
    }

    /// These processes have exited at home.
    pub(super) fn follow_home(&mut self, exited: &[i32]) {
        self.0.iter_mut().for_each(|leader| leader.has_exited_at_home |= exited.contains(&leader.pid));
    }

    /// Removes the placeholders that are to be killed now, and returns their PIDs.
    pub(super) fn take_exited(&mut self, has_parent: bool) -> impl Iterator<Item = i32> {
        self.0.extract_if(.., move |leader| leader.has_exited_at_home && !(leader.outlives_parent && has_parent)).map(|leader| leader.pid)
    }
}
