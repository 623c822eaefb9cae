//! Reads the counters by a BPF program that walks all tasks in the kernel (`iter/task`), and has hooks count IPC ([`hooks`]).
//!
//! [`BpfCollector::open`] looks up where this kernel keeps its fields ([`crate::btf`]), hands the offsets over as
//! frozen read-only data, loads the programs and compares what the iterator says of this very process with the truth. A pass makes
//! a new iterator (a file), reads it to its end and closes it: the totals that the hooks have counted come with each process. Pairs,
//! flows and ended processes are then taken out of their maps. Nothing is pinned, nothing stays behind: all of it
//! ends with this process, however that ends.

pub(crate) mod hooks;
mod offsets;
pub(crate) mod overlay;
pub(crate) mod programs;
mod readings;
mod windows;

use crate::{
    IpcMode, ProbeError,
    collector::{Collector, Talk},
    procfs,
};
use aya::{
    Btf, Ebpf, EbpfLoader,
    maps::{Array, Map, MapData, RingBuf},
    programs::Iter,
};
use hooks::{Hook, HookState};
use mosix_ebpf::{
    ABSENT, EXITS, ExitRecord, FLOWS, FlowKey, ITER_TASK, IpcTotals, LOST, Lost, OFFSETS, Offsets, PAIRS, PROGRAMS, PairKey, TaskRecord,
    Traffic, Volume, flags, from_bytes,
};
use mosix_sys::bpf;
use nix::unistd;
use overlay::Overlays;
use programs::ProgramEvents;
use readings::Readings;
use std::{
    fs::File,
    io::{ErrorKind, Read as _},
    os::fd::{AsFd as _, BorrowedFd, OwnedFd},
};
use windows::Watch;

/// The kernel collects this much (8 pages) before it hands over.
const BUFFER_BYTES: usize = 32 << 10;
/// More tasks than Linux can have (PID_MAX_LIMIT): a stream that is longer makes no sense.
const MAX_RECORDS: usize = 4 << 20;

static OBJECT: &[u8] = aya::include_bytes_aligned!(concat!(env!("OUT_DIR"), "/mosix-bpf.o"));

/// The loaded programs.
pub(crate) struct BpfCollector {
    ebpf: Ebpf,
    buffer: Vec<u8>,
    /// The kernel counts waits for a CPU.
    has_wait: bool,
    hooks: Vec<HookState>,
    overlays: Option<Overlays>,
    /// Keeps the hook for ended processes attached.
    _exit: Option<OwnedFd>,
    exec: Option<Hook>,
    exits: Option<RingBuf<MapData>>,
    /// What the programs say in words.
    #[cfg(feature = "bpf-log")]
    words: Option<aya_log::EbpfLogger<&'static dyn log::Log>>,
    watch: Watch,
    /// Watched time when pairs and flows were last taken out.
    taken_at_ns: u64,
    /// What was read of them while they are written to all the time.
    pairs: Readings<PairKey, Volume>,
    flows: Readings<FlowKey, Traffic>,
}

impl BpfCollector {
    /// Loads the programs and tries them out.
    pub(crate) fn open(mode: IpcMode) -> Result<Self, ProbeError> {
        let offsets = offsets::find_offsets()?;
        let btf = Btf::from_sys_fs().map_err(|error| ProbeError::bpf("reading its types", &error))?;
        let mut ebpf = load(&offsets, &btf)?;
        let (mut hooks, exit, ipc) = try_hooks(&mut ebpf, &btf, mode);
        let (exec_state, exec) = hooks::EXEC.try_out(&mut ebpf, &btf);
        hooks.push(exec_state);
        let overlays = Overlays::load(&mut ebpf, &btf);
        hooks.push(hooks::overlays(overlays.as_ref().err().map(ToString::to_string)));
        drop(btf);
        let exits = ebpf.take_map(EXITS).and_then(|map| RingBuf::try_from(map).ok());
        #[cfg(feature = "bpf-log")]
        let words = aya_log::EbpfLogger::init(&mut ebpf).ok();
        release_free_memory();
        hooks.insert(0, hooks::iterator(None));
        let has_wait = offsets.task_run_delay != ABSENT;
        let buffer = vec![0; BUFFER_BYTES];
        let mut collector = Self {
            ebpf,
            buffer,
            has_wait,
            hooks,
            overlays: overlays.ok(),
            _exit: None,
            exec,
            exits,
            #[cfg(feature = "bpf-log")]
            words,
            watch: Watch::Off,
            taken_at_ns: 0,
            pairs: Readings::default(),
            flows: Readings::default(),
        };
        // The first pass also tells the hooks whose processes count.
        collector.check_against_self()?;
        collector._exit = exit.and_then(|hook| hook.attach().ok());
        collector.watch = Watch::start(mode, ipc);
        Ok(collector)
    }

