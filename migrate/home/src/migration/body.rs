//! The original body of a group at home: dumped, frozen, thawed, or turned into stubs.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use mosix_attributes::Attribute;
use mosix_attributes::carried::Group;
use mosix_commit::{MigrationId, Record};
use mosix_config::CgroupRoots;
use mosix_criu::freezer::{Freezer, Moment, dump_and_hold};
use mosix_criu::images::processes_in;
use mosix_criu::images::signals::{Signals, signals};
use mosix_criu::{Criu, DumpOptions, DumpRequest};
use mosix_eligibility::eligible::{Channel, ChannelKind, Descriptor, Plan};
use mosix_eligibility::facts::{Facts, FactsError, Fingerprint, descendants};
use mosix_eligibility::judging::{JudgeError, judge_held, judge_process};
use mosix_pages::Source;
use mosix_protocol::agent::{Carried, Placed};
use mosix_protocol::local::MoveError;
use mosix_runtime::attributes;
use mosix_runtime::cgroups::{Membership, Mounts, Occupant, remove_when_empty};
use mosix_runtime::signal_queue::SignalQueue;
use mosix_runtime::stubs::member;
use mosix_runtime::sys::has_ended;
use mosix_stub::Watcher;
use mosix_sys::procfs::highest_thread;
use mosix_transfer::failure::{FirstError, classify};
use mosix_transfer::files;
use mosix_transfer::send::{Check, DumpStage, Dumper, Pages, Parcel, Sent, send};
use mosix_wire::blocking::BlockingStream;
use mosix_wire::tls::Tls;
use rustix::fs::{FlockOperation, flock};
use tokio::sync::{Notify, mpsc, oneshot};

use crate::network::{PacketGate, silence};
use crate::processes::MemberEvent;
use crate::processes::stub_handoff::{HandoffRequest, StubHandoff};
use crate::{Event, Home, stubs};

/// The body of a group that has not left yet.
#[derive(Clone)]
pub(crate) struct Body {
    plan: Plan,
    /// Stubs in its tree, which stand for remote processes.
    stubs: Arc<Mutex<BTreeSet<i32>>>,
    pid: i32,
    shell_job: bool,
    external: Vec<String>,
    freezer_dir: PathBuf,
    cgroups: CgroupRoots,
    dump_cgroups: Vec<PathBuf>,
    /// Cgroups of the root before it entered the freezer, and those of other processes if different.
    membership: Membership,
    others: Arc<Mutex<BTreeMap<i32, Membership>>>,
    /// Occupants of the cgroups that must not become empty while the processes are in the freezer.
    occupants: Arc<Mutex<BTreeMap<PathBuf, Occupant>>>,
    /// The group as last checked; after sending, as it was frozen.
    found: Arc<Mutex<Plan>>,
    /// Deputies of the remote processes in its tree, and the stubs that they have handed off.
    stub_owners: Vec<mpsc::Sender<Event>>,
    handoffs: Arc<Mutex<Vec<StubHandoff>>>,
    /// Signal state from the images.
    signals: Arc<Mutex<BTreeMap<i32, Signals>>>,
    attributes: Arc<Group>,
    /// Set if the group has sockets.
    gate: Option<PacketGate>,
    criu: Criu,
    tls: Tls,
    deadline: Duration,
    connect: Duration,
}

impl Body {
    pub(crate) fn new(home: &Home, plan: &Plan, group: u64) -> Self {
        let node = &home.node;
        let freezer_dir = node.cgroups.home.join(format!("home-{group:x}"));
        let dump_cgroups = node.config.node.dump_cgroups.clone();
        let touched: Vec<PathBuf> = dump_cgroups.iter().cloned().chain([freezer_dir.clone()]).collect();
        Self {
            plan: plan.clone(),
            stubs: Arc::new(Mutex::new(stubs(home))),
            stub_owners: stub_owners(home, plan.root.pid),
            handoffs: Arc::default(),
            pid: plan.root.pid,
            shell_job: plan.root.sid != plan.root.pid,
            external: {
                let channels = plan.channels.iter().filter_map(|channel| channel.external.clone());
                channels.chain(plan.external_terminals()).collect::<BTreeSet<_>>().into_iter().collect()
            },
            freezer_dir,
            cgroups: node.cgroups.clone(),
            membership: Membership::of(plan.root.pid).touched_by(touched.iter(), &Mounts::read()),
            others: Arc::default(),
            occupants: Arc::default(),
            signals: Arc::default(),
            found: Arc::new(Mutex::new(plan.clone())),
            attributes: attributes::of_home(node),
            gate: None,
            dump_cgroups,
            criu: node.criu.clone(),
            tls: node.tls.clone(),
            deadline: node.config.move_timeout(),
            connect: node.config.connect_timeout(),
        }
    }

