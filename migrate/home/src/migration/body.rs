//! The original body of a group at home: dumped, frozen, thawed, or turned into stubs.

mod freezer;
mod plan_check;
mod tree_stubs;
mod unstarted;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use antidote::Mutex;
use anyhow::{Context, Result};
use mosix_attributes::Attribute;
use mosix_attributes::carried::Group;
use mosix_commit::{MigrationId, Record};
use mosix_criu::freezer::{Freezer, Moment, dump_and_hold};
use mosix_criu::images::processes_in;
use mosix_criu::images::signals::{Signals, signals};
use mosix_criu::{Criu, DumpOptions, DumpRequest};
use mosix_eligibility::eligible::Plan;
use mosix_eligibility::facts::Fingerprint;
use mosix_files::trees::OpenFiles;
use mosix_pages::Source;
use mosix_protocol::agent::Carried;
use mosix_runtime::attributes;
use mosix_runtime::signal_queue::SignalQueue;
use mosix_runtime::stubs::member;
use mosix_stub::{KeptMemory, SignalMasks, Watcher};
use mosix_sys::procfs::highest_thread;
use mosix_transfer::failure::{FirstError, classify};
use mosix_transfer::far::Far;
use mosix_transfer::files;
use mosix_transfer::send::{DumpStage, Dumper, Pages, Parcel, Sent, send};
use mosix_wire::blocking::BlockingStream;
use mosix_wire::tls::Tls;
use tokio::sync::{Notify, mpsc};

use self::freezer::BodyFreezer;
use self::plan_check::StillAsPlanned;
use self::tree_stubs::TreeStubs;
use crate::network::{PacketGate, silence};
use crate::{Event, Home};

/// Time limit for restoring the signal masks, during which the shim does nothing else.
const UNBLOCK_LIMIT: Duration = Duration::from_secs(1);

/// The body of a group that has not left yet.
#[derive(Clone)]
pub(crate) struct Body {
    plan: Plan,
    /// The plan holds as long as the process has this fingerprint.
    judged: Option<Fingerprint>,
    stubs: Arc<TreeStubs>,
    pid: i32,
    shell_job: bool,
    external: Vec<String>,
    freezer: Arc<BodyFreezer>,
    /// The group as last checked; after sending, as it was frozen.
    found: Arc<Mutex<Plan>>,
    /// Signal state from the images.
    signals: Arc<Mutex<BTreeMap<i32, Signals>>>,
    /// The processes' own masks, from the commit on.
    masks: Arc<Mutex<SignalMasks>>,
    attributes: Arc<Group>,
    /// Set if the group has sockets.
    gate: Option<PacketGate>,
    /// Recorded at the freeze.
    open_files: OpenFiles,
    criu: Criu,
    tls: Tls,
    /// It is dumped for a checkpoint, and runs on here.
    is_saved: bool,
    deadline: Duration,
    connect: Duration,
}

impl Body {
    pub(crate) fn new(home: &Home, plan: &Plan, group: u64, judged: Option<Fingerprint>) -> Self {
        let node = &home.node;
        Self {
            plan: plan.clone(),
            judged,
            stubs: Arc::new(TreeStubs::new(home, plan.root.pid)),
            pid: plan.root.pid,
            shell_job: plan.root.sid != plan.root.pid,
            external: {
                let channels = plan.channels.iter().filter_map(|channel| channel.external.clone());
                channels.chain(plan.external_terminals()).collect::<BTreeSet<_>>().into_iter().collect()
            },
            freezer: Arc::new(BodyFreezer::new(node, plan.root.pid, group)),
            signals: Arc::default(),
            masks: Arc::default(),
            found: Arc::new(Mutex::new(plan.clone())),
            attributes: attributes::of_home(node),
            gate: None,
            open_files: OpenFiles::default(),
            criu: node.criu.clone(),
            tls: node.tls.clone(),
            is_saved: false,
            deadline: node.config.move_timeout(),
            connect: node.config.connect_timeout(),
        }
    }

