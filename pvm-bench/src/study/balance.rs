//! Work that PVM places, left where it is or moved by `mosixd`: Table 1, Figures 2 and 3, and workstations of two speeds.
//!
//! PVM is started anew for each run, so that both begin with the same placement of the same work.

use std::io::{PipeWriter, Write};

use mosix_lab::{Child, Exec, Lab, Node, SlowNodes, StopFlag, find_beside};
use nix::sys::signal::Signal;

use super::args::{MOVING, Place, Plan, STILL, Size};
use super::draw::{background, background_hosts, lengths};
use super::ideal::ideal_s;
use super::site::{SPEED, Site, System};
use super::{Bench, Outcome, Run, Step, Study};
use crate::paper::{self, SLOWER, WORK_S};
use crate::progress::OVERHEAD_S;
use crate::pvm::{Tasks, VirtualMachine};
use crate::report::balance as page;
use crate::report::section::Section;
use crate::scale::TimeScale;
use crate::{Result, failed};

/// Tasks stay where PVM puts them.
pub const STATIC: &str = "PVM";
/// The same tasks are moved.
pub const MOVED: &str = "PVM, moved by mosixd";
/// The same with rotation: what balancing leaves unequal they share by taking turns.
pub const ROTATED: &str = "PVM, moved by mosixd with rotation";
/// Identical processes.
pub const EQUAL: &str = "300 s each";
/// Processes of random lengths.
pub const RANDOM: &str = "0 to 600 s";

/// One of the four.
#[derive(Debug, Clone, Copy)]
pub struct Balance {
    name: &'static str,
    /// Numbers of processes, and their work: few points, then all.
    few: &'static [(u32, &'static str)],
    all: &'static [(u32, &'static str)],
    /// Numbers of processes that are measured with rotation, too.
    rotated: &'static [u32],
    /// Repetitions of a full measurement.
    rounds: u32,
    /// Times the time scale where processes move.
    moving: f64,
    /// The same with rotation, which moves some of them again and again.
    rotating: f64,
    /// Other users' processes run in phases.
    has_background: bool,
    /// A quarter of the workstations is slow.
    has_slow: bool,
}

/// K identical processes. Up to 16 of them move at the same moment, and share this machine's few CPUs for that: a larger time scale keeps it short beside their work.
pub const TABLE1: Balance = Balance {
    name: "table1",
    few: &[(16, EQUAL), (17, EQUAL), (24, EQUAL), (33, EQUAL)],
    all: &[],
    rotated: &[17],
    rounds: 3,
    moving: 2.4,
    rotating: 6.0,
    has_background: false,
    has_slow: false,
};

/// K processes of random lengths.
pub const FIG2: Balance = Balance {
    name: "fig2",
    few: &[(20, RANDOM), (36, RANDOM)],
    all: &[(8, RANDOM), (16, RANDOM), (20, RANDOM), (24, RANDOM), (28, RANDOM), (32, RANDOM), (36, RANDOM), (40, RANDOM), (48, RANDOM)],
    rotated: &[36],
    rounds: 2,
    moving: 2.0,
    rotating: 2.0,
    ..TABLE1
};

/// K identical processes beside a background load, whose phases are short: a larger time scale keeps a move short beside them.
pub const FIG3: Balance = Balance {
    name: "fig3",
    few: &[(20, EQUAL)],
    all: &[(8, EQUAL), (16, EQUAL), (20, EQUAL), (24, EQUAL), (32, EQUAL), (40, EQUAL)],
    rotated: &[],
    rounds: 2,
    moving: 3.0,
    has_background: true,
    ..TABLE1
};

/// Workstations of two speeds.
pub const HETERO: Balance = Balance {
    name: "hetero",
    few: &[(16, EQUAL), (16, RANDOM)],
    all: &[(12, EQUAL), (16, EQUAL), (24, EQUAL), (32, EQUAL), (16, RANDOM), (32, RANDOM)],
    rotated: &[],
    rounds: 2,
    moving: MOVING,
    has_slow: true,
    ..TABLE1
};