    /// Adds the gate that controls the packets for the group's sockets.
    pub(crate) fn with(self, gate: Option<PacketGate>) -> Self {
        Self { gate, ..self }
    }

    /// Gives CRIU so much longer: it is to write all memory to a disk.
    pub(crate) fn with_more_time(self, time: Duration) -> Self {
        Self { deadline: self.deadline + time, ..self }
    }

    /// Copies the body's memory, freezes it, dumps it into `dir` and sends it, unless `give_up` is notified. On an error the process keeps running.
    pub(crate) async fn send(
        self,
        target: String,
        stamp: MigrationId,
        dir: PathBuf,
        pages: Option<Pages>,
        give_up: &Notify,
        announce: impl Fn(Sent) + Send + 'static,
    ) -> Result<Option<Source>> {
        let stream = mosix_transfer::open(&self.tls, &target, stamp, self.connect).await?;
        let link = BlockingStream::new(stream, self.deadline).context("cannot hand the connection over")?;
        let breaker = link.breaker().context("cannot duplicate the connection to the destination")?;
        files::make_dir(&dir)?;
        let parcel = Parcel { link, dir: dir.clone(), pid: self.pid, pages, attributes: self.attributes.clone() };
        let body = self.clone();
        let sending = mosix_transfer::in_thread(move || {
            let mut dumper = SourceDumper { body: &body, dir: &parcel.dir.clone() };
            send(parcel, &mut dumper, &StillAsPlanned { body: &body, seen: Mutex::default() }, &mut |sent| announce(sent))
        });
        tokio::pin!(sending);
        let result = tokio::select! {
            result = &mut sending => result,
            () = give_up.notified() => {
                breaker.cut();
                sending.await
            }
        };
        let result = result.map_err(anyhow::Error::from).and_then(|result| result);
        keep_log(&dir, result.is_err());
        files::discard(&dir);
        result
    }

    /// Marks the freezer with a record of the commit protocol. Recovery after a crash thaws the body unless it is marked as committed.
    pub(crate) fn record(&self, record: Record) -> Result<()> {
        let freezer = Freezer::known(&self.freezer_dir);
        let marked = match record {
            Record::Committed => freezer.set_committed(true),
            Record::Aborted => freezer.set_committed(false),
            // The processes are stubs, and have left the freezer.
            Record::Done => Ok(()),
        };
        marked.with_context(|| format!("cannot mark the cgroup {}", self.freezer_dir.display()))
    }

    /// Thaws the frozen body, which continues as before.
    pub(crate) fn thaw(&self) -> Result<()> {
        // Restore the cgroups first: the process must not run without its quota.
        self.membership_without_freezer();
        if self.freezer_dir.exists() {
            Freezer::known(&self.freezer_dir).thaw()?;
        }
        self.put_back();
        Ok(())
    }

    /// Sockets whose other ends stay at home, by channel.
    fn sockets(&self) -> Vec<(u16, u32)> {
        let inode = |key: &str| key.strip_prefix("socket:[")?.strip_suffix(']')?.parse().ok();
        self.plan.channels.iter().filter_map(|channel| Some((channel.id, inode(&channel.key)?))).collect()
    }

    /// The group as last checked.
    pub(crate) fn found(&self) -> Plan {
        lock(&self.found).clone()
    }

    /// The settings that the processes had when they left home.
    pub(crate) fn settings(&self) -> BTreeMap<i32, Vec<Attribute>> {
        self.attributes.left()
    }

    /// Whether the root process was dumped in a job-control stop.
    pub(crate) fn was_stopped(&self) -> bool {
        lock(&self.signals).get(&self.pid).is_some_and(|signals| signals.is_stopped)
    }

