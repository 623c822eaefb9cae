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
//! sockets. The latter become channels of both groups, which home connects.
//!
//! A second deputy on the node that the process leaves would be simpler, but would tie the process and all its packets to that node for
//! life.

use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use mosix_attributes::carried::Group;
use mosix_criu::freezer::{Freezer, enter_or_gone};
use mosix_criu::images::signals::{Signals, signals};
use mosix_eligibility::eligible::{Channel, ChannelKind, Member, Plan};
use mosix_eligibility::facts::descendants;
use mosix_eligibility::judging::{JudgeError, judge_guest};
use mosix_files::protocol::WRITE_BEHIND;
use mosix_model::{Features, Request};
use mosix_protocol::agent::{ChannelSpec, ClockOffsets, Direction, PartSpec, ServedSpec};
use mosix_protocol::clock::Clocks;
use mosix_protocol::local::FromShim;
use mosix_protocol::peer::{Crossing, FromHolder, Offer, Part, PartOrder, Process};
use mosix_runtime::signal_queue::SignalQueue;
use mosix_runtime::stubs::member;
use mosix_runtime::sys;
use mosix_runtime::sys::has_ended;
use mosix_stub::{AdoptError, AdoptReason, StubError, Watcher};
use mosix_sys::procfs::innermost_pid;
use mosix_wire::frame;
use mosix_wire::tls::Stream;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use tokio::sync::{mpsc, oneshot};

use crate::Host;
use crate::processes::placeholder::Left;
use crate::task::{self, Event, GuestTask};

const GONE: &str = "those with whom it runs have just moved, or have ended: try again in a moment";
/// Pause before the next attempt to turn a body into a placeholder.
const PAUSE: Duration = Duration::from_secs(1);
/// Shorter pause, used if the attempt failed only because one of several processes was killed.
const SHORT_PAUSE: Duration = Duration::from_millis(5);
/// Channel number of the terminal.
const TERMINAL: u16 = mosix_home::TERMINAL;

/// The guest from which a process is split off.
#[derive(Clone)]
pub struct Whole {
    /// Pid 1 of its namespaces.
    pub(crate) init: i32,
    pub(crate) freezer: Freezer,
    /// Its channels, with CRIU's names.
    pub(crate) keys: Vec<(u16, String)>,
    pub(crate) process: Process,
    pub(crate) request: Request,
    /// Lead of its clocks over this node's.
    pub(crate) clocks: ClockOffsets,
    pub(crate) needs: Features,
    pub(crate) attributes: Arc<Group>,
    pub(crate) events: mpsc::Sender<Event>,
    /// The guest makes no hop while a clone of this exists.
    pub(crate) hold: Arc<()>,
}

/// Signal state from the images, by pid at home.
type AllSignals = Arc<Mutex<BTreeMap<i32, Signals>>>;

/// State of a split-off group that ties it to its original guest.
pub(crate) struct Origin {
    pub(crate) whole: Whole,
    /// All its processes, by pid on this node.
    pub(crate) pids: Vec<i32>,
    /// All its processes except the first one, by pid at home.
    others: Vec<i32>,
    external: Vec<String>,
    /// Sockets that connect it with the rest of the guest, as in `Carried`.
    sockets: Vec<(u16, u32)>,
    /// Channels that replace its pipes and sockets in the rest of the guest.
    pub(crate) ends: Vec<ChannelSpec>,
    /// Output channels to home that it shares with the rest of the guest.
    outputs: Vec<u16>,
    signals: AllSignals,
    /// Home has released it, but CRIU has not detached yet.
    pub(crate) release_waits: bool,
}

impl Origin {
    /// Key of the process in the policy.
    pub(crate) fn key(&self) -> Option<u64> {
        self.pids.first().map(|pid| *pid as u64)
    }
}

/// Handles home's order to split a process off. Serves the new group until it has left, or has returned to the guest.
pub(crate) async fn run(host: &Rc<Host>, mut stream: Stream, home: String, order: PartOrder) -> Result<()> {
    let whole = {
        let guests = host.guests.borrow();
        let guest = guests.get(&order.whole.group).filter(|guest| guest.stamp == order.whole && guest.info.borrow().home == home);
        guest.map(|guest| guest.events.clone())
    };
    let Some(whole) = whole else { return fail(&mut stream, GONE).await };
    let result = match find(host, &whole, &order).await {
        Ok((part, origin)) => {
            let offer = offer(host, &order, &part, &origin.whole);
            let told = frame::write_frame(&mut stream, &FromHolder::Part(Box::new(part))).await;
            if told.is_ok() {
                task::run(host.clone(), stream, home, offer, Vec::new(), Some(origin)).await;
            }
            told.map_err(anyhow::Error::from)
        }
        Err(error) => fail(&mut stream, &format!("{error:#}")).await,
    };
    // A hop of the whole guest may have waited for this.
    let _ = whole.send(Event::SplitEnded).await;
    result
}

