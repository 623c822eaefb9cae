//! The probe: a collector, a tracker and the machine's own figures, put together.

use crate::{
    HookState, IpcMode, Overlays, ProbeError, ProgramEvents, Sample,
    collector::Collector,
    delta::Tracker,
    kernel::{BpfCollector, hooks::all_missing},
    procfs::ProcCollector,
    system::{MachineReader, Now},
};

/// Takes samples of the processes of this node.
pub trait Probe: Send {
    /// Reads all counters and compares them with the sample before.
    ///
    /// # Errors
    /// Something of the kernel could not be read. The probe stays usable; the next sample is a first one again.
    fn sample(&mut self) -> Result<Sample, ProbeError>;

    /// Has communication watched as soon as may be, if that is done in windows ([`IpcMode::Windows`]): there is somebody of whom nothing is known.
    fn watch_soon(&self) {}

    /// While nobody wants to know who communicates no new window is opened.
    fn rest(&self, _rests: bool) {}

    /// Hands out, once, the programs that show the figures of remote processes in `/proc`. They are loaded with the others, which need the same types of the kernel.
    fn take_overlays(&mut self) -> Option<Overlays> {
        None
    }

    /// Begins to report the starts and exits of programs. `None` without BPF, and from the second call on.
    fn take_program_events(&mut self) -> Option<ProgramEvents> {
        None
    }

    /// How it measures, and if it is not by BPF, why not: one line for a person.
    fn backend(&self) -> String;

    /// What was tried in the kernel, and what is measured instead of what does not work.
    fn hooks(&self) -> Vec<HookState>;
}

struct Measuring<C> {
    collector: C,
    tracker: Tracker,
    /// Opened by the first sample, so that opening a probe cannot fail for this.
    machine: Option<MachineReader>,
    /// Why a better collector is not used.
    instead: Option<ProbeError>,
}

impl<C: Collector> Measuring<C> {
    fn new(collector: C, instead: Option<ProbeError>) -> Self {
        Self { collector, tracker: Tracker::default(), machine: None, instead }
    }
}

impl<C: Collector> Probe for Measuring<C> {
    fn sample(&mut self) -> Result<Sample, ProbeError> {
        let reader = match &mut self.machine {
            Some(reader) => reader,
            empty => empty.insert(MachineReader::open()?),
        };
        let machine = reader.read(Now::read())?;
        // Before the counters: what comes after is for the next sample.
        let talk = self.collector.talk()?;
        let mut reading = self.tracker.begin(Now::read(), machine, talk.watched_ns);
        self.collector.collect(&mut |record, totals| reading.add(record, totals))?;
        self.collector.ended(&mut |record| reading.add_ended(record));
        Ok(reading.finish(&talk, self.collector.lost()))
    }

    fn watch_soon(&self) {
        self.collector.watch_soon();
    }

    fn rest(&self, rests: bool) {
        self.collector.rest(rests);
    }

    fn take_overlays(&mut self) -> Option<Overlays> {
        self.collector.take_overlays()
    }

    fn take_program_events(&mut self) -> Option<ProgramEvents> {
        self.collector.take_program_events()
    }

    fn backend(&self) -> String {
        match &self.instead {
            Some(why) => format!("{} ({why})", self.collector.name()),
            None => self.collector.name(),
        }
    }

    fn hooks(&self) -> Vec<HookState> {
        match &self.instead {
            Some(why) => all_missing(&why.to_string()),
            None => self.collector.hooks(),
        }
    }
}

/// The best probe that this machine allows: BPF, else `/proc`. Never fails; [`Probe::backend`] says what was refused.
///
/// Takes some 100 ms: the kernel's type information is read once, and given back.
#[must_use]
pub fn open() -> Box<dyn Probe> {
    open_with(IpcMode::default())
}

/// As [`open`], with another choice of when communication is watched. From `/proc` it never is.
#[must_use]
pub fn open_with(mode: IpcMode) -> Box<dyn Probe> {
    match BpfCollector::open(mode) {
        Ok(collector) => Box::new(Measuring::new(collector, None)),
        Err(why) => Box::new(Measuring::new(ProcCollector::new(), Some(why))),
    }
}

/// A probe that measures by BPF.
///
/// # Errors
/// The kernel or its configuration does not allow it, or its structures are not as expected.
pub fn open_bpf(mode: IpcMode) -> Result<Box<dyn Probe>, ProbeError> {
    Ok(Box::new(Measuring::new(BpfCollector::open(mode)?, None)))
}

/// A probe that reads `/proc`.
#[must_use]
pub fn open_proc() -> Box<dyn Probe> {
    Box::new(Measuring::new(ProcCollector::new(), None))
}
