//! What a sample tells of the machine as a whole, and the clocks.

use crate::{ProbeError, speed};
use nix::{
    time::{ClockId, clock_gettime},
    unistd::{SysconfVar, sysconf},
};
use std::{fs, fs::File, os::unix::fs::FileExt};

const MEMINFO: &str = "/proc/meminfo";
/// CPUs come and go rarely; they are counted again after so many samples.
const SAMPLES_PER_CPU_COUNT: u32 = 64;

/// When a reading was taken.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Now {
    /// For periods, in ns: stands still while the machine sleeps, as processes do.
    pub(crate) monotonic_ns: u64,
    /// For ages, in ns since boot.
    pub(crate) boottime_ns: u64,
}

impl Now {
    pub(crate) fn read() -> Self {
        Self { monotonic_ns: clock_ns(ClockId::CLOCK_MONOTONIC), boottime_ns: clock_ns(ClockId::CLOCK_BOOTTIME) }
    }
}

/// The CPU time of the calling thread.
pub(crate) fn thread_cpu_time() -> std::time::Duration {
    std::time::Duration::from_nanos(clock_ns(ClockId::CLOCK_THREAD_CPUTIME_ID))
}

fn clock_ns(clock: ClockId) -> u64 {
    // Cannot fail for these clocks; if it did, a period of zero is handled like a first sample.
    clock_gettime(clock).map_or(0, |time| time.tv_sec() as u64 * 1_000_000_000 + time.tv_nsec() as u64)
}

/// Facts about the machine.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Machine {
    pub(crate) memory_total_bytes: u64,
    pub(crate) memory_available_bytes: u64,
    pub(crate) memory_free_bytes: u64,
    pub(crate) cpus: u32,
    pub(crate) steal: f64,
    pub(crate) clock: f64,
}

const STAT: &str = "/proc/stat";
/// The kernel writes down all its interrupts for whoever asks for stolen time: not often.
const SPEED_EVERY_NS: u64 = 30_000_000_000;

/// Of less time than a second of one CPU the share says little.
const TELLING_TICKS: u64 = 100;

/// Times of all CPUs together, in clock ticks.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct CpuTimes {
    busy: u64,
    stolen: u64,
    idle: u64,
    cpus: u64,
}

/// The share of the time that somebody wanted a CPU in which a hypervisor had taken that away. An idle machine loses next to nothing whatever the others do, so only
/// times tell in which half a CPU was wanted: otherwise idle machines would look faster than busy ones beside them.
#[derive(Default)]
struct Steal {
    last: CpuTimes,
    share: f64,
}

impl Steal {
    /// Without a look before, the time since boot counts.
    fn update(&mut self, times: Option<CpuTimes>) {
        let Some(now) = times else { return };
        let last = std::mem::replace(&mut self.last, now);
        let (stolen, idle) = (now.stolen.saturating_sub(last.stolen), now.idle.saturating_sub(last.idle));
        let wanted = now.busy.saturating_sub(last.busy).saturating_add(stolen);
        let is_busy = wanted.saturating_mul(2).saturating_mul(now.cpus) >= wanted.saturating_add(idle);
        if wanted >= TELLING_TICKS && is_busy {
            self.share = stolen as f64 / wanted as f64;
        }
    }
}

/// From `/proc/stat`. Guest time is part of user time.
fn cpu_times(stat: &[u8]) -> Option<CpuTimes> {
    let mut lines = stat.split(|byte| *byte == b'\n');
    let line = lines.next()?;
    let cpus = lines.take_while(|line| line.starts_with(b"cpu")).count() as u64;
    let mut words = std::str::from_utf8(line).ok()?.strip_prefix("cpu ")?.split_ascii_whitespace();
    let mut times = [0u64; 8];
    for time in &mut times {
        *time = words.next()?.parse().ok()?;
    }
    let [user, nice, system, idle, iowait, interrupts, soft_interrupts, stolen] = times;
    let busy = [user, nice, system, interrupts, soft_interrupts].into_iter().fold(0, u64::saturating_add);
    Some(CpuTimes { busy, stolen, idle: idle.saturating_add(iowait), cpus: cpus.max(1) })
}

/// Reads facts about the machine, with its files kept open.
pub(crate) struct MachineReader {
    meminfo: File,
    steal: Steal,
    clock: f64,
    speed_due_ns: u64,
    cpus: u32,
    samples: u32,
}

