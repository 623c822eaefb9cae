//! Sending end of a transfer: page rounds while the process runs, then the dump with the last round in parallel, then the images.
//!
//! Runs on a separate thread. The critical time is from the stop of the process to the last byte. Work is therefore done before the stop
//! (connecting, starting to track memory, copying what CRIU would ask the kernel for), in parallel with CRIU (the last scan, the final
//! eligibility check), or afterwards (removing the write protection).

use std::collections::BTreeMap;
use std::io::BufWriter;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::{Builder, Scope, ScopedJoinHandle};
use std::time::{Duration, Instant};

use crate::downtime_limits::DowntimeLimits;
use crate::members::with_orphans;
use anyhow::{Context, Result, anyhow, ensure};
use mosix_api::control::{Downtime, MemoryMode};
use mosix_attributes::carried::Group;
use mosix_config::Moving;
use mosix_criu::images::processes_in;
use mosix_criu::{DumpOptions, GHOST_LIMIT_BYTES};
use mosix_files::trees::{nameless, reopened};
use mosix_model::Urgency;
use mosix_pages::precopy::Goal;
use mosix_pages::{Options, Outlet, OutletOptions, Source, TrackKind};
use mosix_protocol::agent::{Carried, Placed};
use mosix_protocol::local::MoveError;
use mosix_protocol::peer::Trusted;
use mosix_sys::fail_point::FailPoint;
use mosix_sys::hold::Hold;
use mosix_wire::blocking::BlockingStream;

use super::dump_inputs::DumpInputs;
use super::far::{Far, Frozen};
use super::haste::Haste;
use super::live_state::{LiveState, inspect_running};
use super::mappings::{self, EarlierFlags, Purpose};
use super::postcopy::{Supplier, deferred};
use super::rounds::Copying;
use super::{Form, Precopy, files, follow, remote_flush, saved_registers};

/// Size of the send buffer: one TLS record and one system call carry many small frames.
const BUFFER_BYTES: usize = 256 << 10;
/// Longest stop of a grower while CRIU starts. A guest's agent may have to visit it in that time.
const START_BRAKE_LIMIT: Duration = Duration::from_secs(5);

/// Runs CRIU on the process.
pub trait Dumper {
    /// Dumps into the image folder of the [`Parcel`] and leaves the process frozen.
    ///
    /// Once `on_stage` has returned `Ok` for [`DumpStage::Held`], the process stays frozen even if CRIU then fails. It must not be touched before
    /// this function returns.
    ///
    /// # Errors
    /// CRIU fails, or `on_stage` cancels the dump. Except in the case above, the process continues to run.
    fn dump(&mut self, options: &DumpOptions<'_>, on_stage: &mut dyn FnMut(DumpStage) -> Result<(), String>) -> Result<()>;
}

/// Progress of a dump.
pub enum DumpStage {
    /// CRIU has been started and has not touched the process.
    Ready,
    /// Shortly before the stop: new orders from home and new connections from peers are held back from now on.
    Quiet,
    /// All threads are stopped.
    Stopped,
    /// The images are complete, the process is frozen.
    Held {
        /// Start of the freeze.
        since: Instant,
        /// State of the guest that is sent in addition to the images.
        carried: Carried,
    },
}

/// Checks that the plan for the process still holds.
pub trait Check: Sync {
    /// Early check, while the process runs and its peers still get answers.
    ///
    /// # Errors
    /// The process cannot move; the transfer is cancelled.
    fn beforehand(&self) -> Result<()> {
        Ok(())
    }
    /// Check just before the stop. Peers that begin to communicate with the process have to wait from now on.
    ///
    /// # Errors
    /// The process cannot move; the transfer is cancelled.
    fn before(&self) -> Result<()>;
    /// Final check of the frozen process, which can no longer change. If home is the source, returns the descriptors of files that stay at
    /// home.
    ///
    /// # Errors
    /// The process cannot move; the transfer is cancelled.
    fn held(&self) -> Result<Vec<Placed>>;
}

/// A body to be sent, and how to send it.
pub struct Parcel {
    /// Connection to the target, from [`crate::open`].
    pub link: BlockingStream,
    /// Image folder; exists and is empty.
    pub dir: PathBuf,
    /// The process, in the shim's PID namespace. All its descendants are sent, too.
    pub pid: i32,
    /// `None`: images with memory.
    pub pages: Option<Pages>,
    /// Process attributes that CRIU does not dump.
    pub attributes: Arc<Group>,
}

/// Options of the precopy.
pub struct Pages {
    pub(crate) goal: Goal,
    /// `None`: the best method available.
    pub(crate) track: Option<TrackKind>,
    /// Fraction of the time that the first round may use while the process waits for a CPU.
    pub(crate) share: f64,
    pub(crate) limit_bytes_per_s: Option<u64>,
    /// How memory contents are left out of the images.
    pub(crate) precopy: Precopy,
    pub(crate) haste: Haste,
    pub(crate) limits: DowntimeLimits,
    /// Set if the move may end with a post-copy.
    pub(crate) supplier: Option<Supplier>,
}

impl Pages {
    /// Options for a source that uses `precopy`.
    pub fn new(config: &Moving, precopy: Precopy) -> Self {
        let rest = Duration::from_millis(config.rest_ms);
        Self {
            goal: Goal { rest, max_rounds: config.rounds, max_factor: config.factor, ..Goal::default() },
            track: config.track.kind(),
            share: config.share,
            limit_bytes_per_s: config.limit_mib_per_s.map(|mib| mib << 20),
            precopy,
            haste: Haste::default(),
            limits: DowntimeLimits::default(),
            supplier: None,
        }
    }