    /// A new pass over all tasks.
    fn pass(&mut self) -> Result<File, ProbeError> {
        #[cfg(feature = "bpf-log")]
        self.words.iter_mut().for_each(aya_log::EbpfLogger::flush);
        let program = program(&mut self.ebpf)?;
        let id = program.attach().map_err(|error| ProbeError::bpf("attaching it", &error))?;
        let link = program.take_link(id).map_err(|error| ProbeError::bpf("attaching it", &error))?;
        link.into_file().map_err(|error| ProbeError::bpf("creating an iterator", &error))
    }

    /// A wrong offset shows here: this process knows itself.
    fn check_against_self(&mut self) -> Result<(), ProbeError> {
        let pid = unistd::getpid().as_raw() as u32;
        let mut found = None;
        self.collect(&mut |record, _| {
            if record.tid == pid {
                found = Some(*record);
            }
        })?;
        let record = found.ok_or_else(|| ProbeError::Implausible(format!("this process ({pid}) is not in its list")))?;
        check(&record)
    }
}

impl Collector for BpfCollector {
    fn watch_soon(&self) {
        self.watch.open_soon();
    }

    fn rest(&self, rests: bool) {
        self.watch.rest(rests);
    }

    fn collect(&mut self, each: &mut dyn FnMut(&TaskRecord, Option<&IpcTotals>)) -> Result<(), ProbeError> {
        let mut file = self.pass()?;
        let mut records = 0;
        // Bytes of an incomplete record at the front of the buffer.
        let mut rest = 0;
        loop {
            let length = match file.read(&mut self.buffer[rest..]) {
                Ok(0) => return end_of_stream(rest),
                Ok(length) => rest + length,
                Err(error) if error.kind() == ErrorKind::Interrupted => continue,
                Err(error) => return Err(ProbeError::bpf("running it", &error)),
            };
            let mut at = 0;
            while let Some((record, totals, size)) = next_record(&self.buffer[at..length]) {
                each(&record, totals.as_ref());
                at += size;
                records += 1;
            }
            if records > MAX_RECORDS {
                return Err(ProbeError::Implausible(format!("more than {MAX_RECORDS} tasks")));
            }
            self.buffer.copy_within(at..length, 0);
            rest = length - at;
        }
    }

    fn ended(&mut self, each: &mut dyn FnMut(&ExitRecord)) {
        let Some(exits) = &mut self.exits else { return };
        while let Some(item) = exits.next() {
            if let Some(record) = from_bytes(&item) {
                each(&record);
            }
        }
    }

    fn talk(&mut self) -> Result<Talk, ProbeError> {
        let watched_ns = self.watch.watched_ns();
        let mut talk = Talk { watched_ns, ..Talk::default() };
        // As long as a window is open its pairs stay in the kernel.
        if watched_ns == self.taken_at_ns {
            return Ok(talk);
        }
        self.taken_at_ns = watched_ns;
        let (pairs, flows) = (table(&self.ebpf, PAIRS), table(&self.ebpf, FLOWS));
        if let Watch::Always { .. } = self.watch {
            if let Some(map) = pairs {
                talk.pairs = self.pairs.growth(map).map_err(|error| ProbeError::bpf("reading pairs", &error))?;
            }
            if let Some(map) = flows {
                talk.flows = self.flows.growth(map).map_err(|error| ProbeError::bpf("reading flows", &error))?;
            }
            return Ok(talk);
        }
        if let Some(map) = pairs {
            bpf::drain(map, |key, volume| talk.pairs.push((key, volume))).map_err(|error| ProbeError::bpf("reading pairs", &error))?;
        }
        if let Some(map) = flows {
            bpf::drain(map, |key, traffic| talk.flows.push((key, traffic))).map_err(|error| ProbeError::bpf("reading flows", &error))?;
        }
        Ok(talk)
    }

