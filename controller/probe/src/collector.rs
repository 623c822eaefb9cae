//! What the two ways to read the kernel's counters have in common.

use crate::{HookState, Overlays, ProbeError, ProgramEvents};
use mosix_ebpf::{ExitRecord, FlowKey, IpcTotals, Lost, PairKey, TaskRecord, Traffic, Volume};

/// Reads the counters of all threads.
///
/// Both give the records of the `iter/task` program: [`mosix_ebpf::flags::LEADER`] marks the one that describes the
/// process, times are totals since the start of the thread. What only BPF can tell is nothing by default.
pub(crate) trait Collector: Send {
    /// Calls `each` once for every thread there is, with what its process has communicated if the thread is the leader. Threads that
    /// come or go meanwhile may be missed.
    fn collect(&mut self, each: &mut dyn FnMut(&TaskRecord, Option<&IpcTotals>)) -> Result<(), ProbeError>;

    /// Calls `each` for every process that has ended since the last call.
    fn ended(&mut self, _each: &mut dyn FnMut(&ExitRecord)) {}

    /// Who has talked to whom since the last call, as far as the windows are closed.
    fn talk(&mut self) -> Result<Talk, ProbeError> {
        Ok(Talk::default())
    }

    /// See [`crate::Probe::watch_soon`].
    fn watch_soon(&self) {}

    /// See [`crate::Probe::rest`].
    fn rest(&self, _rests: bool) {}

    /// What has had no room so far.
    fn lost(&self) -> Lost {
        Lost::default()
    }

    /// See [`crate::Probe::take_overlays`].
    fn take_overlays(&mut self) -> Option<Overlays> {
        None
    }

    /// See [`crate::Probe::take_program_events`].
    fn take_program_events(&mut self) -> Option<ProgramEvents> {
        None
    }

    /// What works and what does not.
    fn hooks(&self) -> Vec<HookState>;

    /// How it reads, in words for a person.
    fn name(&self) -> String;
}

/// Messages by sender and receiver, with the process ids of the initial pid namespace.
#[derive(Default)]
pub(crate) struct Talk {
    /// Time for which IPC has been watched so far, in ns.
    pub(crate) watched_ns: u64,
    pub(crate) pairs: Vec<(PairKey, Volume)>,
    pub(crate) flows: Vec<(FlowKey, Traffic)>,
}