impl Balance {
    fn points(&self, size: Size) -> Vec<(u32, &'static str)> {
        match size {
            Size::Quick => self.few.to_vec(),
            // Those of the paper.
            _ if self.all.is_empty() => paper::TABLE1.iter().map(|row| (row.processes, EQUAL)).collect(),
            _ => self.all.to_vec(),
        }
    }

    /// Speeds of the workstations, relative to a normal one.
    fn speeds(&self, nodes: usize) -> Vec<f64> {
        let slow = if self.has_slow { nodes / 4 } else { 0 };
        (0..nodes).map(|index| if index < nodes - slow { 1.0 } else { 1.0 / SLOWER }).collect()
    }

    fn background(&self, step: &Step) -> Vec<Vec<f64>> {
        if self.has_background { background(step.seed.unwrap_or(0), step.round) } else { Vec::new() }
    }

    fn step(&self, plan: &Plan, round: u32, (processes, variant): (u32, &str), system: &str) -> Step {
        let is_drawn = self.has_background || variant == RANDOM;
        let times = match system {
            STATIC => STILL,
            ROTATED => self.rotating,
            _ => self.moving,
        };
        Step {
            processes,
            variant: variant.into(),
            system: system.into(),
            round,
            seed: is_drawn.then_some(plan.seed),
            time_scale_s: plan.scale.times(times).t_s(),
        }
    }

    fn ideal_s(&self, step: &Step, nodes: usize) -> f64 {
        ideal_s(&works_s(step), &self.speeds(nodes), &self.background(step))
    }
}

/// Work of each process, seconds of the paper.
fn works_s(step: &Step) -> Vec<f64> {
    match step.variant.as_str() {
        RANDOM => lengths(step.seed.unwrap_or(0), step.processes, step.round),
        _ => vec![WORK_S; step.processes as usize],
    }
}

impl Study for Balance {
    fn name(&self) -> &'static str {
        self.name
    }

    fn steps(&self, plan: &Plan) -> Vec<Step> {
        let mut steps = Vec::new();
        for round in plan.rounds(self.rounds) {
            let points = self.points(plan.size);
            steps.extend(points.iter().flat_map(|point| [STATIC, MOVED].map(|system| self.step(plan, round, *point, system))));
            // Last, because the daemons must be started again for it.
            let rotated = points.iter().filter(|(processes, _)| self.rotated.contains(processes));
            steps.extend(rotated.map(|point| self.step(plan, round, *point, ROTATED)));
        }
        steps
    }

    fn about_s(&self, step: &Step) -> f64 {
        let times = if step.system == STATIC { 1.4 } else { 1.05 };
        self.ideal_s(step, paper::NODES as usize) * times * step.time_scale_s / WORK_S + OVERHEAD_S
    }

    fn setting(&self) -> &'static str {
        if self.has_slow {
            "12 workstations with 5 % of a core each, 4 with a third of that"
        } else {
            "16 workstations with 5 % of a core each"
        }
    }

    fn open(&self, place: &Place, _first: &Step, stop: &StopFlag) -> Result<Box<dyn Bench>> {
        let slowest = self.speeds(place.nodes).iter().position(|speed| *speed < 1.0);
        let slow = slowest.map(|first| SlowNodes { first: first + 1, last: place.nodes, factor: 1.0 / SLOWER });
        let site = Site::open(place, slow.into_iter().collect(), stop)?;
        Ok(Box::new(OnSite { study: *self, site }))
    }

    fn section(&self, runs: &[Run]) -> Section {
        page::section(self.name, runs)
    }
}

/// The study, and where it is measured.
struct OnSite {
    study: Balance,
    site: Site,
}

impl Bench for OnSite {
    fn run(&mut self, step: &Step) -> Result<Vec<Outcome>> {
        let is_moved = step.system != STATIC;
        let system = if is_moved { System::Moved { rotation: step.system == ROTATED } } else { System::Static };
        let (phases, nodes) = (self.study.background(step), self.site.lab.nodes().len());
        let hosts = background_hosts(step.seed.unwrap_or(0), step.round, nodes);
        self.site.measure(step, system, self.study.ideal_s(step, nodes), |lab, scale, stop| {
            let cpu_s: Vec<f64> = works_s(step).into_iter().map(|work_s| scale.to_real_s(work_s) * SPEED).collect();
            let mut machine = VirtualMachine::boot(lab, stop)?;
            let mut background = Background::prepare(lab, &phases, &hosts, scale)?;
            let run = machine.run_each(Tasks { cpu_s: &cpu_s, moved: is_moved, at_go: &mut || background.start() });
            drop(background);
            let halted = machine.halt();
            let run = run?;
            halted.map(|()| run.elapsed_s)
        })
    }