    /// Moves the whole tree into the freezer. Processes forked meanwhile start in it, unless their parent is not in it yet.
    fn enter(&self, freezer: &Freezer) -> Result<()> {
        /// Limit of rounds: a tree that forks faster than this is not caught.
        const MAX_ROUNDS: usize = 16;
        // Another shim may be about to move a part of the tree. The second one to take this lock gives up.
        let turn = std::fs::File::open(&self.cgroups.guests).and_then(|dir| Ok(flock(&dir, FlockOperation::LockExclusive).map(|()| dir)?));
        let _turn = turn.with_context(|| format!("cannot lock the cgroup {}", self.cgroups.guests.display()))?;
        // CRIU needs the kernel's own files. `mosixd` mounts no overlays while the lock is held, nor in a freezer.
        self.borrowed().into_iter().for_each(|(stub, _)| mosix_sys::procfs::remove_overlays(stub));
        let touched: Vec<PathBuf> = self.dump_cgroups.iter().cloned().chain([self.freezer_dir.clone()]).collect();
        for _ in 0..MAX_ROUNDS {
            let inside = freezer.members();
            let new: Vec<i32> = descendants(self.pid)?.into_iter().filter(|pid| !inside.contains(pid) && !has_ended(*pid)).collect();
            if new.is_empty() {
                return Ok(());
            }
            for pid in new {
                let membership = Membership::of(pid);
                if self.cgroups.all().into_iter().any(|root| membership.is_within(root)) {
                    bail!(MoveError::transient(format!("PID {pid} of the process tree is being moved separately; try again in a moment")));
                }
                let membership = membership.touched_by(touched.iter(), &Mounts::read());
                self.occupy(&membership)?;
                lock(&self.others).insert(pid, membership);
                freezer.enter(pid).or_else(|error| if pid != self.pid && has_ended(pid) { Ok(()) } else { Err(error) })?;
            }
        }
        bail!(MoveError::transient("the process tree grows faster than it can be frozen; try again"))
    }

    /// Keeps cgroups from becoming empty when their processes leave them for the freezer.
    fn occupy(&self, membership: &Membership) -> Result<()> {
        let mut occupants = lock(&self.occupants);
        for dir in membership.watched() {
            if !occupants.contains_key(dir) {
                let occupant =
                    Occupant::of(dir).with_context(|| format!("its control group {} would be empty meanwhile", dir.display()))?;
                occupants.insert(dir.clone(), occupant);
            }
        }
        Ok(())
    }

    /// Borrows the stubs in this tree from their deputies: they are detached and move along.
    fn borrow_stubs(&self) -> Result<()> {
        for owner in &self.stub_owners {
            let (reply, answer) = oneshot::channel();
            let _ = owner.blocking_send(Event::Member(MemberEvent::StubHandoff(HandoffRequest {
                below: self.pid,
                since: Instant::now(),
                reply,
            })));
            // Without an answer the deputy has ended, and its stubs with it.
            if let Ok(handoff) = answer.blocking_recv() {
                let handoff = handoff?;
                lock(&self.stubs).extend(&handoff.pids);
                lock(&self.handoffs).push(handoff);
            }
        }
        Ok(())
    }

    /// The borrowed stubs, each with the queue for its events.
    pub(crate) fn borrowed(&self) -> Vec<(i32, Arc<SignalQueue>)> {
        let handoffs = lock(&self.handoffs);
        handoffs.iter().flat_map(|handoff| handoff.pids.iter().map(|pid| (*pid, handoff.signal_queue.clone()))).collect()
    }

