//! Shows CPU time, memory and stops of processes that are away to `top`, `ps` and `htop` at home.
//!
//! These read `/proc/PID` of the stub, whose counters the kernel lets nobody set. So three files there get an *overlay* ([`mounts`]): a file that a BPF
//! program prints from a template ([`texts`]). Unlike a FUSE file it cannot block its readers, of which init is one, and unlike a copy it has the stub's
//! present state and family. The kernel removes the mounts with the stub. If `mosixd` dies, the figures stand still until the next one starts.

mod mounts;
mod texts;

use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use antidote::Mutex;
use mosix_config::Config;
use mosix_probe::Overlays;
use mosix_probe::overlay::{File, MAX_PROCESSES, Ramp, Template};
use mosix_protocol::local::Process;
use mosix_protocol::pace;
use mosix_scheduler::{Migrator as _, Scheduler};
use nix::time::{ClockId, clock_gettime};
use tokio::task::spawn_blocking;

use self::mounts::Mounts;
use crate::shims::Shims;

const INTERVAL: Duration = Duration::from_secs(1);
/// Time in which the shown CPU time reaches a reported one. Reports come once a second, but not in step with updates.
const RAMP_MS: u64 = 2000;
/// Running processes below both of these get no overlays, nor do those that have only just left: every mount is an event for the whole machine.
const MIN_CPU_S: f64 = 0.5;
const MIN_RSS_BYTES: u64 = 32 << 20;
const MIN_ABSENCE: Duration = Duration::from_secs(1);

/// What is shown of a process; the same as in `mosixctl ps`.
#[derive(Debug, Clone, Copy)]
struct Figures {
    cpu_s: f64,
    rss_bytes: u64,
    /// It is stopped, and its stub is not.
    is_stopped_child: bool,
    /// It may get overlays, if it has none.
    is_notable: bool,
}

/// The overlays of this node.
pub(crate) struct Usage {
    /// Used by helper threads: mounting can take milliseconds.
    state: Arc<Mutex<State>>,
}

struct State {
    mounts: Mounts,
    /// Processes with overlays, and their user time.
    shown: BTreeMap<i32, Ramp>,
    is_stopped: bool,
}

impl Usage {
    /// Removes the overlays that an earlier `mosixd` has left.
    pub(crate) fn new(config: &Config) -> Self {
        let mounts = Mounts::new(config);
        mounts.clear();
        Self { state: Arc::new(Mutex::new(State { mounts, shown: BTreeMap::new(), is_stopped: false })) }
    }

    /// Keeps overlays up to date until the daemon ends.
    pub(crate) async fn show(self: Rc<Self>, overlays: Overlays, scheduler: Rc<Scheduler>, shims: Rc<Shims>) {
        let (overlays, mut is_idle) = (Arc::new(overlays), true);
        loop {
            pace::sleep(INTERVAL).await;
            let figures = figures(&scheduler, &shims);
            if is_idle && !figures.values().any(|figures| figures.is_notable) {
                continue;
            }
            let (state, overlays) = (self.state.clone(), overlays.clone());
            let update = move || state.lock().update(&overlays, &figures);
            is_idle = spawn_blocking(update).await.unwrap_or(false);
        }
    }

    /// Removes all overlays, for good.
    pub(crate) fn stop(&self) {
        let mut state = self.state.lock();
        state.is_stopped = true;
        state.mounts.clear();
    }
}

/// Of the first process of each group that is away, and of its stopped descendants.
fn figures(scheduler: &Scheduler, shims: &Shims) -> BTreeMap<i32, Figures> {
    let of = |pid: i32, process: &Process| {
        let is_stopped_child = process.root != pid;
        let (cpu_s, rss_bytes) = if is_stopped_child { (0.0, 0) } else { (process.work_s / scheduler.speed(), process.rss_bytes) };
        let differs = cpu_s >= MIN_CPU_S || rss_bytes >= MIN_RSS_BYTES || process.stopped;
        let is_notable = differs && process.since.elapsed() >= MIN_ABSENCE;
        Figures { cpu_s, rss_bytes, is_stopped_child, is_notable }
    };
    let processes = shims.processes();
    processes
        .iter()
        .filter(|(pid, process)| process.is_stub && (process.root == **pid || process.stopped))
        .map(|(pid, process)| (*pid, of(*pid, process)))
        .collect()
}

impl State {
    /// Returns whether nothing is mounted any more.
    fn update(&mut self, overlays: &Overlays, figures: &BTreeMap<i32, Figures>) -> bool {
        if self.is_stopped {
            return true;
        }
        let gone: Vec<i32> = self.shown.keys().copied().filter(|pid| !figures.contains_key(pid)).collect();
        gone.into_iter().for_each(|pid| self.hide(overlays, pid));
        for (&pid, figures) in figures {
            let is_wanted = self.shown.contains_key(&pid) || figures.is_notable && self.shown.len() < MAX_PROCESSES as usize;
            if is_wanted && let Err(error) = self.show(overlays, pid, *figures) {
                tracing::debug!(pid, "top and ps show its stub: {error}");
                self.hide(overlays, pid);
            }
        }
        if self.shown.is_empty() {
            self.mounts.clear();
        }
        self.shown.is_empty()
    }

    fn show(&mut self, overlays: &Overlays, pid: i32, Figures { cpu_s, rss_bytes, is_stopped_child, .. }: Figures) -> io::Result<()> {
        let unknown = || io::Error::other("its files in /proc are not as expected");
        self.mounts.prepare()?;
        let [stat, status, statm] = File::ALL.map(|file| self.mounts.original(pid, file));
        let stat = texts::Stat::parse(&stat?).ok_or_else(unknown)?;
        let now_ms = Duration::from(clock_gettime(ClockId::CLOCK_TAI)?).as_millis() as u64;
        let ramp = next_ramp(self.shown.get(&pid).copied(), stat.user_ticks_for(cpu_s), now_ms);
        let all = [stat.parts(rss_bytes), texts::status(&status?, rss_bytes), texts::statm(&statm?, rss_bytes)];
        for (file, parts) in File::ALL.into_iter().zip(all) {
            let parts = if is_stopped_child { texts::stopped(parts) } else { parts };
            overlays.set(pid.unsigned_abs(), file, &Template::new(&parts, ramp).ok_or_else(unknown)?)?;
        }
        self.shown.insert(pid, ramp);
        self.mounts.cover(pid, overlays)
    }

    fn hide(&mut self, overlays: &Overlays, pid: i32) {
        self.shown.remove(&pid);
        mosix_sys::procfs::remove_overlays(pid);
        overlays.remove(pid.unsigned_abs());
    }
}

/// Leads from the value shown now to `ticks`, and never back.
fn next_ramp(before: Option<Ramp>, ticks: u64, now_ms: u64) -> Ramp {
    match before {
        Some(ramp) if ticks <= ramp.to => ramp,
        _ => Ramp { from: before.map_or(ticks, |ramp| ramp.at(now_ms)), to: ticks, start_ms: now_ms, duration_ms: RAMP_MS },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shown_cpu_time_never_goes_back_and_reaches_what_was_reported() {
        let (mut ramp, mut shown) = (None, Vec::new());
        for (second, ticks) in (0..).zip([100, 200, 200, 400, 390, 400, 400]) {
            let next = ramp.insert(next_ramp(ramp, ticks, second * 1000));
            shown.push(next.at(second * 1000));
        }
        assert_eq!(shown, [100, 100, 150, 200, 300, 400, 400]);
    }
}
