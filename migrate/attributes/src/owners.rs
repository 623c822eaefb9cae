//! The list of the state that patches keep. A move, a hop, a rebuild, parking and a checkpoint all use it through [`Group`](crate::carried::Group).

use std::fmt::Debug;
use std::io;
use std::path::Path;
use std::sync::Arc;

use crate::cpu::StateSizes;
use crate::cpu_time::{CpuClocks, is_filtered};
use crate::name_cache::NameCaches;
use crate::patch::{Libraries, Plan, retired};
use crate::resource_usage::Ledgers;

const ALL: [Steps; 4] = [steps::<CpuClocks>(), steps::<Ledgers>(), steps::<NameCaches>(), steps::<StateSizes>()];

/// One kind of state of a group.
pub(crate) trait Owner: Debug + Send + Sync {
    /// At the source, while the processes run: does all that would lengthen the downtime.
    fn examine(survey: &Survey) -> Self
    where
        Self: Sized;

    /// Makes the running processes map memory that only this state needs. Returns those that were stopped for that, each with its result.
    fn make_room(&self) -> Vec<(i32, io::Result<()>)> {
        Vec::new()
    }

    /// At the source, when they are stopped: writes the state to the image directory.
    fn capture(&self, dir: &Path) -> io::Result<()>;

    /// At the destination, before they run: adapts the state to this node, and applies it. Returns the failures.
    fn apply(processes: &[i32], dir: &Path) -> Vec<String>
    where
        Self: Sized;
}

struct Steps {
    examine: fn(&Survey) -> Arc<dyn Owner>,
    apply: fn(&[i32], &Path) -> Vec<String>,
}

const fn steps<T: Owner + 'static>() -> Steps {
    Steps { examine: |survey| Arc::new(T::examine(survey)), apply: T::apply }
}

/// The facts that all owners need.
pub(crate) struct Survey {
    pub(crate) processes: Vec<Surveyed>,
    /// The sizes of the XSAVE area here and at the destination.
    pub(crate) state_bytes: [u16; 2],
}

pub(crate) struct Surveyed {
    pub(crate) pid: i32,
    /// `None`: it has no glibc.
    pub(crate) plan: Option<Plan>,
    /// Patches are allowed, and it has no seccomp filter that might forbid their system calls.
    pub(crate) may_patch: bool,
}

impl Survey {
    pub(crate) fn of(processes: &[i32], may_patch: bool) -> Self {
        let mut libraries = Libraries::default();
        let survey = |&pid: &i32| Surveyed { pid, plan: libraries.plan(pid), may_patch: may_patch && !is_filtered(pid) };
        Self { processes: processes.iter().map(survey).collect(), state_bytes: [0; 2] }
    }

    pub(crate) fn patchable(&self) -> impl Iterator<Item = (i32, Option<&Plan>)> {
        self.processes.iter().filter(|process| process.may_patch).map(|process| (process.pid, process.plan.as_ref()))
    }

    /// The processes that have yet to create the patcher's mapping, each with the address for it.
    pub(crate) fn without_room(&self) -> Vec<(i32, u64)> {
        self.patchable().filter_map(|(pid, plan)| Some((pid, plan?.with_mapping.as_ref()?.0))).collect()
    }
}

pub(crate) fn examine(survey: &Survey) -> Vec<Arc<dyn Owner>> {
    ALL.iter().map(|steps| (steps.examine)(survey)).collect()
}

pub(crate) fn apply(processes: &[i32], dir: &Path) -> Vec<String> {
    retired::remove(processes, dir).into_iter().chain(ALL.iter().flat_map(|steps| (steps.apply)(processes, dir))).collect()
}
