//! Splits a process with its descendants off a guest, so that it can move while the rest stays.
//!
//! ```text
//! home                                  this node
//! creates a new group:     Part  ---->  checks whether the process can leave; a new agent joins the guest's namespaces
//!                          <----  Part
//! moves that group:        Dump  ---->  as for any hop
//!                          Left  ---->  channels that replace the pipes and sockets between the process and the rest
//!                       Release  ---->  the frozen body becomes a placeholder: a stub in the guest's process tree
//! the process ends:   PartEnded  ---->  the placeholder ends with the same status, which its parent here gets from wait(2)
//!                          <----  PartSignal   a process here has sent it a signal
//! ```
//!
//! For placeholders see [`crate::processes::placeholder`]. Until the release the process fully belongs to the old group, and it returns there if the
//! move fails. Its open descriptors may refer to files, to home through the group's channels, or to the rest of the guest through pipes and
//! sockets. The latter become channels of both groups, which home connects. What a guest at home shares in other ways, home serves in place.
//!
//! A second deputy on the node that the process leaves would be simpler, but would tie the process and all its packets to that node for
//! life.

use std::collections::BTreeSet;
use std::os::fd::AsFd;
use std::rc::Rc;

use anyhow::{Context, Result, anyhow, bail};
use mosix_eligibility::eligible::{Channel, ChannelKind, Member, Plan};
use mosix_eligibility::judging::JudgeError;
use mosix_model::Request;
use mosix_protocol::agent::{Direction, PartSpec, ServedSpec};
use mosix_protocol::clock::Clocks;
use mosix_protocol::local::{FromShim, MoveError};
use mosix_protocol::peer::{Crossing, FromHolder, Offer, Part, PartOrder, Process};
use mosix_runtime::sys::has_ended;
use mosix_sys::procfs::{self, innermost_pid};
use mosix_transfer::failure::classify;
use mosix_wire::frame;
use mosix_wire::tls::Stream;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use tokio::sync::{mpsc, oneshot};

use super::judged::Judged;
use super::origin::{Origin, Whole};
use super::placeholder::PlaceholderEvent;
use crate::Host;
use crate::task::{self, Event};

const GONE: &str = "the group of the process has just moved or exited; try again in a moment";
/// A descriptor counts as shared only after this many examinations. The process is running, and a shell's redirection can replace a shared
/// descriptor by a private one in the middle of one.
const EXAMINATIONS: u32 = 3;
/// Channel number of the terminal.
const TERMINAL: u16 = mosix_home::TERMINAL;

/// Handles home's order to split a process off. Serves the new group until it has left, or has returned to the guest.
pub(crate) async fn run(host: &Rc<Host>, mut stream: Stream, home: String, order: PartOrder) -> Result<()> {
    let whole = {
        let guests = host.guests.borrow();
        let guest = guests.get(&order.whole.group).filter(|guest| guest.stamp == order.whole && guest.info.borrow().home == home);
        guest.map(|guest| guest.events.clone())
    };
    let Some(whole) = whole else { return fail(&mut stream, MoveError::transient(GONE)).await };
    let result = match find(host, &whole, &order, home == host.node.identity.name()).await {
        Ok((part, origin)) => {
            let offer = offer(host, &order, &part, origin.whole());
            let told = frame::write_frame(&mut stream, &FromHolder::Part(Box::new(part))).await;
            if told.is_ok() {
                task::run(host.clone(), Box::new(stream), home, offer, Default::default(), Some(origin)).await;
            }
            told.map_err(anyhow::Error::from)
        }
        Err(error) => fail(&mut stream, classify(&error)).await,
    };
    // A hop of the whole guest may have waited for this.
    let _ = whole.send(PlaceholderEvent::SplitEnded.into()).await;
    result
}

async fn fail(stream: &mut Stream, error: MoveError) -> Result<()> {
    Ok(frame::write_frame(stream, &FromHolder::Failed { error }).await?)
}

