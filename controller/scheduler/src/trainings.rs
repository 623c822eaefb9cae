//! Recognizes a PyTorch training with the workers of its `DataLoader`.
//!
//! A worker creates shared memory for each batch and passes its descriptor to the training, so it would be recalled at once. A training
//! therefore moves only with all its descendants, including the workers that it starts for later epochs.

use std::collections::BTreeMap;

use mosix_probe::ProcessSample;
use mosix_sys::programs::{FORK_SERVER, PYTORCH_WORKER};

use crate::process_tree::Family;

/// The start time of each training, by PID. An entry is removed when its process exits.
#[derive(Debug, Default)]
pub(crate) struct Trainings(BTreeMap<u32, u64>);

impl Trainings {
    pub(crate) fn update(&mut self, processes: &[ProcessSample], is_fork_server: impl Fn(u32) -> bool) {
        let mut workers = processes.iter().filter(|process| process.comm == PYTORCH_WORKER).peekable();
        if self.0.is_empty() && workers.peek().is_none() {
            return;
        }
        let family = Family::new(processes);
        self.0.retain(|pid, start_time_ns| family.get(*pid).is_some_and(|process| process.start_time_ns == *start_time_ns));
        for worker in workers {
            // An orphan has been adopted by init.
            let training = || family.line(worker).skip(1).find(|member| !is_fork_server(member.pid)).filter(|member| member.pid > 1);
            if !self.is_bound(&family, worker) {
                self.0.extend(training().map(|training| (training.pid, training.start_time_ns)));
            }
        }
    }

    /// Whether this process moves only with its parent.
    pub(crate) fn is_bound<'a>(&self, family: &Family<'a>, process: &'a ProcessSample) -> bool {
        !self.0.is_empty() && family.line(process).skip(1).any(|member| self.0.contains_key(&member.pid))
    }

    /// Whether this process is a training or one of its descendants.
    pub(crate) fn has_member<'a>(&self, family: &Family<'a>, process: &'a ProcessSample) -> bool {
        self.0.contains_key(&process.pid) || self.is_bound(family, process)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

pub(crate) fn is_fork_server(pid: u32) -> bool {
    mosix_sys::procfs::memory_text(pid, "cmdline").is_ok_and(|words| words.contains(FORK_SERVER))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_descendants_of_a_training_stay_bound_between_its_epochs() {
        let process = |(pid, ppid, comm): (u32, u32, &str)| ProcessSample { pid, ppid, comm: comm.into(), ..ProcessSample::default() };
        let mut all = [(4, 1, "bash"), (5, 4, "python"), (6, 5, "python"), (7, 6, PYTORCH_WORKER), (8, 4, "python")].map(process);
        let mut trainings = Trainings::default();
        for comm in [PYTORCH_WORKER, "python"] {
            all[3].comm = comm.into();
            trainings.update(&all, |pid| pid == 6);
            assert_eq!(all.each_ref().map(|process| trainings.is_bound(&Family::new(&all), process)), [false, false, true, true, false]);
        }
        trainings.update(&all[..1], |_| false);
        assert!(trainings.is_empty());
    }
}