    fn membership_of(&self, pid: i32) -> Membership {
        lock(&self.others).get(&pid).unwrap_or(&self.membership).clone()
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
    fn held_pids(&self) -> Vec<i32> {
        Freezer::known(&self.freezer_dir).members()
    }

    fn put_back(&self) {
        /// Each round only has to move processes forked during the previous one.
        const MAX_ROUNDS: usize = 8;
        for _ in 0..MAX_ROUNDS {
            let pids = self.held_pids();
            if pids.is_empty() {
                break;
            }
            pids.into_iter().for_each(|pid| self.membership_of(pid).restore(pid));
        }
        lock(&self.occupants).clear();
        self.remove_freezer();
        lock(&self.handoffs).clear();
    }

    /// Removes the freezer, if it still exists, once it is empty: killed processes take a while to exit.
    pub(crate) fn remove_freezer(&self) {
        if self.freezer_dir.exists() {
            let freezer = Freezer::known(&self.freezer_dir);
            // Nobody waits for this: the next deputy of this process has another group number. If no thread can be started, the directory
            // stays until the next start.
            let _thread = std::thread::Builder::new().spawn(move || remove_when_empty(&freezer));
        }
    }

    /// Turns the frozen processes into stubs. Blocks during the injection. Returns the processes that were killed while frozen; their
    /// copies must be killed, too. On an error the processes that are not yet stubs stay frozen, and the call can be repeated.
    pub(crate) fn become_stubs(
        &self,
        watcher: &Arc<Watcher>,
        signal_queue: &Arc<SignalQueue>,
        events: &mpsc::Sender<Event>,
    ) -> Result<Vec<i32>> {
        let (held, borrowed) = (self.held_pids(), self.borrowed());
        held.iter().copied().for_each(silence);
        let body = |pid: i32| {
            let owner = borrowed.iter().find(|(stub, _)| *stub == pid).map(|(_, signal_queue)| signal_queue);
            let mut signals = lock(&self.signals).get(&pid).cloned().unwrap_or_default();
            // The copy of a stub forwards signals from processes, but not those from terminal keys.
            signals.pending.retain(|pending| owner.is_none() || pending.code != libc::SI_KERNEL);
            member(pid, &signals, owner.unwrap_or(signal_queue).clone())
        };
        let stubs = watcher.stubs()?;
        watcher.adopt_group(held.iter().copied().filter(|pid| !stubs.contains(pid)).map(body).collect(), &self.freezer_dir)?;
        for handoff in std::mem::take(&mut *lock(&self.handoffs)) {
            let _ = handoff.back.send(events.clone());
        }
        self.put_back();
        Ok(self.found().members().map(|member| member.pid).filter(|pid| !held.contains(pid)).collect())
    }
}

fn lock<T>(shared: &Mutex<T>) -> MutexGuard<'_, T> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Deputies of the remote processes below `root`.
fn stub_owners(home: &Home, root: i32) -> Vec<mpsc::Sender<Event>> {
    let tree = descendants(root).unwrap_or_default();
    let deputies = home.deputies.borrow();
    let away = tree.iter().filter_map(|pid| deputies.get(pid)).filter(|deputy| deputy.info.borrow().is_stub);
    away.map(|deputy| (deputy.info.borrow().group, deputy.events.clone())).collect::<BTreeMap<_, _>>().into_values().collect()
}

/// Checks that the plan, which was made while the process ran, still holds when the process is frozen. Otherwise the copy would lack files
/// opened meanwhile.
///
/// The check takes milliseconds, and tens of milliseconds with many processes. So it runs just before the freeze, with a fingerprint of the
/// process taken before it. It is repeated during the blackout only if the fingerprint of any process in the tree has changed. New clients
/// of a process with sockets would have to wait for the check: there it runs earlier, and again just before the freeze only if the process
/// has opened something since.
struct StillAsPlanned<'a> {
    body: &'a Body,
    seen: Mutex<Vec<(i32, Fingerprint)>>,
}

/// Fingerprints of a process and all its descendants.
fn fingerprints(pid: i32) -> Result<Vec<(i32, Fingerprint)>, FactsError> {
    let living = descendants(pid)?.into_iter().filter(|pid| !has_ended(*pid));
    living.map(|pid| Ok((pid, Fingerprint::of(pid)?))).collect()
}

impl StillAsPlanned<'_> {
    fn compare(&self, judged: Result<(Plan, Facts), JudgeError>) -> Result<()> {
        let (plan, _) = judged?;
        if !self.body.plan.fits(&plan) {
            bail!(MoveError::transient("the process opened or closed a file while it was being frozen; try again"));
        }
        *lock(&self.body.found) = plan;
        Ok(())
    }

    fn judge(&self, seen: Vec<(i32, Fingerprint)>) -> Result<()> {
        let stubs = lock(&self.body.stubs).clone();
        self.compare(judge_process(self.body.pid, &stubs, &self.body.plan.channels))?;
        *lock(&self.seen) = seen;
        Ok(())
    }

    /// Whether the processes have, since the last check, at most closed descriptors that are not channels.
    fn still_holds(&self, judged: &[(i32, Fingerprint)], now: &[(i32, Fingerprint)]) -> bool {
        let has = |end: &Descriptor| now.iter().any(|(pid, found)| *pid == end.pid && found.has(end.fd));
        !now.is_empty()
            && now.len() == judged.len()
            && now.iter().zip(judged).all(|((pid, now), (before, judged))| pid == before && now.is_within(judged))
            && self.body.found().channels.iter().flat_map(|channel| &channel.fds).all(has)
    }
}