    /// The same, hurrying when the node's memory is short.
    #[must_use]
    pub fn with_haste(self, haste: Haste) -> Self {
        Self { haste, ..self }
    }

    /// The same, giving up a copy that does not pay any more.
    #[must_use]
    pub fn with_limits(self, limits: DowntimeLimits) -> Self {
        Self { limits, ..self }
    }

    /// The same, ending with a post-copy if the freeze would be long.
    #[must_use]
    pub fn with_supplier(self, supplier: Option<Supplier>) -> Self {
        Self { supplier, ..self }
    }
}

/// A body that has been sent; the original is frozen.
pub struct Sent {
    /// Start of the freeze.
    pub since: Instant,
    /// Durations and sizes of the transfer.
    pub record: Downtime,
}

pub(crate) type Link = BufWriter<BlockingStream>;

/// Sends a body. `check` can cancel the transfer until the process is frozen. `announce` is called when the body has been sent, some
/// milliseconds before CRIU has detached and this function returns. The returned [`Source`] still tracks the memory of the frozen process.
/// Drop it after the process has been thawed or has ended, because the kernel needs 60 to 110 ms per GiB for this.
///
/// # Errors
/// The process continues here, and the receiver has nothing that it could start. No error occurs after `announce`.
pub fn send(
    mut parcel: Parcel,
    far: &Far,
    dumper: &mut dyn Dumper,
    check: &dyn Check,
    announce: &mut dyn FnMut(Sent),
) -> Result<Option<Source>> {
    if !far.is_empty() {
        // A post-copy would read the original's memory without its pager. The process waits for memory, not for a CPU.
        parcel.pages = parcel.pages.map(|pages| Pages { supplier: None, share: 1.0, ..pages });
    }
    let Parcel { link, dir, pid, pages, attributes } = parcel;
    let breaker = link.breaker()?;
    let mut link = BufWriter::with_capacity(BUFFER_BYTES, link);
    mosix_protocol::agent::send(&mut link, &Form { pages: pages.is_some() }).context("cannot begin the transfer")?;
    let Some(pages) = pages else {
        send_images(link, (&dir, pid, &attributes), far, dumper, check, announce)?;
        return Ok(None);
    };
    let outlet = OutletOptions { limit_bytes_per_s: pages.limit_bytes_per_s, ..OutletOptions::default() };
    let pids = with_orphans(pid)?;
    // Otherwise the CPU is needed for the copy.
    if pages.haste.urgency() == Urgency::None {
        EarlierFlags::prepare(&pids);
    }
    let source = Source::start(&pids, tracking_options(&pages), far.0.clone())?;
    let mut copying = Copying::new(source, Outlet::new(vec![link], &outlet).context("cannot begin to send pages")?, &pages);
    let mut record = Downtime { dumped: MemoryMode::Patched, ..Downtime::default() };
    copying.precopy(pid, &pages, &breaker, &mut record)?;
    drop(breaker);
    let mut brake = Some(copying.brake(START_BRAKE_LIMIT));
    let inputs = DumpInputs::make(&dir, &pages.precopy)?;
    std::thread::scope(|scope| {
        let state = State::Copying(copying);
        let (trusted, flags, live_state) = Default::default();
        let mut stages =
            Stages { state, inputs: &inputs, dir: &dir, pid, attributes: &attributes, far, record, trusted, flags, live_state };
        dump(dumper, (&dir, pid, &attributes), &inputs.options(options()), |stage| {
            drop(brake.take());
            stages.at(stage, scope, check, announce)
        })?;
        stages.source().map(Some)
    })
}

/// Transfer without precopy: the images contain all memory, which is sent in the blackout.
fn send_images(
    mut link: Link,
    (dir, pid, attributes): (&Path, i32, &Group),
    far: &Far,
    dumper: &mut dyn Dumper,
    check: &dyn Check,
    announce: &mut dyn FnMut(Sent),
) -> Result<()> {
    let (mut live_state, mut frozen) = (LiveState::default(), Frozen::default());
    let mut send = |since: Instant, mut carried: Carried, live_state: &LiveState| -> Result<()> {
        store_stopped(&with_orphans(pid)?, attributes, dir)?;
        saved_registers::check(pid, dir)?;
        live_state.update_images(dir)?;
        let mut record = Downtime { dump_ms: ms(since), ..Downtime::default() };
        record.image_bytes = files::send(&mut link, dir).context("cannot send the images")?;
        carried.served.extend(check.held()?);
        files::end(&mut link, carried, Vec::new()).context("cannot send the images")?;
        record.sent_ms = ms(since);
        announce(Sent { since, record });
        Ok(())
    };
    dump(dumper, (dir, pid, attributes), &options(), |stage| match stage {
        DumpStage::Ready => {
            check.beforehand()?;
            live_state = inspect_running(&with_orphans(pid)?, attributes, || ())?;
            Ok(())
        }
        DumpStage::Quiet => check.before().map(|()| attributes.refuse_changes()),
        DumpStage::Stopped => {
            let pids = with_orphans(pid)?;
            frozen = far.freeze()?;
            attributes.leave(&pids);
            pids.into_iter().try_for_each(|pid| mappings::check(pid, None, purpose(far, pid)))
        }
        DumpStage::Held { since, carried } => far.add_to_images(&frozen, dir).and_then(|()| send(since, carried, &live_state)),
    })
}

/// Flushes the files of the stopped processes, and stores beside the images in `dir` the state that CRIU does not dump.
fn store_stopped(pids: &[i32], attributes: &Group, dir: &Path) -> Result<()> {
    remote_flush::flush(pids)?;
    attributes.store(pids, dir).context("cannot store the attributes of the process")?;
    if let Some(pid) = attributes.lacks_room() {
        let why = format!("process {pid} has no memory for the patches of its C library: it has just started a program, or cannot map any");
        return Err(mosix_protocol::local::MoveError::transient(why).into());
    }
    nameless::record_deleted(pids, dir)?;
    reopened::record(pids, dir).context("cannot record the open files of the process")
}

/// Runs the dump. If `on_stage` cancels it, returns that error, of which the dumper only knows the text.
fn dump(
    dumper: &mut dyn Dumper,
    (dir, pid, attributes): (&Path, i32, &Group),
    options: &DumpOptions<'_>,
    mut on_stage: impl FnMut(DumpStage) -> Result<()>,
) -> Result<()> {
    let objects = mosix_shm::departure::list(&with_orphans(pid)?, dir)?;
    let (hold, mut twins) = (Hold::find(pid), None);
    let mut on_stage = |stage| {
        match stage {
            DumpStage::Ready => FailPoint::Copied.reach(),
            DumpStage::Quiet => {}
            DumpStage::Stopped => {
                FailPoint::Stopped.reach();
                if let Some(hold) = &hold {
                    hold.release_stopped();
                }
                let pids = with_orphans(pid)?;
                objects.check(&pids)?;
                twins = Some(attributes.start_twins(&pids, dir)?);
            }
            DumpStage::Held { .. } => FailPoint::Dumped.reach(),
        }
        on_stage(stage)
    };
    let mut veto = None;
    let dumped = dumper.dump(options, &mut |stage| on_stage(stage).map_err(|error| format!("{:#}", veto.get_or_insert(error))));
    drop(twins);
    dumped.map_err(|error| veto.unwrap_or(error))
}

fn purpose(far: &Far, pid: i32) -> Purpose {
    if far.has(pid) { Purpose::MoveWithFarPages } else { Purpose::Move }
}

fn tracking_options(pages: &Pages) -> Options {
    Options { track: pages.track, take: Some(follow::take), inherit: true, share: pages.share, ..Options::default() }
}

/// Options common to all dumps.
pub(crate) fn options() -> DumpOptions<'static> {
    const { assert!(mosix_eligibility::eligible::MAX_DELETED_BYTES == GHOST_LIMIT_BYTES as u64) };
    DumpOptions { ghost_limit_bytes: Some(GHOST_LIMIT_BYTES), tcp_established: true, ..DumpOptions::default() }
}

