//! The sending thread's interface to CRIU, which the guest's agent runs.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::{Duration, Instant};

use antidote::Mutex;
use anyhow::{Context, Result, anyhow, bail};
use mosix_criu::DumpOptions;
use mosix_protocol::agent::{DumpStep, FromAgent, SkeletonSpec, ToAgent};
use mosix_protocol::local::MoveError;
use mosix_transfer::failure::FirstError;
use mosix_transfer::send::{DumpStage, Dumper};
use tokio::sync::mpsc;

use super::hop::HopEvent;

/// Lets the sending thread continue, or names a transient obstacle that cancels the hop.
pub(crate) type Go = SyncSender<Result<(), String>>;

/// Whether CRIU waits for `GoOn` after this report.
pub(super) fn awaits_answer(report: &FromAgent) -> bool {
    matches!(report, FromAgent::Step(step) if *step != DumpStep::Stopped { waits: false })
}

/// CRIU, run by the agent.
pub(super) struct AgentDumper<E> {
    pub(super) agent: mpsc::Sender<ToAgent>,
    pub(super) events: mpsc::Sender<E>,
    pub(super) reports: Receiver<FromAgent>,
    pub(super) images_dir: PathBuf,
    pub(super) deadline: Duration,
    /// The guest's placeholders; complete by the time it is stopped.
    pub(super) placeholders: Arc<Mutex<BTreeSet<i32>>>,
}

impl<E: From<HopEvent>> Dumper for AgentDumper<E> {
    fn dump(&mut self, options: &DumpOptions<'_>, on_stage: &mut dyn FnMut(DumpStage) -> Result<(), String>) -> Result<()> {
        let skeleton = skeleton(options);
        self.order(ToAgent::Dump { images_dir: text(&self.images_dir), skeleton })?;
        let (mut veto, mut error) = (None, FirstError::default());
        let mut ask = |event: fn(Go) -> HopEvent| self.ask(event).map_err(|obstacle| error.keep(obstacle));
        loop {
            match self.reports.recv_timeout(self.deadline).context("the guest's agent does not answer")? {
                FromAgent::Step(DumpStep::Before) => {
                    let agreed =
                        on_stage(DumpStage::Ready).and_then(|()| ask(HopEvent::CriuReady)).and_then(|()| on_stage(DumpStage::Quiet));
                    self.order(ToAgent::GoOn { veto: agreed.err() })?;
                }
                FromAgent::Step(DumpStep::Stopped { waits: true }) => {
                    let agreed = on_stage(DumpStage::Stopped).and_then(|()| ask(HopEvent::Stopped));
                    self.order(ToAgent::GoOn { veto: agreed.err() })?;
                }
                // CRIU does not wait here, so a veto is reported at the next step.
                FromAgent::Step(DumpStep::Stopped { waits: false }) => veto = on_stage(DumpStage::Stopped).err(),
                FromAgent::Step(DumpStep::Held { mut carried, frozen_us }) => {
                    carried.placeholders.extend(&*self.placeholders.lock());
                    let now = Instant::now();
                    let since = now.checked_sub(Duration::from_micros(frozen_us)).unwrap_or(now);
                    let veto = veto.take().or_else(|| on_stage(DumpStage::Held { since, carried }).err());
                    self.order(ToAgent::GoOn { veto })?;
                }
                FromAgent::Dumped => return Ok(()),
                FromAgent::DumpFailed { error: reported } => bail!(error.take(reported)),
                _ => {}
            }
        }
    }
}

impl<E: From<HopEvent>> AgentDumper<E> {
    /// Reports the progress to the guest task and waits for its permission to continue.
    fn ask(&self, event: impl FnOnce(Go) -> HopEvent) -> Result<(), MoveError> {
        let ended = || MoveError::failed("the guest has just ended");
        let (go, answer) = sync_channel(1);
        self.events.blocking_send(event(go).into()).map_err(|_| ended())?;
        answer.recv_timeout(self.deadline).map_err(|_| ended())?.map_err(MoveError::transient)
    }

    fn order(&self, order: ToAgent) -> Result<()> {
        self.agent.blocking_send(order).map_err(|_| anyhow!("the guest's agent has exited"))
    }
}

fn text(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}

/// Converts the options for the agent; `None`: the images contain all memory.
fn skeleton(options: &DumpOptions<'_>) -> Option<SkeletonSpec> {
    options.skeleton?;
    Some(SkeletonSpec { trust: text(options.trust?), smaps: text(options.smaps?), kerndat: text(options.kerndat?) })
}
