//! What connects a job with its machine. A keeper takes over its terminal and standard streams, and files are opened again by path. Any other
//! connection refuses the job, unless it is one of its [`links`](crate::links).

mod files;
mod temporary;
mod writable;

use std::collections::BTreeSet;

use anyhow::{Context, Result, bail, ensure};
use mosix_api::jobs::Stream;
use mosix_api::stored::layout::{Descriptor, End, Layout};
use mosix_eligibility::eligible::{Channel, ChannelKind, Plan};
use mosix_eligibility::facts::{Fd, Group};
use mosix_model::Features;
use mosix_protocol::local::MoveError;
use mosix_sys::procfs::{self, Stat};
use mosix_sys::sys::fd_of;

pub use self::files::{add_temporary_files, expect_shared};
pub(crate) use self::files::{expect_as_saved, is_volatile, misses_file_below, volatile};
pub use self::writable::add_writable_directories;
use crate::rights::Rights;
use crate::store::{self, Folder};

/// In the image directory.
pub(crate) const FILE: &str = "layout.json";
/// These have the descriptors of their command, and only wait for it.
const WRAPPERS: [&str; 3] = ["sudo", "su", "runuser"];

/// Of a saved job.
pub fn load(folder: &Folder) -> Result<Layout> {
    store::load(&folder.images().join(FILE))?.with_context(|| format!("{} is missing or incomplete", folder.images().display()))
}

/// When the archives of a saved job were complete.
pub fn time_ms(folder: &Folder) -> Result<u64> {
    let written = std::fs::metadata(folder.images().join(FILE))?.modified()?;
    Ok(written.duration_since(std::time::UNIX_EPOCH)?.as_millis().try_into()?)
}

pub(crate) fn describe(plan: &Plan, group: &Group, is_held: bool) -> Result<Layout> {
    let members: BTreeSet<i32> = plan.members().map(|member| member.pid).collect();
    let mut ends: Vec<End> =
        plan.tty.iter().map(|tty| End { stream: Stream::Terminal, keys: plan.external_terminals(), fds: tty.fds.clone() }).collect();
    for channel in &plan.channels {
        let Some(at) = channel.fds.iter().min_by_key(|at| at.fd) else { continue };
        let fd = group.members().filter(|member| member.pid == at.pid).flat_map(|member| &member.fds).find(|fd| fd.fd == at.fd);
        let fd = fd.context(MoveError::transient("a process of the job has just exited"))?;
        // A running job may have given the other end to a child that came and went during the examination.
        if !is_held && fd.link.starts_with("pipe:[") && fd.holders.iter().all(|holder| members.contains(&holder.pid)) {
            continue;
        }
        let stream =
            stream_of(channel, (at.pid, fd), &members, &ends).with_context(|| format!("descriptor {} of process {}", at.fd, at.pid))?;
        ends.extend(stream.map(|stream| End { stream, keys: vec![channel.key.clone()], fds: channel.fds.clone() }));
    }
    expect_self_contained(group, &members, &ends)?;
    Ok(Layout {
        uid: plan.root.uid,
        gid: plan.root.gid,
        pids: members.iter().flat_map(|pid| procfs::threads(*pid).unwrap_or_default()).chain(group.ended.iter().copied()).collect(),
        memory_bytes: plan.memory_bytes(),
        files: files::used_by(group),
        has_network: plan.has_network || plan.channels.iter().any(is_bound_to_node),
        boot: crate::store::kernel_boot(),
        features: Features::default(),
        archives: Vec::new(),
        leads_session: plan.root.sid == plan.root.pid,
        ends,
    })
}

/// Runs `work` on a thread with the job's user and group.
pub(crate) fn as_user<T: Send>(layout: &Layout, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    crate::copy::User::new((layout.uid, layout.gid), None).run(work)
}

/// Whether no process of this node has one of its PIDs.
pub fn are_pids_free(layout: &Layout) -> bool {
    let groups: BTreeSet<i32> = procfs::pids()
        .unwrap_or_default()
        .into_iter()
        .filter_map(|pid| Stat::of_thread(pid, pid).ok())
        .flat_map(|it| [it.pgid(), it.session()])
        .flatten()
        .collect();
    !layout.pids.iter().any(|pid| groups.contains(pid) || std::fs::exists(format!("/proc/{pid}")).unwrap_or(true))
}