async fn fail(stream: &mut Stream, why: &str) -> Result<()> {
    Ok(frame::write_frame(stream, &FromHolder::Failed { why: why.to_owned() }).await?)
}

async fn find(host: &Host, whole: &mpsc::Sender<Event>, order: &PartOrder) -> Result<(Part, Origin)> {
    let (reply, answer) = oneshot::channel();
    let _ = whole.send(Event::Whole(reply)).await;
    let whole = answer.await.context(GONE)?;
    let outer = whole.freezer.members().into_iter().find(|pid| innermost_pid(*pid) == Some(order.pid)).context("it has just ended")?;
    let init = whole.init;
    let known = Known::of(&whole);
    let judging = tokio::task::spawn_blocking(move || {
        let plan = judge_guest(outer, init)?;
        let (keys, crossing) = channels(&plan, &known)?;
        let members = plan.members().map(with_home_pids).collect::<Result<Vec<_>>>()?;
        Ok::<_, SplitError>((plan, keys, crossing, members))
    });
    let judged = judging.await?;
    match &judged {
        Err(SplitError::Judge(JudgeError::Stays { is_bound: true, program, .. })) => {
            host.node.scheduler.tell(FromShim::Bound { pid: outer, program: Some(program.clone()) });
        }
        Err(SplitError::SharedDescriptor(_)) => host.node.scheduler.tell(FromShim::Bound { pid: outer, program: None }),
        _ => {}
    }
    let (plan, keys, crossing, mut members) = judged?;
    let pids: Vec<i32> = plan.members().map(|member| member.pid).collect();
    let there = whole.freezer.read_members()?;
    // A process outside the guest's cgroup is frozen for its own move and must not be thawed by this one.
    if pids.iter().any(|pid| !there.contains(pid) && !has_ended(*pid)) {
        bail!("one of its processes is just leaving by itself: try again in a moment");
    }
    let inode = |key: &str| key.strip_prefix("socket:[")?.strip_suffix(']')?.parse::<u32>().ok();
    let sockets: Vec<(u16, u32)> = crossing.iter().filter_map(|crossing| Some((crossing.id, inode(&crossing.key)?))).collect();
    let names = plan.external_terminals().into_iter().chain(sockets.iter().map(|(_, inode)| format!("unix[{inode}]")));
    let external = names.chain(served(&keys, &whole.process).map(|spec| spec.key)).collect();
    let part = Part { root: members.remove(0), others: members, keys, crossing, needs: whole.needs };
    let others = part.others.iter().map(|member| member.pid).collect();
    // All that was written to a served file is at home before the process leaves.
    let is_pipe = |id: &u16| whole.process.channels.iter().any(|channel| channel.id == *id);
    let outputs = part.keys.iter().map(|(id, _)| *id).filter(is_pipe).collect();
    let (ends, signals) = (Vec::new(), AllSignals::default());
    Ok((part, Origin { whole, pids, others, external, sockets, ends, outputs, signals, release_waits: false }))
}

/// Why a process cannot be split off.
#[derive(Debug, thiserror::Error)]
enum SplitError {
    /// The process cannot be examined, or is not eligible for a move.
    #[error(transparent)]
    Judge(#[from] JudgeError),
    /// It shares a descriptor with the rest of the guest that no channel can replace.
    #[error(
        "it has {0} open together with the processes with which it runs away from home: it can move with them, or when it has closed it"
    )]
    SharedDescriptor(String),
    /// It shares input from home with the rest of the guest.
    #[error("it shares input from home with the processes with which it runs away: it can move when it has closed it, or with them")]
    SharedInput,
    #[error(transparent)]
    Other(#[from] anyhow::Error),
}

/// Channels with CRIU's names.
type Keys = Vec<(u16, String)>;

/// The group's channels as they were on arrival.
struct Known {
    keys: Keys,
    /// Output pipes, and served files with write-behind.
    outputs: BTreeSet<u16>,
}

impl Known {
    fn of(whole: &Whole) -> Self {
        let pipes = whole.process.channels.iter().filter(|channel| channel.direction == Direction::Output).map(|channel| channel.id);
        let files = whole.process.served.iter().filter(|file| file.access & WRITE_BEHIND != 0).map(|file| file.id);
        Self { keys: whole.keys.clone(), outputs: pipes.chain(files).collect() }
    }
}

