//! Placement of bursts by the daemon's rules, with its costs. All jobs of one home count as siblings.
//!
//! Unlike the daemon, the model knows the load of every node exactly, and no placement is refused.

use std::collections::VecDeque;

use mosix_policy::burst::{Dispatch, Siblings, TICK_S, Target, Usage, Waiting, dispatch, is_burst, max_leaving};
use mosix_policy::{Affinity, Stance};

use crate::event::Event;
use crate::node::NodeIx;
use crate::process::ProcIx;
use crate::spec::BurstSpec;
use crate::world::World;

/// The jobs of one home that run nowhere yet.
#[derive(Debug, Default)]
pub(crate) struct Burst {
    pub(crate) siblings: Siblings,
    held: VecDeque<ProcIx>,
    /// With their targets and times of arrival.
    leaving: Vec<(ProcIx, NodeIx, f64)>,
    /// Until then the main thread of home's shim, or home's link, is busy.
    busy_until_s: f64,
    is_large: bool,
}

impl World {
    /// A job is born.
    pub(crate) fn hold(&mut self, ix: ProcIx, home: NodeIx) {
        let burst = self.bursts.entry(home).or_default();
        if burst.held.is_empty() && burst.leaving.is_empty() {
            self.queue.push(self.now_s, Event::Burst { home });
        }
        burst.held.push_back(ix);
    }

    /// One round of the daemon.
    pub(crate) fn place_burst(&mut self, home: NodeIx) {
        let (Some(mut burst), Some(spec)) = (self.bursts.remove(&home), self.scenario.policy.bursts) else { return };
        let now_s = self.now_s;
        for (ix, target, _) in burst.leaving.extract_if(.., |(.., at_s)| *at_s <= now_s) {
            self.start_held(ix, if self.nodes[target].up { target } else { home });
        }
        burst.is_large |= is_burst(burst.held.len() + self.nodes[home].running as usize, self.nodes[home].cpus);
        while let Some(&ix) = burst.held.front() {
            match self.dispatch(&burst, ix, home) {
                // The model neglects the work that a job does at home before its turn.
                Dispatch::Wait | Dispatch::Defer => break,
                Dispatch::Run => self.start_held(ix, home),
                Dispatch::Leave(target) => {
                    let at_s = self.arrival_s(&mut burst, spec);
                    burst.leaving.push((ix, target.0 as usize, at_s));
                }
            }
            burst.held.pop_front();
        }
        if !burst.held.is_empty() || !burst.leaving.is_empty() {
            self.queue.push(now_s + TICK_S, Event::Burst { home });
        }
        self.bursts.insert(home, burst);
    }

    fn arrival_s(&self, burst: &mut Burst, spec: BurstSpec) -> f64 {
        let begin_s = burst.busy_until_s.max(self.now_s);
        burst.busy_until_s = begin_s + spec.serial_s.max(spec.memory_mb / self.scenario.network.interface_mb_s);
        burst.busy_until_s.max(begin_s + spec.duration_s)
    }

    fn start_held(&mut self, ix: ProcIx, at: NodeIx) {
        let home = self.processes[ix].home;
        if !self.nodes[home].up {
            return self.never_born(ix);
        }
        self.start(ix, at);
        self.note_placed(home, at);
    }

    fn dispatch(&mut self, burst: &Burst, ix: ProcIx, home: NodeIx) -> Dispatch {
        if !burst.is_large || !self.nodes[home].up {
            return Dispatch::Run;
        }
        self.touch(home);
        let (node, processes) = (&self.nodes[home], &mut self.processes);
        let forecast = burst.siblings.forecast(node.processes.iter().map(|ix| {
            let process = &mut processes[*ix];
            node.settle(process);
            Usage { work_s: process.work_s - process.left_s, remote_io_s: 0.0, memory_bytes: process.memory_bytes }
        }));
        let job = &self.processes[ix];
        let target = |at: NodeIx| {
            let coming = burst.leaving.iter().filter(|(_, target, _)| *target == at).count() as u16;
            let is_busy = coming >= self.params.max_in || burst.leaving.len() >= max_leaving(node.cpus).into();
            Target { figures: self.figures(at).with_more(coming, u64::from(coming) * job.memory_bytes), is_busy }
        };
        let is_open = |at: &NodeIx| {
            *at != home && self.nodes[*at].up && self.nodes[*at].stance == Stance::Open && self.nodes[*at].features.covers(job.needs)
        };
        let targets: Vec<Target> = (0..self.nodes.len()).filter(is_open).map(target).collect();
        let waiting = Waiting {
            forecast,
            kappa: job.kappa,
            affinity: &Affinity::default(),
            age_s: self.now_s - job.born_s,
            queue: u16::try_from(burst.held.len()).unwrap_or(u16::MAX),
            is_spread: !burst.leaving.is_empty() || self.metrics.placed > 0,
        };
        dispatch(&self.params, &waiting, &self.figures(home), &targets)
    }
}
