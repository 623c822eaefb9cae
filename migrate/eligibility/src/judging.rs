//! Decides whether a process can move: collects facts, removes what MOSIX's own programs hold, and judges the rest by [`crate::eligible`].

use std::collections::{BTreeMap, BTreeSet};

use crate::eligible::{Channel, ChannelKind, Plan, Refusal, Verdict, as_saved, judge_again};
use crate::facts::{self, Facts, FactsError, Group, Own};
use crate::in_progress::{passed_descriptor, unfinished_call};

/// Maximum number of a guest's mounts for served descriptors. Each has its threads, and keeps the device number of one of home's.
pub const MAX_SERVED_MOUNTS: usize = 6;

/// Why a process cannot be moved.
#[derive(Debug, thiserror::Error)]
pub enum JudgeError {
    /// The process cannot be examined.
    #[error(transparent)]
    Facts(#[from] FactsError),
    /// The process has to stay.
    #[error("{program} (process {pid}) stays here: {reasons}")]
    Stays {
        /// First process of the group.
        pid: i32,
        /// Its program at the time of the examination.
        program: String,
        /// Reasons, as text.
        reasons: String,
        /// The process can move together with its parent.
        is_bound: bool,
        /// It is just starting a program, and can move when that is done.
        is_brief: bool,
        /// Another examination may soon have another result.
        is_transient: bool,
    },
}

/// Whether this is the name of a MOSIX program or CRIU. These never move and do not count as load.
#[must_use]
pub fn is_ours(comm: &str) -> bool {
    comm.starts_with("mosix") || comm == "criu"
}

/// PID of the parent.
#[must_use]
pub fn parent_of(pid: i32) -> Option<i32> {
    mosix_sys::procfs::Stat::read(pid).ok()?.ppid()
}

/// Removes `stubs`, which represent processes that are elsewhere, from a group.
pub fn leave_out_stubs(group: &mut Group, stubs: &BTreeSet<i32>) {
    group.others.retain(|member| !stubs.contains(&member.pid));
    group.members_mut().for_each(|member| member.children.retain(|child| !stubs.contains(child)));
}

/// Judges a local process of this home with all its descendants except `stubs`. The returned facts are those of the process itself.
/// `before` are the channels of an earlier plan.
///
/// This takes milliseconds. On a busy machine it can take seconds, since the kernel blocks readers of a process that is mapping memory.
///
/// # Errors
/// The process has to stay, or has ended.
pub fn judge_process(pid: i32, stubs: &BTreeSet<i32>, before: &[Channel]) -> Result<(Plan, Facts), JudgeError> {
    judge_by(pid, &Own::for_process(pid)?, stubs, before, |group| obstacle(group)).and_then(with_few_mounts)
}

/// The same before a move. Has the processes also tell what nobody else can find out ([`Group::ask`]).
///
/// # Errors
/// As [`judge_process`].
pub fn judge_closely(pid: i32, stubs: &BTreeSet<i32>, before: &[Channel]) -> Result<(Plan, Facts), JudgeError> {
    judge_by(pid, &Own::collect(&[])?, stubs, before, |group| {
        let found = obstacle(group);
        // Asking stops the processes.
        if found.is_none() {
            group.ask();
        }
        found
    })
    .and_then(with_few_mounts)
}

/// Why a process cannot leave with its served descriptors: see [`MAX_SERVED_MOUNTS`].
#[must_use]
pub fn too_many_mounts(plan: &Plan) -> Option<String> {
    let files = plan.channels.iter().filter(|channel| matches!(channel.kind, ChannelKind::Served { stream: false, .. }));
    let mounts: BTreeSet<&str> = files.filter_map(|channel| channel.external.as_ref()?.split(':').next()).collect();
    (mounts.len() > MAX_SERVED_MOUNTS)
        .then(|| format!("its locked or shared files are on more than {MAX_SERVED_MOUNTS} file systems, and would change device numbers"))
}

fn with_few_mounts((plan, facts): (Plan, Facts)) -> Result<(Plan, Facts), JudgeError> {
    let Some(reasons) = too_many_mounts(&plan) else { return Ok((plan, facts)) };
    Err(JudgeError::Stays { pid: facts.pid, program: facts.comm, reasons, is_bound: false, is_brief: false, is_transient: false })
}

fn obstacle(group: &Group) -> Option<String> {
    unfinished_call(group.members().map(|member| member.pid)).or_else(|| passed_descriptor(group))
}

/// The same for a group that is held, and therefore traced, by our CRIU.
///
/// # Errors
/// As [`judge_process`].
pub fn judge_held(pid: i32, stubs: &BTreeSet<i32>, before: &[Channel]) -> Result<(Plan, Facts), JudgeError> {
    judge_by(pid, &Own::collect(&[])?, stubs, before, |group| {
        ignore_tracer(group);
        passed_descriptor(group)
    })
}

/// Judges the trees of a job as one group. If it `is_held`, our CRIU traces it.
///
/// # Errors
/// As [`judge_process`].
pub fn judge_job(first: i32, others: &[i32], is_held: bool) -> Result<(Plan, Group), JudgeError> {
    let mut group = facts::collect_trees(first, others, is_our_process, &BTreeSet::new())?;
    forget_our_own(&mut group, &BTreeSet::new(), false);
    if is_held {
        ignore_tracer(&mut group);
    }
    let obstacle = if is_held { passed_descriptor(&group) } else { obstacle(&group) };
    conclude(as_saved(&group), &Own::collect(&[])?, &[], obstacle).map(|(plan, _)| (plan, group))
}

fn ignore_tracer(group: &mut Group) {
    group.members_mut().for_each(untrace);
}

fn untrace(member: &mut facts::Facts) {
    member.state = if member.state == 't' { 'S' } else { member.state };
    member.threads.iter_mut().for_each(|thread| thread.tracer_pid = 0);
}

/// Forgets the tracers that belong to a move in progress, for an explanation.
pub fn ignore_tracers_of_moves(group: &mut Group) {
    group.members_mut().filter(|member| member.threads.iter().all(|it| it.tracer_pid == 0 || it.is_tracer_ours)).for_each(untrace);
}

/// Judges a process of a guest whose namespaces are those of `init`. Both PIDs are this node's.
///
/// # Errors
/// As [`judge_process`].
pub fn judge_guest(pid: i32, init: i32) -> Result<Plan, JudgeError> {
    judge_guest_after(pid, init, |_| ())
}

/// The same while our CRIU holds the process.
///
/// # Errors
/// As [`judge_process`].
pub fn judge_held_guest(pid: i32, init: i32) -> Result<Plan, JudgeError> {
    judge_guest_after(pid, init, ignore_tracer)
}

fn judge_guest_after(pid: i32, init: i32, adjust: fn(&mut Group)) -> Result<Plan, JudgeError> {
    let prepare = |group: &mut Group| {
        adjust(group);
        append_by_path(group);
        passed_descriptor(group)
    };
    judge_by(pid, &Own::beside(init, &[])?, &BTreeSet::new(), &[], prepare).map(|(plan, _)| plan)
}

/// Home does not have the open files of a guest. Files opened for appending can be reopened by path, even if other processes share the open
/// file; on NFS, lines may then be lost.
fn append_by_path(group: &mut Group) {
    let appends = |fd: &&mut facts::Fd| fd.flags & (libc::O_ACCMODE | libc::O_APPEND) == libc::O_WRONLY | libc::O_APPEND;
    group.members_mut().flat_map(|member| member.fds.iter_mut().filter(appends)).for_each(|fd| fd.holders.clear());
}

/// The processes of a running group are read one after the other. A connection between two of them that is made or closed meanwhile has only
/// one end in the facts, and seems to lead outside. So new connections of a group that listens count only if two looks in a row find them.
///
/// `but` may change the facts, and return a passing reason to stay.
fn judge_by(
    pid: i32,
    own: &Own,
    stubs: &BTreeSet<i32>,
    before: &[Channel],
    but: impl Fn(&mut Group) -> Option<String>,
) -> Result<(Plan, Facts), JudgeError> {
    confirmed(|| judge_once(pid, own, stubs, before, &but), |(plan, _)| new_connections(&plan.channels, before))
}

/// Looks until nothing is `doubtful` that the previous look has not found as well.
fn confirmed<T, E>(mut look: impl FnMut() -> Result<T, E>, doubtful: impl Fn(&T) -> BTreeSet<String>) -> Result<T, E> {
    /// Maximum number of further looks.
    const MAX_LOOKS: usize = 8;
    let (mut found, mut previous) = (look()?, BTreeSet::new());
    for _ in 0..MAX_LOOKS {
        let now = doubtful(&found);
        if now.is_subset(&previous) {
            break;
        }
        (found, previous) = (look()?, now);
    }
    Ok(found)
}

/// Keys of the Unix connections that are not among `before`; none unless the group listens.
fn new_connections(channels: &[Channel], before: &[Channel]) -> BTreeSet<String> {
    let listens = channels.iter().any(|channel| matches!(channel.kind, ChannelKind::Listener(_)));
    let connections = channels.iter().filter(|channel| listens && matches!(channel.kind, ChannelKind::Socket(_)));
    connections.filter(|channel| before.iter().all(|known| known.key != channel.key)).map(|channel| channel.key.clone()).collect()
}

fn judge_once(
    pid: i32,
    own: &Own,
    stubs: &BTreeSet<i32>,
    before: &[Channel],
    but: impl FnOnce(&mut Group) -> Option<String>,
) -> Result<(Plan, Facts), JudgeError> {
    let is_guest = own.namespaces.0.get("pid").is_some_and(|namespace| !is_own_pid_namespace(namespace));
    let mut group = if is_guest { facts::collect_group(pid)? } else { facts::collect_trees(pid, &[], is_our_process, stubs)? };
    leave_out_stubs(&mut group, stubs);
    forget_our_own(&mut group, stubs, is_guest);
    let obstacle = but(&mut group).or_else(|| crate::outsiders::shared_file(&group));
    if let Some(reasons) = admit_for_move(&mut group, own) {
        return Err(JudgeError::Stays { pid, program: group.root.comm, reasons, is_bound: false, is_brief: false, is_transient: false });
    }
    let (mut plan, group) = conclude(group, own, before, obstacle)?;
    if !is_guest {
        crate::closed_pipes::leave_out(&mut plan, before);
    }
    let Some(reasons) = group.members().find_map(seccomp_conflict) else { return Ok((plan, group.root)) };
    Err(JudgeError::Stays { pid, program: group.root.comm, reasons, is_bound: false, is_brief: false, is_transient: false })
}

/// Removes from the facts what can move but cannot be saved, because only an agent recreates it: a container, and a polled io_uring. Returns the
/// reason if the group's container cannot move.
pub fn admit_for_move(group: &mut Group, own: &Own) -> Option<String> {
    group.members_mut().for_each(crate::io_uring::admit_polled);
    crate::container::admit(group, own)
}

/// Why the seccomp modes of a process forbid a move: all threads of a guest get a filter.
#[must_use]
pub fn seccomp_conflict(member: &Facts) -> Option<String> {
    let has = |mode: u32| member.threads.iter().any(|thread| thread.seccomp_mode == mode);
    let what = match [libc::SECCOMP_MODE_STRICT, libc::SECCOMP_MODE_FILTER, libc::SECCOMP_MODE_DISABLED].map(has) {
        [true, ..] => "is in the strict mode of seccomp, which excludes the filter of a guest",
        [_, true, true] => "has seccomp filters in only some of its threads, so it could not be rebuilt at home",
        _ => return None,
    };
    Some(format!("process {} {what}", member.pid))
}

fn conclude(group: Group, own: &Own, before: &[Channel], obstacle: Option<String>) -> Result<(Plan, Group), JudgeError> {
    let pid = group.root.pid;
    match judge_again(&group, own, before) {
        Verdict::Movable(plan) => match obstacle {
            None => Ok((plan, group)),
            Some(reasons) => {
                Err(JudgeError::Stays { pid, program: group.root.comm, reasons, is_bound: false, is_brief: false, is_transient: true })
            }
        },
        Verdict::Stays(refusals) => {
            let reasons: Vec<String> = refusals.iter().map(ToString::to_string).collect();
            let is_bound = refusals.iter().all(Refusal::is_for_the_parent);
            let is_brief = refusals.iter().all(Refusal::is_brief);
            let is_transient = refusals.iter().any(Refusal::is_transient);
            Err(JudgeError::Stays { pid, program: group.root.comm, reasons: reasons.join("; "), is_bound, is_brief, is_transient })
        }
    }
}

/// Removes holders that do not count as foreign: MOSIX's own programs, which copy descriptors for a move or an examination; their children
/// that have not yet called execve(2); and processes that the tree started during the examination.
///
/// For a guest a shim does count: it may serve the descriptor to a process that was split off.
fn forget_our_own(group: &mut Group, stubs: &BTreeSet<i32>, is_guest: bool) {
    let is_our_process = |pid: i32| !is_guest && is_our_process(pid);
    let root = group.root.pid;
    let members: BTreeSet<i32> = group.members().map(|member| member.pid).collect();
    // The holders of a terminal or a log have most of their ancestors in common.
    let (is_our_process, parent_of) = (memoized(is_our_process), memoized(parent_of));
    let is_other = |pid: i32| {
        members.contains(&pid)
            || stubs.contains(&pid)
            || !is_our_process(pid) && !parent_of(pid).is_some_and(&is_our_process) && !descends_from(pid, root, &parent_of)
    };
    for member in group.members_mut() {
        for fd in &mut member.fds {
            fd.holders.retain(|holder| is_other(holder.pid));
            fd.inode_holders.retain(|holder| is_other(*holder));
            fd.writers.retain(|writer| is_other(*writer));
        }
        // A shim holds a semaphore for the guests that use it.
        member.maps.iter_mut().filter(|map| !map.is_servable()).for_each(|map| map.holders.retain(|holder| is_other(*holder)));
    }
}

fn memoized<T: Copy>(read: impl Fn(i32) -> T) -> impl Fn(i32) -> T {
    let known = std::cell::RefCell::new(BTreeMap::new());
    move |pid| *known.borrow_mut().entry(pid).or_insert_with(|| read(pid))
}

fn is_own_pid_namespace(name: &str) -> bool {
    std::fs::read_link("/proc/self/ns/pid").is_ok_and(|own| own.as_os_str() == name)
}

/// Whether the process is a MOSIX program that copies descriptors. It must belong to root, since any user can give a program the same name.
fn is_our_process(pid: i32) -> bool {
    use std::os::unix::fs::MetadataExt;
    let is_named_so = mosix_sys::procfs::text(pid, "comm").is_ok_and(|comm| ["mosixd", "mosix-shim"].contains(&comm.trim_end()));
    is_named_so && std::fs::metadata(format!("/proc/{pid}")).is_ok_and(|process| process.uid() == 0)
}

/// Whether a process is `root` or one of its descendants, or has ended.
fn descends_from(mut pid: i32, root: i32, parent_of: impl Fn(i32) -> Option<i32>) -> bool {
    while pid > 1 && pid != root {
        let Some(parent) = parent_of(pid) else { return true };
        pid = parent;
    }
    pid == root
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_connection_counts_if_two_looks_find_it() {
        let result = |looks: &[&'static str]| {
            let mut looks = looks.iter().copied();
            confirmed(|| looks.next().ok_or("one look too many"), |keys| keys.chars().map(String::from).collect())
        };
        assert_eq!(result(&[""]), Ok(""));
        assert_eq!(result(&["a", ""]), Ok(""));
        assert_eq!(result(&["a", "ab", "a"]), Ok("a"));
        assert_eq!(result(&["a", "b", "c", "d", "e", "f", "g", "h", "i"]), Ok("i"), "the looks are bounded");
    }
}