/// Work done in parallel with CRIU.
struct Stages<'scope, 'a> {
    state: State<'scope>,
    inputs: &'a DumpInputs,
    dir: &'a Path,
    pid: i32,
    attributes: &'a Arc<Group>,
    far: &'a Far,
    record: Downtime,
    /// Memory that CRIU does not scan.
    trusted: Vec<Trusted>,
    /// The flags of mappings that CRIU does not read, by process.
    flags: BTreeMap<i32, EarlierFlags>,
    live_state: LiveState,
}

enum State<'scope> {
    Copying(Copying),
    /// The last scan runs on a separate thread, in parallel with CRIU.
    Scanning(ScopedJoinHandle<'scope, Result<(Copying, Instant)>>),
    Sent(Source),
    /// A step has failed.
    Lost,
}

impl<'scope> Stages<'scope, '_> {
    fn at<'env>(
        &mut self,
        stage: DumpStage,
        scope: &'scope Scope<'scope, 'env>,
        check: &'env dyn Check,
        announce: &mut dyn FnMut(Sent),
    ) -> Result<()> {
        let state = std::mem::replace(&mut self.state, State::Lost);
        self.state = match (stage, state) {
            // Peers still get answers at this stage.
            (DumpStage::Ready, State::Copying(copying)) => {
                check.beforehand()?;
                State::Copying(self.last_round(copying)?)
            }
            (DumpStage::Quiet, copying) => {
                check.before()?;
                self.attributes.refuse_changes();
                copying
            }
            (DumpStage::Stopped, State::Copying(mut copying)) => {
                let (pids, attributes, dir) = (with_orphans(self.pid)?, self.attributes.clone(), self.dir.to_owned());
                self.far.freeze()?.check_covered(&self.trusted)?;
                attributes.leave(&pids);
                let checks: Vec<_> = pids.iter().map(|pid| (*pid, self.flags.remove(pid), purpose(self.far, *pid))).collect();
                State::Scanning(
                    Builder::new()
                        .spawn_scoped(scope, move || {
                            mosix_sys::priority::join();
                            checks.into_iter().try_for_each(|(pid, earlier, purpose)| mappings::check(pid, earlier.as_ref(), purpose))?;
                            store_stopped(&pids, &attributes, &dir)?;
                            copying.source.follow_still(&pids)?;
                            copying.source.freeze_round(&mut copying.outlet)?;
                            Ok((copying, Instant::now()))
                        })
                        .context("cannot start a thread")?,
                )
            }
            (DumpStage::Held { since, mut carried }, State::Scanning(scanning)) => {
                self.record.dump_ms = ms(since);
                let checking = Builder::new().spawn_scoped(scope, || check.held()).context("cannot start a thread")?;
                let scanned = scanning.join().map_err(|_| anyhow!("the thread that sends the last pages panicked"))?;
                let (copying, scanned) = scanned?;
                self.record.delta_ms = scanned.saturating_duration_since(since).as_secs_f64() * 1000.0;
                let (mut link, source) = self.finish(copying)?;
                let placed = checking.join().map_err(|_| anyhow!("the thread that judges the process panicked"))??;
                carried.served.extend(placed);
                files::end(&mut link, carried, std::mem::take(&mut self.trusted)).context("cannot send the images")?;
                self.record.sent_ms = ms(since);
                announce(Sent { since, record: self.record.clone() });
                State::Sent(source)
            }
            _ => return Err(anyhow!("CRIU performed its steps in an unexpected order")),
        };
        Ok(())
    }

    fn source(self) -> Result<Source> {
        match self.state {
            State::Sent(source) => Ok(source),
            _ => Err(anyhow!("the dump ended before it was complete")),
        }
    }

    /// The last round before the freeze. CRIU has been started and has not touched the process.
    fn last_round(&mut self, mut copying: Copying) -> Result<Copying> {
        let pids = with_orphans(self.pid)?;
        self.live_state = inspect_running(&pids, self.attributes, || copying.brake(Duration::MAX))?;
        copying.source.follow(&pids)?;
        copying.last_round(&mut self.record)?;
        (self.trusted, self.flags) = self.inputs.complete(&copying.source)?;
        Ok(copying)
    }

    /// Sends the remaining pages and the images. The images are complete and the process is frozen.
    fn finish(&mut self, mut copying: Copying) -> Result<(Link, Source)> {
        let mut followed: Vec<i32> = copying.source.members().map(|(_, own_pid)| own_pid).collect();
        followed.sort_unstable();
        let dumped = processes_in(self.dir)?;
        ensure!(
            followed == dumped,
            MoveError::transient(format!("the process tree changed during the dump, from PIDs {followed:?} to {dumped:?}; try again"))
        );
        saved_registers::check(self.pid, self.dir)?;
        for process in copying.source.deferred() {
            copying.source.undefer(
                process.pid,
                &deferred::urgent_addresses(self.dir, process.pid, process.own_pid)?,
                &mut copying.outlet,
            )?;
        }
        copying.source.after_dump(&mut copying.outlet)?;
        copying.source.end(&mut copying.outlet)?;
        let later = copying.source.deferred();
        if let Some(supplier) = copying.supplier.filter(|_| !later.is_empty()) {
            later.iter().try_for_each(|process| deferred::write(self.dir, process.own_pid, &process.pages))?;
            supplier.start(later)?;
        }
        self.record.page_bytes = copying.outlet.counters().wire_bytes;
        self.live_state.update_images(self.dir)?;
        let mut link = copying.outlet.into_links().pop().context("the connection was closed")?;
        self.record.image_bytes = files::send(&mut link, self.dir).context("cannot send the images")?;
        Ok((link, copying.source))
    }
}

fn ms(since: Instant) -> f64 {
    since.elapsed().as_secs_f64() * 1000.0
}