impl MachineReader {
    pub(crate) fn open() -> Result<Self, ProbeError> {
        let meminfo = File::open(MEMINFO).map_err(|error| ProbeError::read(MEMINFO, error))?;
        Ok(Self { meminfo, steal: Steal::default(), clock: 1.0, speed_due_ns: 0, cpus: 1, samples: 0 })
    }

    pub(crate) fn read(&mut self, now: Now) -> Result<Machine, ProbeError> {
        if self.samples.is_multiple_of(SAMPLES_PER_CPU_COUNT) {
            self.cpus = count_cpus();
        }
        self.samples = self.samples.wrapping_add(1);
        if now.monotonic_ns >= self.speed_due_ns {
            self.speed_due_ns = now.monotonic_ns + SPEED_EVERY_NS;
            self.clock = speed::clock();
            self.steal.update(fs::read(STAT).ok().and_then(|bytes| cpu_times(&bytes)));
        }
        // The values are among the first three lines.
        let mut bytes = [0; 256];
        let length = self.meminfo.read_at(&mut bytes, 0).map_err(|error| ProbeError::read(MEMINFO, error))?;
        let text = String::from_utf8_lossy(&bytes[..length]);
        Ok(Machine {
            memory_total_bytes: memory_value(&text, "MemTotal:")?,
            memory_available_bytes: memory_value(&text, "MemAvailable:")?,
            memory_free_bytes: memory_value(&text, "MemFree:")?,
            cpus: self.cpus,
            steal: self.steal.share,
            clock: self.clock,
        })
    }
}

fn count_cpus() -> u32 {
    let online = sysconf(SysconfVar::_NPROCESSORS_ONLN).ok().flatten();
    online.and_then(|count| u32::try_from(count).ok()).unwrap_or(1).max(1)
}

fn memory_value(text: &str, name: &str) -> Result<u64, ProbeError> {
    let line = text.lines().find_map(|line| line.strip_prefix(name));
    let kilobytes = line.and_then(|rest| rest.split_whitespace().next()).and_then(|word| word.parse::<u64>().ok());
    kilobytes.map(|value| value * 1024).ok_or_else(|| ProbeError::content(MEMINFO, format!("no {name}")))
}

/// Bytes in a page.
pub(crate) fn page_bytes() -> u64 {
    sysconf(SysconfVar::PAGE_SIZE).ok().flatten().and_then(|size| u64::try_from(size).ok()).unwrap_or(4096)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_value_says_what_is_missing() {
        assert_eq!(memory_value("MemTotal:   2 kB\nMemFree: 1 kB", "MemTotal:").unwrap(), 2048);
        assert!(memory_value("MemTotal: x kB", "MemTotal:").unwrap_err().to_string().contains("no MemTotal:"));
    }

    #[test]
    fn steal_is_a_share_of_the_time_in_which_somebody_wanted_a_cpu() {
        let mut steal = Steal::default();
        steal.update(cpu_times(b"cpu  1000 0 600 100 100 0 0 400 50 50\ncpu0 1\nintr 1"));
        assert!((steal.share - 0.2).abs() < 1e-9);
        // An idle time says nothing, however long it is.
        for step in 1..9 {
            let stat = format!("cpu  {} 0 600 {} 100 0 0 400 50 50\ncpu0 1", 1000 + 300 * step, 100 + 3000 * step);
            steal.update(cpu_times(stat.as_bytes()));
            assert!((steal.share - 0.2).abs() < 1e-9, "{step}: {}", steal.share);
        }
        // One of four CPUs is busy.
        steal.update(cpu_times(b"cpu  6400 0 600 33100 100 0 0 1400 50 50\ncpu0 1\ncpu1 1\ncpu2 1\ncpu3 1"));
        assert!((steal.share - 0.25).abs() < 1e-9, "{}", steal.share);
        steal.update(cpu_times(b"cpu  1 2 3"));
        assert!(cpu_times(b"cpu0 1 2").is_none() && cpu_times(&[0xff]).is_none());
    }

    #[test]
    fn the_machine_has_memory_and_cpus() {
        let machine = MachineReader::open().unwrap().read(Now::read()).unwrap();
        assert!(machine.memory_total_bytes > machine.memory_available_bytes);
        assert!(machine.memory_total_bytes > machine.memory_free_bytes);
        assert!(machine.memory_available_bytes > 0 && machine.cpus > 0);
    }
}