async fn find(host: &Host, whole: &mpsc::Sender<Event>, order: &PartOrder, is_at_home: bool) -> Result<(Part, Origin)> {
    let (reply, answer) = oneshot::channel();
    let _ = whole.send(Event::Whole(reply)).await;
    let whole = answer.await.map_err(|_| MoveError::transient(GONE))?;
    let outer =
        whole.freezer.members().into_iter().find(|pid| innermost_pid(*pid) == Some(order.pid)).context("the process has just ended")?;
    let init = whole.init;
    let known = Known::of(&whole, is_at_home);
    let examine = move || {
        let judged = Judged::of(outer, init)?;
        let (keys, crossing) = channels(&judged.plan, &known)?;
        let members = judged.plan.members().map(with_home_pids).collect::<Result<Vec<_>>>()?;
        Ok::<_, SplitError>((judged, keys, crossing, members))
    };
    let is_final = |result: &Result<_, _>| !matches!(result, Err(SplitError::SharedDescriptor(_)));
    let judged = tokio::task::spawn_blocking(move || (1..EXAMINATIONS).map(|_| examine()).find(is_final).unwrap_or_else(examine)).await?;
    match &judged {
        Err(SplitError::Judge(JudgeError::Stays { is_bound: true, program, .. })) => {
            host.node.scheduler.tell(FromShim::Bound { pid: outer, program: Some(program.clone()) });
        }
        Err(SplitError::SharedDescriptor(_)) => host.node.scheduler.tell(FromShim::Bound { pid: outer, program: None }),
        _ => {}
    }
    let (judged, keys, crossing, mut members) = judged.map_err(SplitError::into_inner)?;
    let plan = &judged.plan;
    let pids: Vec<i32> = plan.members().map(|member| member.pid).collect();
    let there = whole.freezer.read_members()?;
    // A process outside the guest's cgroup is frozen for its own move and must not be thawed by this one.
    if pids.iter().any(|pid| !there.contains(pid) && !has_ended(*pid)) {
        bail!(MoveError::transient("a descendant of the process is being moved separately; try again in a moment"));
    }
    let inode = |key: &str| key.strip_prefix("socket:[")?.strip_suffix(']')?.parse::<u32>().ok();
    let sockets: Vec<(u16, u32)> = crossing.iter().filter_map(|crossing| Some((crossing.id, inode(&crossing.key)?))).collect();
    let names = plan.external_terminals().into_iter().chain(sockets.iter().map(|(_, inode)| format!("unix[{inode}]")));
    let in_place = crossing.iter().filter_map(served_in_place).filter(|spec| !spec.stream);
    let external = names.chain(served(&keys, &whole.process).chain(in_place).map(|spec| spec.key)).collect();
    let part = Part { root: members.remove(0), others: members, keys, crossing, needs: whole.needs };
    let others = part.others.iter().map(|member| member.pid).collect();
    // All that was written to a served file is at home before the process leaves.
    let is_pipe = |id: &u16| whole.process.channels.iter().any(|channel| channel.id == *id);
    let outputs = part.keys.iter().map(|(id, _)| *id).filter(is_pipe).collect();
    Ok((part, Origin::new(whole, judged, others, PartSpec { init, external, sockets }, outputs)))
}

/// Why a process cannot be split off.
#[derive(Debug, thiserror::Error)]
enum SplitError {
    /// The process cannot be examined, or is not eligible for a move.
    #[error(transparent)]
    Judge(#[from] JudgeError),
    /// It shares a descriptor with the rest of the guest that no channel can replace.
    #[error("the process shares {0} with other processes of its group: it can move with them, or when it has closed that descriptor")]
    SharedDescriptor(String),
    /// It shares input from home with the rest of the guest.
    #[error(
        "the process shares input from home with other processes of its group: it can move with them, or when it has closed that input"
    )]
    SharedInput,
    #[error(transparent)]
    Other(#[from] anyhow::Error),
}

impl SplitError {
    /// Unwraps the transparent variants, which would hide the type of the error from [`classify`].
    fn into_inner(self) -> anyhow::Error {
        match self {
            Self::Judge(error) => error.into(),
            Self::Other(error) => error,
            own => own.into(),
        }
    }
}

/// Channels with CRIU's names.
type Keys = Vec<(u16, String)>;

/// The group's channels as they were on arrival.
struct Known {
    keys: Keys,
    /// Output pipes, and served files with write-behind.
    outputs: BTreeSet<u16>,
    /// Its own pipes and open files are in the kernel of its home, which can serve them.
    is_at_home: bool,
}

impl Known {
    fn of(whole: &Whole, is_at_home: bool) -> Self {
        let pipes = whole.process.channels.iter().filter(|channel| channel.direction == Direction::Output).map(|channel| channel.id);
        let files = whole.process.served.iter().filter(|file| file.write_behind).map(|file| file.id);
        Self { keys: whole.keys.clone(), outputs: pipes.chain(files).collect(), is_at_home }
    }
}

