//! User names, arguments and CPU shares. A recording has none: they come from this machine, with the permissions of the user who watches.

use std::collections::{BTreeMap, VecDeque};
use std::time::Instant;

use mosix_sys::procfs::{Stat, TICKS_PER_S};
use nix::unistd::{Uid, User};

use super::model::Snapshot;

/// A share is the mean over this many snapshots, because holders report at their own pace.
const SNAPSHOTS: usize = 10;
const MAX_ARGUMENT_BYTES: usize = 256;

#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Details {
    /// Unknown for a guest, whose user ID is that of its home.
    pub(crate) user: Option<String>,
    pub(crate) arguments: String,
    pub(crate) cpu_percent: Option<f64>,
}

/// Remembers the CPU times of the last snapshots.
#[derive(Default)]
pub(super) struct Tracker {
    earlier: VecDeque<(Instant, BTreeMap<i32, f64>)>,
    users: BTreeMap<u32, Option<String>>,
}

impl Tracker {
    pub(super) fn complete(&mut self, snapshot: &mut Snapshot) {
        // Like ps(1), the first snapshot shows the mean since the start, or since a guest's arrival.
        let own = snapshot.processes.iter().map(|row| (row.pid, Some(row.uid), row.cpu_s, age_s(row.pid)));
        let guests = snapshot.guests.iter().filter_map(|row| Some((row.pid, None, cpu_s(row.pid)?, Some(row.since_s))));
        let (mut times, now) = (BTreeMap::new(), Instant::now());
        for (pid, uid, cpu_s, age_s) in own.chain(guests) {
            let since = |(at, times): &(Instant, BTreeMap<i32, f64>)| Some((cpu_s - times.get(&pid)?) / (now - *at).as_secs_f64());
            let shares = self.earlier.iter().filter_map(since).chain(age_s.map(|age_s| cpu_s / age_s));
            let cpu_percent = shares.map(|share| share * 100.0).find(|percent| percent.is_finite() && *percent >= 0.0);
            let user =
                uid.and_then(|uid| self.users.entry(uid).or_insert_with(|| Some(User::from_uid(Uid::from_raw(uid)).ok()??.name)).clone());
            snapshot.details.insert(pid, Details { user, arguments: arguments(pid), cpu_percent });
            times.insert(pid, cpu_s);
        }
        self.earlier.push_back((now, times));
        self.earlier.drain(..self.earlier.len().saturating_sub(SNAPSHOTS));
    }
}

fn cpu_s(pid: i32) -> Option<f64> {
    let stat = Stat::read(pid).ok()?;
    Some((stat.user_ticks()? + stat.system_ticks()?) as f64 / TICKS_PER_S as f64)
}

fn age_s(pid: i32) -> Option<f64> {
    let uptime = std::time::Duration::from(nix::time::ClockId::CLOCK_BOOTTIME.now().ok()?);
    Some(uptime.as_secs_f64() - Stat::read(pid).ok()?.start_ticks()? as f64 / TICKS_PER_S as f64)
}

/// Each behind a space.
fn arguments(pid: i32) -> String {
    let line = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    let bytes: Vec<u8> = line.into_iter().skip_while(|byte| *byte != 0).take(MAX_ARGUMENT_BYTES).collect();
    String::from_utf8_lossy(&bytes).trim_end_matches('\0').replace('\0', " ")
}