    fn close(self: Box<Self>) -> Result<()> {
        self.site.close()
    }
}

/// Processes of other users. They end when dropped.
struct Background {
    processes: Vec<(Child, PipeWriter)>,
}

impl Background {
    /// Starts them; they wait.
    fn prepare(lab: &Lab, phases: &[Vec<f64>], hosts: &[usize], scale: TimeScale) -> Result<Self> {
        if phases.is_empty() {
            return Ok(Self { processes: Vec::new() });
        }
        lab.set_quota(false)?;
        let nodes = hosts.iter().filter_map(|host| lab.nodes().get(*host));
        let processes = nodes.zip(phases).map(|(node, phases)| Self::one(node, phases, scale)).collect::<Result<_>>()?;
        Ok(Self { processes })
    }

    fn one(node: &Node, phases: &[f64], scale: TimeScale) -> Result<(Child, PipeWriter)> {
        let (stdin, go) = std::io::pipe().map_err(failed("making a pipe"))?;
        // In turns CPU time, of which a workstation gives as much in a second as its speed says, and time.
        let real_s = |(at, phase): (usize, &f64)| scale.to_real_s(*phase) * if at % 2 == 0 { SPEED } else { 1.0 };
        let list: Vec<String> = phases.iter().enumerate().map(|phase| format!("{:.6}", real_s(phase))).collect();
        let argv = [find_beside("burn")?.into_os_string(), "--cycles".into(), list.join(",").into()];
        Ok((node.spawn(Exec::new(argv).cwd("/").stdin(stdin).signal_on_disconnect(Signal::SIGKILL))?, go))
    }

    fn start(&mut self) -> Result<()> {
        self.processes.iter_mut().try_for_each(|(_, go)| go.write_all(b"\n")).map_err(failed("starting the background load"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan(size: Size) -> Plan {
        Plan { size, repeat: None, seed: 1, scale: TimeScale::new(5.0).unwrap() }
    }

    #[test]
    fn steps_are_pairs_with_the_same_work() {
        for study in [&TABLE1, &FIG2, &FIG3, &HETERO] {
            let steps = study.steps(&plan(Size::Full));
            assert!(steps.len() >= 20, "{}", study.name);
            let paired: Vec<Step> = steps.iter().filter(|step| step.system != ROTATED).cloned().collect();
            for pair in paired.chunks(2) {
                assert_eq!((pair[0].system.as_str(), pair[1].system.as_str()), (STATIC, MOVED));
                assert_eq!(works_s(&pair[0]), works_s(&pair[1]));
                assert_eq!(study.background(&pair[0]), study.background(&pair[1]));
            }
            assert!(steps.iter().all(|step| steps.iter().filter(|other| *other == step).count() == 1), "a step twice in {}", study.name);
        }
    }

    #[test]
    fn ideals_are_the_papers_optimum() {
        let steps = TABLE1.steps(&plan(Size::Quick));
        let ideals: Vec<f64> = steps.iter().filter(|step| step.system == STATIC).map(|step| TABLE1.ideal_s(step, 16).round()).collect();
        assert_eq!(ideals, [300.0, 450.0, 450.0, 700.0]);
    }

    #[test]
    fn a_whole_measurement_has_its_time() {
        let minutes = |size| -> f64 {
            let studies = super::super::NAMES.map(|name| super::super::find(name).unwrap());
            studies.iter().map(|study| study.steps(&plan(size)).iter().map(|step| study.about_s(step)).sum::<f64>() / 60.0).sum()
        };
        assert!(minutes(Size::Quick) < 9.5, "{}", minutes(Size::Quick));
        assert!(minutes(Size::Full) < 85.0, "{}", minutes(Size::Full));
    }
}