/// `None` if CRIU restores it by itself.
fn stream_of(channel: &Channel, (pid, fd): (i32, &Fd), members: &BTreeSet<i32>, known: &[End]) -> Result<Option<Stream>> {
    let others: Vec<_> = fd.holders.iter().filter(|holder| !members.contains(&holder.pid)).collect();
    let is_pipe = fd.link.starts_with("pipe:[");
    let reads = fd.flags & libc::O_ACCMODE == libc::O_RDONLY;
    // A shell keeps its own streams at higher numbers while it redirects those of a command.
    let candidates: &[Stream] = match channel.kind {
        _ if is_pipe && !has_other_end(pid, fd.fd)? => return Ok(None),
        _ if is_pipe && reads => {
            let is_kept = others.iter().any(|holder| holder.writes && Stat::read(holder.pid).is_ok_and(|stat| stat.name() == crate::NAME));
            ensure!(is_kept || rustix::io::ioctl_fionread(fd_of(pid, fd.fd)?)? == 0, "a process outside the job is sending it input");
            &[Stream::Stdin]
        }
        ChannelKind::Served { stream: false, .. } if fd.links > 0 => {
            // The job gets a description of its own, so the other process would continue at the old offset.
            if let Some(user) = outside_sharer(fd, members).filter(|_| fd.flags & libc::O_APPEND == 0) {
                bail!("it shares its offset in {} with {user}, which is not part of the job", fd.link);
            }
            return Ok(None);
        }
        ChannelKind::Served { stream: false, .. } if ![1, 2].contains(&fd.fd) => bail!("it shares the deleted file {}", fd.link),
        ChannelKind::Served { stream: true, .. } if fd.leads_there => return Ok(None),
        ChannelKind::Served { stream: true, .. } if !is_pipe => bail!("{} is a FIFO, whose other end cannot come along", fd.link),
        ChannelKind::PipeOut { .. } | ChannelKind::Served { .. } if fd.fd == 2 => &[Stream::Stderr, Stream::Stdout],
        ChannelKind::PipeOut { .. } | ChannelKind::Served { .. } => &[Stream::Stdout, Stream::Stderr],
        ChannelKind::Listener(_) | ChannelKind::Socket(libc::SOCK_STREAM) if others.is_empty() => return Ok(None),
        _ => bail!("it is a Unix socket that processes outside the job use"),
    };
    let is_standard = !(3..10).contains(&fd.fd) && known.iter().all(|end| !end.keys.contains(&channel.key));
    let free = candidates.iter().find(|stream| is_standard && known.iter().all(|end| end.stream != **stream));
    free.map(|stream| Some(*stream)).context("it is a pipe to a process outside the job, and not a standard stream")
}

/// The name of a process outside the job that uses the same open file description.
fn outside_sharer(fd: &Fd, members: &BTreeSet<i32>) -> Option<String> {
    let others = fd.holders.iter().filter(|holder| holder.same_description && !members.contains(&holder.pid));
    others.filter_map(|holder| Some(Stat::read(holder.pid).ok()?.name().to_owned())).find(|name| !WRAPPERS.contains(&name.as_str()))
}

fn is_bound_to_node(channel: &Channel) -> bool {
    let is_fifo = matches!(channel.kind, ChannelKind::Served { stream: true, .. }) && channel.external.is_some();
    is_fifo || matches!(channel.kind, ChannelKind::Listener(_) | ChannelKind::Socket(_))
}

fn has_other_end(pid: i32, fd: i32) -> Result<bool> {
    use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
    let pipe = fd_of(pid, fd).context(MoveError::transient("it has just been closed"))?;
    Ok(poll(&mut [PollFd::new(std::os::fd::AsFd::as_fd(&pipe), PollFlags::empty())], PollTimeout::ZERO)? == 0)
}

fn expect_self_contained(group: &Group, members: &BTreeSet<i32>, ends: &[End]) -> Result<()> {
    let (uid, rights) = (group.root.uids[0], Rights::of(group.root.uids[0]));
    for member in group.members() {
        let pid = member.pid;
        ensure!(member.uids.iter().all(|id| *id == uid), "process {pid} ({}) of the job runs as another user", member.comm);
        for map in member.maps.iter().filter(|map| map.shared && map.writable && (map.links == 0 || map.is_deleted())) {
            let is_own = map.links == 0 && map.holders.iter().all(|holder| members.contains(holder));
            let has_name = crate::links::semaphores::name_of(map).is_some();
            ensure!(is_own || has_name, "process {pid} ({}) has mapped {}, which other processes share or can open", member.comm, map.name);
        }
        // The other process would keep the lock, and the job could not take it again.
        for fd in member.fds.iter().filter(|fd| fd.locks.iter().any(|lock| !lock.contains("POSIX"))) {
            if let Some(other) = outside_sharer(fd, members) {
                bail!("process {pid} ({}) shares its lock on {} with {other}, which is not part of the job", member.comm, fd.link);
            }
        }
        for fd in member.fds.iter().filter(|fd| uid != 0 && fd.mode & libc::S_IROTH == 0 && fd.link.starts_with("/proc/")) {
            let is_of_relative = members.iter().any(|other| *other != pid && crate::rights::describes(fd.link.as_ref(), *other));
            ensure!(!is_of_relative, "process {pid} ({}) has opened {}, a private file of another process", member.comm, fd.link);
        }
        let by_path = member.fds.iter().filter(|fd| !ends.iter().any(|end| end.fds.contains(&Descriptor { pid, fd: fd.fd })));
        rights.of_running(pid).expect(pid, &by_path.map(|fd| fd.fd.cast_unsigned()).collect::<Vec<_>>())?;
    }
    Ok(())
}
