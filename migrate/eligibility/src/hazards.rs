//! Groups that can be dumped, but might notice a move later. Balancing and draining leave them at home. A user may still move them, unless they
//! have [inexact] state or lack a patch.

use mosix_api::stored::layout::Descriptor;
use mosix_sys::procfs::{self, Stat};
use mosix_sys::seccomp;

use crate::eligible::{Channel, ChannelKind, Plan};
use crate::facts::Facts;
use crate::{batch, inexact, measured};

/// The reasons against an automatic move of a whole group. [`crate::eligible::automatic`] has those of its first process.
#[must_use]
pub fn hazards(plan: &Plan) -> Vec<String> {
    let filtered = plan.others.iter().find(|member| seccomp::own_filters(member.pid) > 0);
    let filtered = filtered.map(|member| format!("process {} has a seccomp filter, so its CPU clocks would restart", member.pid));
    let stopped = plan.others.iter().find(|member| Stat::of_thread(member.pid, member.pid).is_ok_and(|stat| stat.state() == 'T'));
    let stopped = stopped.map(|member| format!("process {} is stopped, which its parent would be told again after a move", member.pid));
    let inexact = inexact::reason_to_stay(&plan.members().map(|member| member.pid).collect::<Vec<_>>());
    let has_posix_lock = |end: &Descriptor| procfs::fdinfo(end.pid, end.fd).is_ok_and(|info| info.contains(" POSIX "));
    let of_channels = plan.channels.iter().find_map(|channel| of_channel(channel, &plan.channels, has_posix_lock));
    let may_restore_mode = |end: &Descriptor| {
        let flags = procfs::fdinfo(end.pid, end.fd).ok().and_then(|info| procfs::open_flags(&info));
        flags.is_some_and(|flags| flags & libc::O_NONBLOCK != 0) && !plan.members().any(|member| is_node_js(member.pid))
    };
    let of_streams = plan.channels.iter().find_map(|channel| of_standard_stream(channel, may_restore_mode));
    let of_batch = plan.members().find_map(|member| of_batch_job(member.pid));
    [of_batch, filtered, of_channels, of_streams, inexact, stopped].into_iter().flatten().collect()
}

/// A further hazard, which depends on whether the configuration `wants_patches`. This reads the programs, and so may wait for a disk.
#[must_use]
pub fn missing_patch(plan: &Plan, wants_patches: bool) -> Option<String> {
    let members: Vec<i32> = plan.members().map(|member| member.pid).collect();
    measured::reason_to_stay(plan.root.pid, &members, wants_patches)
        .or_else(|| wants_patches.then(|| mosix_attributes::patch::obstacle(members))?)
}

fn of_batch_job(pid: i32) -> Option<String> {
    let system = batch::system_of(pid)?;
    Some(format!("process {pid} is in a cgroup of a batch system ({system}), whose limits and accounting would not follow it"))
}

/// Whether a process has no children, sockets, locks or non-blocking descriptors, and is no batch job. It then has no [`hazards`] but those
/// that it has inherited, whatever it shares.
#[must_use]
pub fn is_plain(facts: &Facts) -> bool {
    facts.children.is_empty()
        && batch::system_of(facts.pid).is_none()
        && facts.fds.iter().all(|fd| fd.mode & libc::S_IFMT != libc::S_IFSOCK && fd.flags & libc::O_NONBLOCK == 0 && fd.locks.is_empty())
}

/// Whether the process runs Node.js, which is known to make its standard streams blocking again at its exit.
#[must_use]
pub fn is_node_js(pid: i32) -> bool {
    std::fs::read_link(format!("/proc/{pid}/exe"))
        .is_ok_and(|program| mosix_sys::programs::NODE_JS.iter().any(|name| program.ends_with(name)))
}

/// A guest clears `O_NONBLOCK` only in its own description, so the next command of its shell would get `EAGAIN`.
fn of_standard_stream(channel: &Channel, may_restore_mode: impl Fn(&Descriptor) -> bool) -> Option<String> {
    let is_shared = matches!(channel.kind, ChannelKind::PipeOut { alone: false } | ChannelKind::Served { stream: true, .. });
    let Descriptor { pid, fd } = channel.fds.iter().find(|end| is_shared && end.fd <= libc::STDERR_FILENO && may_restore_mode(end))?;
    Some(format!("fd {fd} of process {pid} is a shared pipe in non-blocking mode, which would remain so for its other users"))
}

/// Whether a thread of this process has a seccomp filter. For a group's first process, [`crate::eligible::automatic`] reports this hazard.
#[must_use]
pub fn is_filtered(facts: &Facts) -> bool {
    facts.threads.iter().any(|thread| thread.seccomp_mode != 0)
}

fn of_channel(channel: &Channel, all: &[Channel], has_posix_lock: impl Fn(&Descriptor) -> bool) -> Option<String> {
    let Descriptor { pid, fd } = *channel.fds.first()?;
    let is_private = || channel.fds.iter().all(|end| end.pid == pid) && all.iter().filter(|other| other.key == channel.key).count() == 1;
    let what = match channel.kind {
        ChannelKind::Datagrams => "is a Unix datagram socket that uses names; a relay would lose its errors and file descriptors",
        // Only the locks of a private, cached description can return from the stub to the process.
        ChannelKind::Served { locks: true, cached, .. } if !(cached && is_private()) && channel.fds.iter().any(has_posix_lock) => {
            "has a POSIX lock that could not return from the stub, because the file is shared, open twice or open for appending"
        }
        _ => return None,
    };
    Some(format!("fd {fd} of process {pid} {what}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn channel(kind: ChannelKind, pids: &[i32]) -> Channel {
        Channel { id: 0, kind, key: "file".into(), external: None, fds: pids.iter().map(|&pid| Descriptor { pid, fd: 3 }).collect() }
    }

    #[test]
    fn only_a_shared_standard_stream_in_non_blocking_mode_is_a_hazard() {
        let is_hazard = |(alone, fd, is_non_blocking)| {
            let pipe = Channel { fds: vec![Descriptor { pid: 7, fd }], ..channel(ChannelKind::PipeOut { alone }, &[]) };
            of_standard_stream(&pipe, |_| is_non_blocking).is_some()
        };
        assert_eq!([(false, 1, true), (true, 1, true), (false, 3, true), (false, 1, false)].map(is_hazard), [true, false, false, false]);
    }

    #[test]
    fn named_datagrams_and_posix_locks_that_cannot_return_are_hazards() {
        let locked = |cached, pids: &[i32]| {
            channel(ChannelKind::Served { stream: false, access: 2, locks: true, cached, write_behind: false }, pids)
        };
        let is_hazard = |all: &[Channel], is_posix| of_channel(&all[0], all, |_| is_posix).is_some();
        assert!(is_hazard(&[channel(ChannelKind::Datagrams, &[7])], false) && !is_hazard(&[channel(ChannelKind::PipeIn, &[7])], true));
        assert!(!is_hazard(&[locked(true, &[7])], true));
        for all in [vec![locked(false, &[7])], vec![locked(true, &[7, 8])], vec![locked(true, &[7]); 2]] {
            assert_eq!([true, false].map(|is_posix| is_hazard(&all, is_posix)), [true, false]);
        }
    }
}
