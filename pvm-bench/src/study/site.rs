//! Workstations on which work is placed and maybe moved, and a witness of how much CPU they get.

use std::collections::BTreeSet;

use mosix_lab::{Child, Exec, Lab, LabSpec, Node, SlowNodes, StopFlag, find_beside};
use nix::sys::signal::Signal;

use super::args::Place;
use super::{Figures, Outcome, Step};
use crate::check::{checked, lowest};
use crate::live::{Live, Start};
use crate::race::Times;
use crate::scale::TimeScale;
use crate::stats::upper_median;
use crate::table1::{LiveRun, LiveSide as _};
use crate::{BenchError, Result};

/// Speed of a workstation as a share of one core.
pub(super) const SPEED: f64 = 0.05;
/// Of the witness's work, which never ends.
const FOREVER_S: &str = "1000000";

/// Whether the processes of a run are moved.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum System {
    Static,
    /// With `rotation`, processes take turns on the nodes that balancing leaves less loaded.
    Moved {
        rotation: bool,
    },
}

/// A lab, its daemons once something has been moved, and the witness.
pub(super) struct Site {
    // In the order in which they must go.
    live: Option<Live>,
    pub(super) lab: Lab,
    witness: Witness,
    stop: StopFlag,
}

impl Site {
    /// Starts a lab.
    pub(super) fn open(place: &Place, slow: Vec<SlowNodes>, stop: &StopFlag) -> Result<Self> {
        let spec =
            LabSpec { id: place.id.clone(), run_dir: place.run_dir.clone(), nodes: place.nodes, speed: SPEED, slow, ..LabSpec::default() };
        let lab = Lab::up(&spec)?.with_failure_logs();
        let witness = Witness::start(&spec, &lab)?;
        Ok(Self { live: None, lab, witness, stop: stop.clone() })
    }

    /// Times `work`, which returns its real seconds, with or without migration. Repeats it once if the workstations were starved.
    ///
    /// `ideal_s` is the least time that balancing could reach, in seconds of the paper.
    pub(super) fn measure(
        &mut self,
        step: &Step,
        system: System,
        ideal_s: f64,
        mut work: impl FnMut(&Lab, TimeScale, &StopFlag) -> Result<f64>,
    ) -> Result<Vec<Outcome>> {
        let scale = TimeScale::new(step.time_scale_s).map_err(|why| BenchError::Run { what: "the time scale".into(), why })?;
        let Self { live, lab, witness, stop } = self;
        let (run, _) = checked(|| {
            let before = witness.lab.snapshot()?;
            // The entitlement is that of the witness, see below.
            let mut work = || Ok(Times { elapsed_s: work(lab, scale, stop)?, entitlement: 0.0 });
            let run = match system {
                System::Static => {
                    live.iter_mut().try_for_each(Live::rest)?;
                    LiveRun { elapsed_s: work()?.elapsed_s, migrations: 0, freezes_ms: Vec::new(), entitlement: 0.0 }
                }
                System::Moved { rotation } => {
                    // The period of the daemons follows the time scale of the first run.
                    let live = match live {
                        Some(live) => live,
                        None => live.insert(Live::new(Start::Placed, scale, rotation)?),
                    };
                    live.rotate(rotation, lab, stop)?;
                    live.balanced(lab, stop, work)?
                }
            };
            Ok(LiveRun { entitlement: lowest(&before.entitlement_until(&witness.lab.snapshot()?), |_| true), ..run })
        })?;
        let figures = Figures {
            value: scale.to_paper_s(run.elapsed_s),
            unit: "s".into(),
            ideal: Some(ideal_s),
            mib_per_s: None,
            moves: (system != System::Static).then_some(run.migrations),
            freeze_p50_ms: upper_median(&run.freezes_ms),
            served: Some(run.entitlement),
        };
        Ok(vec![Outcome { step: step.clone(), figures }])
    }

    pub(super) fn close(self) -> Result<()> {
        let Self { live, lab, witness, .. } = self;
        drop(live);
        witness.close()?;
        Ok(lab.down()?)
    }
}

/// One more workstation for each CPU that the lab uses, in a lab of its own, and always busy. What it gets of its CPU the others get, whatever they do.
struct Witness {
    // In the order in which they must go.
    _busy: Vec<Child>,
    lab: Lab,
}

impl Witness {
    fn start(watched: &LabSpec, lab: &Lab) -> Result<Self> {
        let cpus = lab.nodes().iter().map(|node| node.cpu).collect::<BTreeSet<_>>().len();
        let lab = Lab::up(&LabSpec { id: format!("{}-witness", watched.id), nodes: cpus, slow: Vec::new(), ..watched.clone() })?;
        let burn = find_beside("burn")?;
        let start = |node: &Node| -> Result<Child> {
            let argv = [burn.clone().into_os_string(), "--cpu-s".into(), FOREVER_S.into(), "--no-barrier".into()];
            Ok(node.spawn(Exec::new(argv).cwd("/").signal_on_disconnect(Signal::SIGKILL))?)
        };
        let busy = lab.nodes().iter().map(start).collect::<Result<_>>()?;
        Ok(Self { _busy: busy, lab })
    }

    fn close(self) -> Result<()> {
        Ok(self.lab.down()?)
    }
}