    /// Adds the gate that controls the packets for the group's sockets, and the record of its open files.
    pub(crate) fn with(self, gate: Option<PacketGate>, open_files: OpenFiles) -> Self {
        Self { gate, open_files, ..self }
    }

    pub(crate) fn attributes(&self) -> &Group {
        &self.attributes
    }

    /// For a checkpoint, which gives CRIU so much longer: it is to write all memory to a disk.
    pub(crate) fn saved_within(self, copy_time: Option<Duration>) -> Self {
        Self { deadline: self.deadline + copy_time.unwrap_or_default(), is_saved: copy_time.is_some(), ..self }
    }

    /// Copies the body's memory, freezes it, dumps it into `dir` and sends it, unless `give_up` is notified. On an error the process keeps running.
    pub(crate) async fn send(
        self,
        target: String,
        stamp: MigrationId,
        dir: PathBuf,
        (pages, far): (Option<Pages>, Far),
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
            send(parcel, &far, &mut dumper, &StillAsPlanned::new(&body), &mut |sent| announce(sent))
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

    /// See [`BodyFreezer::record`].
    pub(crate) fn record(&self, record: Record) -> Result<()> {
        if record == Record::Aborted {
            self.unblock_signals()?;
        }
        self.freezer.record(record)
    }

    /// Makes signals wait for the stubs, because the copy may change its handlers as soon as it runs. Blocks until CRIU has detached.
    ///
    /// The commit must have been recorded: recovery after a crash would thaw the processes with these masks.
    pub(crate) fn block_signals(&self) -> Result<()> {
        Ok(self.masks.lock().block_all(&self.freezer.held_pids(), self.deadline)?)
    }

    fn unblock_signals(&self) -> Result<()> {
        self.masks.lock().restore(UNBLOCK_LIMIT).context("cannot restore the signal masks")
    }

    /// Thaws the frozen body, which continues as before.
    pub(crate) fn thaw(&self) -> Result<()> {
        self.unblock_signals()?;
        self.freezer.thaw().inspect(|()| self.stubs.give_back())
    }

    /// See [`BodyFreezer::remove`].
    pub(crate) fn remove_freezer(&self) {
        self.freezer.remove();
    }

    fn put_back(&self) {
        self.freezer.put_back();
        self.stubs.give_back();
    }

    /// See [`TreeStubs::borrowed`].
    pub(crate) fn borrowed(&self) -> Vec<(i32, Arc<SignalQueue>)> {
        self.stubs.borrowed()
    }

    /// Sockets whose other ends stay at home, by channel.
    fn sockets(&self) -> Vec<(u16, u32)> {
        let inode = |key: &str| key.strip_prefix("socket:[")?.strip_suffix(']')?.parse().ok();
        self.plan.channels.iter().filter_map(|channel| Some((channel.id, inode(&channel.key)?))).collect()
    }

    /// The group as last checked.
    pub(crate) fn found(&self) -> Plan {
        self.found.lock().clone()
    }

    /// The settings that the processes had when they left home.
    pub(crate) fn settings(&self) -> BTreeMap<i32, Vec<Attribute>> {
        self.attributes.left()
    }

    /// Whether the root process was dumped in a job-control stop.
    pub(crate) fn was_stopped(&self) -> bool {
        self.signals.lock().get(&self.pid).is_some_and(|signals| signals.is_stopped)
    }

    /// Turns the frozen processes into stubs that have the memory `kept`. Blocks during the injection. Returns the processes that were killed while frozen; their
    /// copies must be killed, too. On an error the processes that are not yet stubs stay frozen, and the call can be repeated.
    pub(crate) fn become_stubs(
        &self,
        watcher: &Arc<Watcher>,
        signal_queue: &Arc<SignalQueue>,
        events: &mpsc::Sender<Event>,
        kept: KeptMemory,
    ) -> Result<Vec<i32>> {
        let (held, borrowed) = (self.freezer.held_pids(), self.borrowed());
        held.iter().copied().for_each(silence);
        let body = |pid: i32| {
            let owner = borrowed.iter().find(|(stub, _)| *stub == pid).map(|(_, signal_queue)| signal_queue);
            let mut signals = self.signals.lock().get(&pid).cloned().unwrap_or_default();
            // The copy of a stub forwards signals from processes, but not those from terminal keys.
            signals.pending.retain(|pending| owner.is_none() || pending.code != libc::SI_KERNEL);
            member(pid, &signals, true, owner.unwrap_or(signal_queue).clone())
        };
        let stubs = watcher.stubs()?;
        watcher.adopt_group(held.iter().copied().filter(|pid| !stubs.contains(pid)).map(body).collect(), &self.freezer.dir, kept)?;
        *self.masks.lock() = SignalMasks::default();
        self.stubs.confirm(events);
        self.put_back();
        Ok(self.found().members().map(|member| member.pid).filter(|pid| !held.contains(pid)).collect())
    }
}

/// Dumps a body at home by running CRIU from this shim.
struct SourceDumper<'a> {
    body: &'a Body,
    dir: &'a Path,
}