/// Returns the group's channels that the process uses, and the pipes and sockets that connect it with the rest of the guest. Pipes without
/// data and writers move with the process as they are.
fn channels(plan: &Plan, Known { keys: known, outputs }: &Known) -> Result<(Keys, Vec<Crossing>), SplitError> {
    if plan.has_network {
        return Err(SplitError::SharedDescriptor("a network socket".to_owned()));
    }
    let (mut keys, mut crossing) = (Vec::new(), Vec::new());
    let mut numbers = (0..TERMINAL).filter(|id| known.iter().all(|(other, _)| other != id));
    for channel in &plan.channels {
        // Several channels may have this key: home may use one of them to write the output of earlier split-off processes into the same pipe.
        let mut found = known.iter().filter(|(_, key)| *key == channel.key);
        let writes = matches!(channel.kind, ChannelKind::PipeOut { .. } | ChannelKind::Served { write_behind: true, .. });
        let common = if writes { found.find(|(id, _)| outputs.contains(id)) } else { found.next() };
        match (common, channel.kind) {
            (Some(common), _) if writes => keys.push(common.clone()),
            _ if is_drained_pipe(channel) => {}
            // `make` gives its stdin only to the first of its parallel jobs; the others can move.
            (Some(_), kind) if kind != ChannelKind::PipeIn => return Err(SplitError::SharedInput),
            (_, kind @ (ChannelKind::PipeIn | ChannelKind::PipeOut { .. } | ChannelKind::Socket(_))) => {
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

/// Whether this is the read end of an empty pipe without writers.
fn is_drained_pipe(channel: &Channel) -> bool {
    let reads = matches!(channel.kind, ChannelKind::PipeIn | ChannelKind::Served { stream: true, access: libc::O_RDONLY, .. });
    let Some(end) = channel.fds.first().filter(|_| reads && channel.key.starts_with("pipe:")) else { return false };
    let Ok(pipe) = sys::take_descriptor(end.pid, end.fd) else { return false };
    let mut fds = [PollFd::new(pipe.as_fd(), PollFlags::POLLIN)];
    poll(&mut fds, PollTimeout::ZERO).is_ok() && fds[0].revents() == Some(PollFlags::POLLHUP)
}

/// Replaces the pids by those at home, which are the same as in the guest's namespaces.
fn with_home_pids(member: &Member) -> Result<Member> {
    let status = mosix_sys::procfs::text(member.pid, "status").context("it has just ended")?;
    let number = |name: &str| {
        let numbers = status.lines().find_map(|line| line.strip_prefix(name))?;
        numbers.split_ascii_whitespace().last()?.parse::<i32>().ok()
    };
    let all = || {
        let (pid, pgid, sid) = (number("NSpid:")?, number("NSpgid:")?, number("NSsid:")?);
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
        served: served(&part.keys, whole_process).collect(),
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

impl GuestTask {
    /// Starts a split-off group as a guest of its own.
    pub(crate) fn begin_part(&mut self, origin: Origin) -> Result<()> {
        let spec = PartSpec { init: origin.whole.init, external: origin.external.clone(), sockets: origin.sockets.clone() };
        let there = origin.whole.freezer.members();
        let pids = self.origin.insert(origin).pids.clone();
        // One of the processes may have begun a move of its own since the check.
        if pids.iter().any(|pid| !there.contains(pid) && !has_ended(*pid)) {
            bail!("one of its processes is just leaving by itself");
        }
        // Processes that are forked or exit meanwhile are detected when all are frozen ([`MembershipCheck`]).
        pids.iter().try_for_each(|pid| enter_or_gone(self.freezer().dir(), *pid)).context("it cannot be held")?;
        self.join_guest(spec)?;
        let mut info = self.info.borrow_mut();
        (info.outer_pid, info.running, info.has_arrived) = (pids.first().copied(), true, true);
        Ok(())
    }

    /// The group has left: turns its frozen body into placeholders, which represent it to its parent. Returns when they exist, or when the
    /// old guest has ended.
    pub(crate) async fn leave_placeholder(&mut self, origin: Origin) {
        let signals = std::mem::take(&mut *origin.signals.lock().unwrap_or_else(PoisonError::into_inner));
        let signal_queue = Arc::new(SignalQueue::default());
        let pids = loop {
            let (watcher, freezer, back) = (self.node.watcher.clone(), self.freezer().clone(), origin.whole.freezer.clone());
            let (pids, signals, signal_queue) = (origin.pids.clone(), signals.clone(), signal_queue.clone());
            let work = move || make_placeholders(&watcher, &pids, &signals, &signal_queue, &freezer, &back);
            match tokio::task::spawn_blocking(work).await.unwrap_or_else(|error| Err(PlaceholderError::Other(error.into()))) {
                Ok(pids) => break pids,
                Err(_) if origin.whole.events.is_closed() => return,
                // The other processes still need a placeholder.
                Err(error) if error.is_process_death() => {
                    tokio::time::sleep(SHORT_PAUSE).await;
                    continue;
                }
                Err(error) => {
                    // As an `anyhow::Error` it is printed with its causes.
                    let error = anyhow::Error::from(error);
                    tracing::error!(group = self.stamp.group, "what a part has left cannot stand in for it yet: {error:#}");
                }
            }
            tokio::time::sleep(PAUSE).await;
        };
        let members = std::iter::once(self.process.pid).chain(origin.others);
        let killed = members.filter(|member| pids.iter().all(|(pid, _)| pid != member)).collect();
        let Origin { ends, outputs, whole: Whole { hold, events, .. }, .. } = origin;
        let left = Left { pid: self.process.pid, pids, killed, signal_queue, ends, outputs, _hold: hold };
        let _ = events.send(Event::Placeholder(left)).await;
    }

    /// The group has not left: returns its processes to the old guest's cgroups. Returns false if some may be left, for example for want of a descriptor.
    pub(crate) fn rejoin(&self, origin: &Origin) -> bool {
        /// Each round finds only processes that were forked during the one before.
        const MAX_ROUNDS: usize = 16;
        let groups = self.node.config.node.guest_cgroups.iter().map(PathBuf::as_path).chain([origin.whole.freezer.dir()]);
        let groups: Vec<&Path> = groups.collect();
        let _ = self.freezer().thaw();
        for _ in 0..MAX_ROUNDS {
            let Ok(pids) = self.freezer().read_members() else { return false };
            if pids.is_empty() {
                return true;
            }
            for (dir, pid) in groups.iter().flat_map(|dir| pids.iter().map(move |pid| (dir, *pid))) {
                if let Err(error) = enter_or_gone(dir, pid) {
                    tracing::error!(pid, "does not go back to its group: {error}");
                }
            }
        }
        false
    }
}

/// Why the frozen bodies could not be turned into placeholders.
#[derive(Debug, thiserror::Error)]
enum PlaceholderError {
    /// A body cannot become a stub.
    #[error(transparent)]
    Adopt(#[from] AdoptError),
    /// The watcher cannot list its stubs.
    #[error(transparent)]
    Watcher(#[from] StubError),
    /// The members of the cgroup cannot be read.
    #[error(transparent)]
    Cgroup(#[from] std::io::Error),
    #[error(transparent)]
    Other(#[from] anyhow::Error),
}

impl PlaceholderError {
    /// Whether a process was killed during the attempt.
    fn is_process_death(&self) -> bool {
        matches!(self, Self::Adopt(AdoptError { reason: AdoptReason::Died { .. } | AdoptReason::LeaderGone { .. }, .. }))
    }
}

/// Turns the frozen bodies of `pids` into stubs. Returns the existing ones as (pid at home, pid on this node). Can be repeated after an
/// error.
fn make_placeholders(
    watcher: &Watcher,
    pids: &[i32],
    signals: &BTreeMap<i32, Signals>,
    signal_queue: &Arc<SignalQueue>,
    freezer: &Freezer,
    back: &Freezer,
) -> Result<Vec<(i32, i32)>, PlaceholderError> {
    let known = watcher.stubs()?;
    let body = |pid: i32| {
        let signals = innermost_pid(pid).and_then(|own| signals.get(&own).cloned()).unwrap_or_default();
        member(pid, &signals, signal_queue.clone())
    };
    let left: Vec<_> = freezer.read_members()?.into_iter().filter(|pid| !known.contains(pid)).map(body).collect();
    if !left.is_empty() {
        watcher.adopt_group(left, freezer.dir())?;
    }
    for pid in freezer.read_members()? {
        back.enter(pid).or_else(|error| if has_ended(pid) { Ok(()) } else { Err(error) }).context("it cannot go back to its group")?;
    }
    let stubs = watcher.stubs()?;
    let numbers =
        |pid: &i32| Ok((innermost_pid(*pid).with_context(|| format!("what stands for process {pid} does not tell its number"))?, *pid));
    pids.iter().filter(|pid| stubs.contains(pid)).map(numbers).collect()
}

/// Checks that the group still has the processes that home knows, once it is frozen and its images are complete. Also reads the pending
/// signals from the images.
pub(crate) struct MembershipCheck {
    pids: Vec<i32>,
    images_dir: PathBuf,
    signals: AllSignals,
}

impl MembershipCheck {
    pub(crate) fn new(origin: &Origin, images_dir: PathBuf) -> Self {
        Self { pids: origin.pids.clone(), images_dir, signals: origin.signals.clone() }
    }

    pub(crate) fn check(&self) -> Result<()> {
        let Some(root) = self.pids.first() else { return Ok(()) };
        let mut now = descendants(*root)?;
        now.retain(|pid| !has_ended(*pid));
        if now.iter().collect::<BTreeSet<_>>() != self.pids.iter().collect() {
            bail!("it has just started or ended a process: try again");
        }
        *self.signals.lock().unwrap_or_else(PoisonError::into_inner) = signals(&self.images_dir)?;
        Ok(())
    }
}