    fn lost(&self) -> Lost {
        let map = self.ebpf.map(LOST).and_then(|map| Array::<_, Counters>::try_from(map).ok());
        map.and_then(|map| map.get(&0, 0).ok()).map_or_else(Lost::default, |counters| counters.0)
    }

    fn take_overlays(&mut self) -> Option<Overlays> {
        self.overlays.take()
    }

    fn take_program_events(&mut self) -> Option<ProgramEvents> {
        ProgramEvents::attach(&self.exec.take()?, self.ebpf.take_map(PROGRAMS)?.try_into().ok()?)
    }

    fn hooks(&self) -> Vec<HookState> {
        self.hooks.clone()
    }

    fn name(&self) -> String {
        if self.has_wait { "bpf iter/task".to_owned() } else { "bpf iter/task, without waiting times".to_owned() }
    }
}

fn table<'a>(ebpf: &'a Ebpf, name: &str) -> Option<BorrowedFd<'a>> {
    match ebpf.map(name)? {
        Map::LruHashMap(data) => Some(data.fd().as_fd()),
        _ => None,
    }
}

/// [`Lost`] for the library's checks.
#[derive(Clone, Copy)]
#[repr(transparent)]
struct Counters(Lost);

// SAFETY: `Lost` is plain data, as its implementation of `Plain` promises.
unsafe impl aya::Pod for Counters {}

/// The record at the front of `bytes` with what follows it, and their size; `None` if it is not complete.
fn next_record(bytes: &[u8]) -> Option<(TaskRecord, Option<IpcTotals>, usize)> {
    let record: TaskRecord = from_bytes(bytes)?;
    if !record.has(flags::IPC) {
        return Some((record, None, TaskRecord::SIZE));
    }
    let totals = bytes.get(TaskRecord::SIZE..).and_then(from_bytes)?;
    Some((record, Some(totals), TaskRecord::SIZE + IpcTotals::SIZE))
}

fn end_of_stream(rest: usize) -> Result<(), ProbeError> {
    if rest == 0 { Ok(()) } else { Err(ProbeError::Implausible(format!("the list ends with a part of a record ({rest} bytes)"))) }
}

fn program(ebpf: &mut Ebpf) -> Result<&mut Iter, ProbeError> {
    let missing = || ProbeError::Bpf { step: "looking for it", why: format!("the object has no program {ITER_TASK}") };
    let program = ebpf.program_mut(ITER_TASK).ok_or_else(missing)?;
    program.try_into().map_err(|error: aya::programs::ProgramError| ProbeError::bpf("looking for it", &error))
}

fn load(offsets: &Offsets, btf: &Btf) -> Result<Ebpf, ProbeError> {
    let words = offsets.to_words();
    let mut loader = EbpfLoader::new();
    loader.btf(Some(btf)).override_global(OFFSETS, words.as_slice(), true);
    let mut ebpf = loader.load(OBJECT).map_err(|error| ProbeError::bpf("preparing it", &error))?;
    program(&mut ebpf)?.load("task", btf).map_err(|error| ProbeError::bpf("loading it", &error))?;
    Ok(ebpf)
}

/// Tries all hooks: their states, the one for ended processes, and those for IPC.
fn try_hooks(ebpf: &mut Ebpf, btf: &Btf, mode: IpcMode) -> (Vec<HookState>, Option<Hook>, Vec<Hook>) {
    let (state, exit) = hooks::EXIT.try_out(ebpf, btf);
    let mut states = vec![state];
    if mode == IpcMode::Off {
        return (states, exit, Vec::new());
    }
    let mut ipc = hooks::try_ipc(ebpf, btf);
    states.append(&mut ipc.states);
    (states, exit, ipc.hooks)
}

/// Gives back to the system what the type information occupied: a daemon that idles should be small.
fn release_free_memory() {
    #[cfg(target_env = "gnu")]
    // SAFETY: no preconditions; only memory that the allocator has free is touched.
    let _released = unsafe { libc::malloc_trim(0) };
}