impl Dumper for SourceDumper<'_> {
    fn dump(&mut self, options: &DumpOptions<'_>, on_stage: &mut dyn FnMut(DumpStage) -> Result<(), String>) -> Result<()> {
        let body = self.body;
        let objects = mosix_shm::departure::listed(self.dir)?;
        body.stubs.borrow().inspect_err(|_| body.stubs.give_back())?;
        let freezer = Freezer::create(&body.freezer.dir)?;
        let stubs: Vec<i32> = body.borrowed().into_iter().map(|(pid, _)| pid).collect();
        if let Err(error) = body.freezer.enter(&freezer, &stubs) {
            body.put_back();
            return Err(error);
        }
        let mut external = body.stubs.external();
        external.extend(body.external.iter().cloned().chain(objects.into_iter().map(|object| object.key)));
        let external: Vec<String> = external.into_iter().collect();
        let request = DumpRequest { pid: body.pid, images_dir: self.dir, external: &external, shell_job: body.shell_job };
        let mut veto = FirstError::default();
        let mut text = |error: anyhow::Error| veto.keep(classify(&error));
        // The ports of a stub belong to its own deputy.
        let socket_owners = || freezer.members().into_iter().filter(|pid| !stubs.contains(pid)).collect::<Vec<_>>();
        let mut at = |moment| {
            let stage = match moment {
                Moment::Before => {
                    on_stage(DumpStage::Ready)?;
                    body.gate.iter().try_for_each(|gate| gate.close(&socket_owners())).map_err(&mut text)?;
                    DumpStage::Quiet
                }
                Moment::Stopped => {
                    body.gate.iter().try_for_each(|gate| gate.shut(&socket_owners())).map_err(&mut text)?;
                    DumpStage::Stopped
                }
                Moment::Held { since } => {
                    let held = freezer.members();
                    let dumped = processes_in(self.dir).map_err(|error| error.to_string())?.len();
                    *body.signals.lock() = signals(self.dir).map_err(|error| error.to_string())?;
                    if held.len() != dumped {
                        return Err(format!("{} processes were frozen and {dumped} dumped: one has left the tree meanwhile", held.len()));
                    }
                    if mosix_criu::images::seccomp::asks_others(self.dir).map_err(|error| error.to_string())? {
                        return Err(
                            "another process supervises the system calls of the process (a seccomp notifier), and could not do so after a move: the process stays"
                                .into(),
                        );
                    }
                    body.open_files.record(&socket_owners());
                    let placeholders = body.borrowed().into_iter().map(|(pid, _)| pid).collect();
                    let carried = Carried { max_tid: highest_thread(&held), sockets: body.sockets(), placeholders, ..Carried::default() };
                    DumpStage::Held { since, carried }
                }
            };
            on_stage(stage)
        };
        // Only files that stay at home are locked, and the locks stay as well: CRIU must accept them, but does not migrate them.
        let file_locks = body.plan.channels.iter().any(|channel| channel.kind.is_served()) || body.stubs.has_borrowed();
        let options = DumpOptions { file_locks, ..*options };
        match dump_and_hold(&body.criu, &request, &options, &freezer, &body.freezer.dump_cgroups, body.deadline, &mut at) {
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