impl Check for StillAsPlanned<'_> {
    fn beforehand(&self) -> Result<()> {
        if self.body.gate.is_some() { self.judge(fingerprints(self.body.pid).unwrap_or_default()) } else { Ok(()) }
    }

    fn before(&self) -> Result<()> {
        // Empty for a tree that is changing right now, which is then checked again.
        let now = fingerprints(self.body.pid).unwrap_or_default();
        if self.still_holds(&lock(&self.seen), &now) {
            *lock(&self.seen) = now;
            return Ok(());
        }
        self.judge(now)
    }

    fn held(&self) -> Result<Vec<Placed>> {
        let seen = std::mem::take(&mut *lock(&self.seen));
        if seen.is_empty() || seen != fingerprints(self.body.pid)? {
            let stubs = lock(&self.body.stubs).clone();
            self.compare(judge_held(self.body.pid, &stubs, &self.body.plan.channels))?;
        }
        Ok(placed(&self.body.found()))
    }
}

/// Descriptors of files that stay at home.
fn placed(plan: &Plan) -> Vec<Placed> {
    let served = plan.channels.iter().filter_map(|channel| match channel.kind {
        ChannelKind::Served { locks, .. } => Some((channel, locks)),
        _ => None,
    });
    let placed = |(channel, locks): (&Channel, bool)| {
        let file = channel.id;
        channel.fds.iter().map(move |end| Placed { file, pid: end.pid, fd: end.fd, anew: false, locks }).collect::<Vec<_>>()
    };
    served.flat_map(placed).collect()
}

/// Dumps a body at home by running CRIU from this shim.
struct SourceDumper<'a> {
    body: &'a Body,
    dir: &'a Path,
}

impl Dumper for SourceDumper<'_> {
    fn dump(&mut self, options: &DumpOptions<'_>, on_stage: &mut dyn FnMut(DumpStage) -> Result<(), String>) -> Result<()> {
        let body = self.body;
        body.borrow_stubs().inspect_err(|_| lock(&body.handoffs).clear())?;
        let freezer = Freezer::create(&body.freezer_dir)?;
        if let Err(error) = body.enter(&freezer) {
            body.put_back();
            return Err(error);
        }
        let mut external: BTreeSet<String> = lock(&body.handoffs).iter().flat_map(|handoff| handoff.external.clone()).collect();
        external.extend(body.external.iter().cloned());
        let external: Vec<String> = external.into_iter().collect();
        let request = DumpRequest { pid: body.pid, images_dir: self.dir, external: &external, shell_job: body.shell_job };
        let mut veto = FirstError::default();
        let mut text = |error: anyhow::Error| veto.keep(classify(&error));
        let mut at = |moment| {
            let stage = match moment {
                Moment::Before => {
                    on_stage(DumpStage::Ready)?;
                    body.gate.iter().try_for_each(|gate| gate.close(&freezer.members())).map_err(&mut text)?;
                    DumpStage::Quiet
                }
                Moment::Stopped => {
                    body.gate.iter().try_for_each(|gate| gate.shut(&freezer.members())).map_err(&mut text)?;
                    DumpStage::Stopped
                }
                Moment::Held { since } => {
                    let held = freezer.members();
                    let dumped = processes_in(self.dir).map_err(|error| error.to_string())?.len();
                    *lock(&body.signals) = signals(self.dir).map_err(|error| error.to_string())?;
                    if held.len() != dumped {
                        return Err(format!("{} processes were frozen and {dumped} dumped: one has left the tree meanwhile", held.len()));
                    }
                    if mosix_criu::images::seccomp::asks_others(self.dir).map_err(|error| error.to_string())? {
                        return Err(
                            "another process decides about its system calls (a seccomp notifier), and could not do so from here: it stays"
                                .into(),
                        );
                    }
                    let placeholders = body.borrowed().into_iter().map(|(pid, _)| pid).collect();
                    let carried = Carried { max_tid: highest_thread(&held), sockets: body.sockets(), placeholders, ..Carried::default() };
                    DumpStage::Held { since, carried }
                }
            };
            on_stage(stage)
        };
        // Only files that stay at home are locked, and the locks stay as well: CRIU must accept them, but does not migrate them.
        let file_locks = body.plan.channels.iter().any(|channel| channel.kind.is_served()) || !lock(&body.handoffs).is_empty();
        let options = DumpOptions { file_locks, ..*options };
        match dump_and_hold(&body.criu, &request, &options, &freezer, &body.dump_cgroups, body.deadline, &mut at) {
            Ok(_) => Ok(()),
            Err(error) => {
                body.put_back();
                Err(veto.take(classify(&error.into())).into())
            }
        }
    }
}

/// Keeps a copy of CRIU's log after a failure, for diagnosis.
fn keep_log(dir: &std::path::Path, failed: bool) {
    if failed && let Some(state) = dir.parent() {
        let _ = std::fs::copy(dir.join("dump.log"), state.join("last-failed-dump.log"));
    }
}