/// Compares what the program says of this process with what the system calls say.
fn check(record: &TaskRecord) -> Result<(), ProbeError> {
    let pid = unistd::getpid().as_raw() as u32;
    let id = |result: nix::Result<unistd::Pid>| result.map_or(0, |pid| pid.as_raw() as u32);
    let facts = [
        ("pid", record.tgid, pid),
        ("leader", u32::from(record.has(flags::LEADER)), 1),
        ("parent", record.ppid, unistd::getppid().as_raw() as u32),
        ("process group", record.pgid, unistd::getpgrp().as_raw() as u32),
        ("session", record.sid, id(unistd::getsid(None))),
        ("user", record.uid, unistd::getuid().as_raw()),
        ("kernel thread", u32::from(record.has(flags::KERNEL_THREAD)), 0),
        ("end", record.exit_state, 0),
    ];
    if let Some((what, told, truth)) = facts.into_iter().find(|(_, told, truth)| told != truth) {
        return Err(ProbeError::Implausible(format!("{what} of this process is {truth}, not {told}")));
    }
    if record.anon_pages == 0 || record.threads == 0 {
        return Err(ProbeError::Implausible("this process has no memory or no threads".to_owned()));
    }
    // The rest can be compared only where a /proc of this namespace is mounted.
    let Ok(stat) = procfs::own_stat() else { return Ok(()) };
    let tick_ns = procfs::tick_ns();
    if stat.comm != record.comm || stat.start_time_ns.abs_diff(record.start_boottime_ns) > 2 * tick_ns {
        return Err(ProbeError::Implausible("name or start time of this process".to_owned()));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn totals_follow_their_record() {
        let record = |bits| {
            let mut bytes = [0u8; TaskRecord::SIZE + IpcTotals::SIZE];
            let at = std::mem::offset_of!(TaskRecord, flags);
            bytes[at..at + 4].copy_from_slice(&u32::to_ne_bytes(bits));
            bytes
        };
        assert!(next_record(&record(flags::LEADER)).is_some_and(|(_, totals, size)| totals.is_none() && size == TaskRecord::SIZE));
        let whole = record(flags::IPC);
        assert!(next_record(&whole).is_some_and(|(_, totals, size)| totals.is_some() && size == whole.len()));
        assert!(next_record(&whole[..whole.len() - 1]).is_none());
    }

    #[test]
    fn a_truncated_stream_is_an_error() {
        assert!(end_of_stream(0).is_ok());
        assert!(end_of_stream(1).unwrap_err().to_string().contains("part of a record"));
    }

    #[test]
    fn wrong_facts_are_noticed() {
        let record = TaskRecord { tgid: unistd::getpid().as_raw() as u32, ..TaskRecord::default() };
        assert!(check(&record).unwrap_err().to_string().contains("leader"));
    }

    #[test]
    fn the_kernel_accepts_the_programs_of_overlays() {
        match BpfCollector::open(IpcMode::Off) {
            Ok(mut collector) => assert!(collector.take_overlays().is_some(), "{:?}", collector.hooks.last()),
            Err(why) => println!("skipped: {why}"),
        }
    }

    /// Processes for which something is counted.
    fn counted(collector: &BpfCollector) -> Vec<u32> {
        let map = aya::maps::HashMap::<_, u32, [u8; IpcTotals::SIZE]>::try_from(collector.ebpf.map(mosix_ebpf::TOTALS).unwrap()).unwrap();
        map.keys().flatten().collect()
    }

    #[test]
    fn what_was_counted_goes_with_its_process() {
        let mut collector = match BpfCollector::open(IpcMode::Always) {
            Ok(collector) => collector,
            Err(why) => return println!("skipped: {why}"),
        };
        if let Some(why) = collector
            .hooks
            .iter()
            .filter(|hook| ["sched_process_exit", "sys_exit"].contains(&hook.hook))
            .find_map(|hook| hook.why_not.as_ref())
        {
            return println!("skipped: {why}");
        }
        if !std::fs::read_to_string("/proc/self/status")
            .unwrap()
            .lines()
            .any(|line| line.split_whitespace().count() == 2 && line.starts_with("NSpid"))
        {
            return println!("skipped: not in the initial pid namespace, whose numbers are the keys");
        }
        let mut child = std::process::Command::new("cat").stdin(std::process::Stdio::piped()).spawn().unwrap();
        let pid = child.id();
        let deadline = std::time::Instant::now() + std::time::Duration::from_secs(60);
        while !counted(&collector).contains(&pid) {
            assert!(std::time::Instant::now() < deadline, "its system calls are not counted");
        }
        drop(child.stdin.take());
        child.wait().unwrap();
        assert!(!counted(&collector).contains(&pid));
        let mut ended = Vec::new();
        collector.ended(&mut |record| ended.push(record.tgid));
        assert!(ended.contains(&pid));
    }
}