/// Returns the group's channels that the process uses, and the pipes and sockets that connect it with the rest of the guest. Pipes without
/// data and writers move with the process as they are.
fn channels(plan: &Plan, Known { keys: known, outputs, is_at_home }: &Known) -> Result<(Keys, Vec<Crossing>), SplitError> {
    if plan.has_network {
        return Err(SplitError::SharedDescriptor("a network socket".to_owned()));
    }
    let (mut keys, mut crossing) = (Vec::new(), Vec::new());
    let mut numbers = (0..TERMINAL).filter(|id| known.iter().all(|(other, _)| other != id));
    for channel in &plan.channels {
        // Several channels may have this key: home may use one of them to write the output of earlier split-off processes into the same pipe.
        let mut found = known.iter().filter(|(_, key)| *key == channel.key);
        let is_served_pipe = matches!(channel.kind, ChannelKind::Served { stream: true, .. }) && channel.key.starts_with("pipe:");
        let writes = match channel.kind {
            ChannelKind::Served { write_behind, access, .. } => write_behind || is_served_pipe && access == libc::O_WRONLY,
            kind => matches!(kind, ChannelKind::PipeOut { .. }),
        };
        let common = if writes { found.find(|(id, _)| outputs.contains(id)) } else { found.next() };
        match (common, channel.kind) {
            (Some(common), _) if writes => keys.push(common.clone()),
            _ if is_drained_pipe(channel) => {}
            // `make` gives its stdin only to the first of its parallel jobs; the others can move.
            (Some(_), kind) if kind != ChannelKind::PipeIn => return Err(SplitError::SharedInput),
            (_, kind)
                if *is_at_home && (is_served_pipe || is_plain_file(channel, plan))
                    || matches!(kind, ChannelKind::PipeIn | ChannelKind::PipeOut { .. } | ChannelKind::Socket(_)) =>
            {
                crossing.push(Crossing { id: numbers.next().context("too many channels")?, kind, key: channel.key.clone() });
            }
            _ => return Err(SplitError::SharedDescriptor(channel.external.clone().unwrap_or_else(|| channel.key.clone()))),
        }
    }
    if plan.tty.is_some() {
        keys.extend(known.iter().filter(|(id, _)| *id == TERMINAL).cloned());
    }
    Ok((keys, crossing))
}

/// Home's files among the channels `keys`, under their present names.
fn served<'a>(keys: &'a [(u16, String)], process: &'a Process) -> impl Iterator<Item = ServedSpec> + 'a {
    let key_of = |id: u16| keys.iter().find(|(own, _)| *own == id).map(|(_, key)| key.clone());
    process.served.iter().filter_map(move |spec| Some(ServedSpec { key: key_of(spec.id)?, ..spec.clone() }))
}

/// Whether this is the process's only description of a regular file, and has no locks, which would have to change their owner.
fn is_plain_file(channel: &Channel, plan: &Plan) -> bool {
    matches!(channel.kind, ChannelKind::Served { stream: false, locks: false, cached: false, .. })
        && plan.channels.iter().filter(|other| other.key == channel.key).count() == 1
}

/// A pipe or file that the process shares with the rest of a guest at home, as the workers of a pool do.
fn served_in_place(crossing: &Crossing) -> Option<ServedSpec> {
    let ChannelKind::Served { stream, access, write_behind, .. } = crossing.kind else { return None };
    Some(ServedSpec { id: crossing.id, key: crossing.key.clone(), stream, access, cached: false, write_behind, in_home_tree: false })
}

/// Whether this is the read end of an empty pipe without writers.
fn is_drained_pipe(channel: &Channel) -> bool {
    let reads = matches!(channel.kind, ChannelKind::PipeIn | ChannelKind::Served { stream: true, access: libc::O_RDONLY, .. });
    let Some(end) = channel.fds.first().filter(|_| reads && channel.key.starts_with("pipe:")) else { return false };
    let Ok(pipe) = mosix_sys::sys::fd_of(end.pid, end.fd) else { return false };
    let mut fds = [PollFd::new(pipe.as_fd(), PollFlags::POLLIN)];
    poll(&mut fds, PollTimeout::ZERO).is_ok() && fds[0].revents() == Some(PollFlags::POLLHUP)
}

/// Replaces the pids by those at home, which are the same as in the guest's namespaces.
fn with_home_pids(member: &Member) -> Result<Member> {
    let status = procfs::text(member.pid, "status").context("the process has just ended")?;
    let number = |name| procfs::list::<i32>(procfs::field(&status, name)?).next_back();
    let all = || {
        let (pid, pgid, sid) = (number("NSpid")?, number("NSpgid")?, number("NSsid")?);
        Some(Member { pid, ppid: innermost_pid(member.ppid)?, pgid, sid, ..member.clone() })
    };
    all().ok_or_else(|| anyhow!("process {} has just ended", member.pid))
}

/// Builds the offer that home would send for the split-off group.
fn offer(host: &Host, order: &PartOrder, part: &Part, whole: &Whole) -> Offer {
    let (root, whole_process) = (&part.root, &whole.process);
    let process = Process {
        pid: root.pid,
        ppid: root.ppid,
        pgid: root.pgid,
        sid: root.sid,
        uid: root.uid,
        comm: root.comm.clone(),
        channels: Vec::new(),
        served: served(&part.keys, whole_process).chain(part.crossing.iter().filter_map(served_in_place)).collect(),
        listeners: Vec::new(),
        tty: None,
        network: None,
        work_s: 0.0,
        age_s: 0.0,
        ..whole_process.clone()
    };
    let memory_bytes = std::iter::once(root).chain(&part.others).map(|member| member.memory_bytes).sum();
    let request = Request { id: order.stamp.group, memory_bytes, needs: part.needs, ..whole.request.clone() };
    let source = host.node.identity.name().to_owned();
    Offer { stamp: order.stamp, source, request, process, lease: order.lease, clocks: Clocks::now().with_lead(whole.clocks) }
}
