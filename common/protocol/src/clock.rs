//! Clocks of a guest: it sees home's monotonic and boot-time clocks, not those of its node.
//!
//! By default, CRIU lets the clocks continue from the time at which the process was stopped. Each move would then put the guest behind home
//! by the length of the freeze. Instead, the guest gets a time namespace with home's clocks before anything is frozen: home's offer
//! contains its clock readings, and the target computes the difference to its own clocks. The transit time of the offer is unknown. Home
//! adds the time of a recent round trip, which is longer. So a guest is ahead of home, usually by a few milliseconds. If
//! both nodes run on the same kernel, there is no difference.
//!
//! A guest's clocks never go back, even if they are ahead of home's: clocks run at slightly different rates, and CLOCK_MONOTONIC stops
//! while a node is suspended. Holders report the guest's clocks ([`Reading`]), and home adds their [`Lead`] to its offers. A
//! lead of some milliseconds is not added: the target waits until the clocks have caught up, so that delays do not accumulate over several
//! moves.
//!
//! A process may have a time namespace at home, too, as after a restore on another machine. Its lead begins with that difference.

use std::fs;
use std::io;
use std::time::Duration;

use crate::agent::ClockOffsets;
use nix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};

/// Up to this lead, a guest waits until home's clocks have caught up.
const SMALL_LEAD_NS: i64 = 20_000_000;
const NS_PER_S: i64 = 1_000_000_000;

/// Clocks of a node, in ns.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Clocks {
    /// Identifies the boot of the kernel and the time namespace. Clocks with the same source are identical.
    source: String,
    monotonic_ns: i64,
    boottime_ns: i64,
    /// Lead of the guest's clocks over these.
    lead: ClockOffsets,
}

/// Clocks of a guest, in ns.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reading {
    monotonic_ns: i64,
    boottime_ns: i64,
}

impl Reading {
    /// Clocks of a guest on this node, with these offsets to the node's clocks.
    pub fn of_guest(offsets: ClockOffsets) -> Self {
        Self {
            monotonic_ns: read_ns(ClockId::CLOCK_MONOTONIC).saturating_add(offsets.monotonic_ns),
            boottime_ns: read_ns(ClockId::CLOCK_BOOTTIME).saturating_add(offsets.boottime_ns),
        }
    }
}

/// Lead of a guest's clocks over home's.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Lead {
    /// What its clocks at home have. Negative: they are behind.
    at_home: ClockOffsets,
    now: ClockOffsets,
}

impl Lead {
    /// That of a process at home.
    ///
    /// # Errors
    /// It has ended, or this kernel's answer is not understood.
    pub fn at_home(pid: i32) -> io::Result<Self> {
        let read = |pid: &str| match fs::read_to_string(format!("/proc/{pid}/timens_offsets")) {
            Ok(text) => ClockOffsets::parse(&text).ok_or_else(|| io::Error::other(format!("unknown clock offsets: {text:?}"))),
            // Without CONFIG_TIME_NS there is no such file.
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(ClockOffsets::default()),
            Err(error) => Err(error),
        };
        let (its, own) = (read(&pid.to_string())?, read("self")?);
        let at_home = ClockOffsets { monotonic_ns: its.monotonic_ns - own.monotonic_ns, boottime_ns: its.boottime_ns - own.boottime_ns };
        Ok(Self { at_home, now: at_home })
    }

    /// The guest's clocks have been read. Home calls this when the reading arrives, so the true lead is larger by the delay.
    pub fn update(&mut self, guest: Reading) {
        let lead = |guest: i64, home, least: i64| {
            let lead = guest.saturating_sub(read_ns(home));
            if lead > least.saturating_add(SMALL_LEAD_NS) { lead } else { least }
        };
        self.now = ClockOffsets {
            monotonic_ns: lead(guest.monotonic_ns, ClockId::CLOCK_MONOTONIC, self.at_home.monotonic_ns),
            boottime_ns: lead(guest.boottime_ns, ClockId::CLOCK_BOOTTIME, self.at_home.boottime_ns),
        };
    }

    /// The current one.
    pub fn offsets(self) -> ClockOffsets {
        self.now
    }
}

impl Clocks {
    /// Current clocks of this node, for a guest without a lead.
    pub fn now() -> Self {
        let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
        let namespace = fs::read_link("/proc/self/ns/time").map(|link| link.to_string_lossy().into_owned()).unwrap_or_default();
        Self {
            source: format!("{} {namespace}", boot.trim()),
            monotonic_ns: read_ns(ClockId::CLOCK_MONOTONIC),
            boottime_ns: read_ns(ClockId::CLOCK_BOOTTIME),
            lead: ClockOffsets::default(),
        }
    }

    /// The same clocks, for a guest with this lead.
    pub fn with_lead(self, lead: ClockOffsets) -> Self {
        Self { lead, ..self }
    }

    /// Current clocks, for the same guest.
    pub fn again(&self) -> Self {
        Self::now().with_lead(self.lead)
    }

    /// The clocks after `time` has passed.
    pub fn after(self, time: Duration) -> Self {
        let later = |ns: i64| ns.saturating_add(i64::try_from(time.as_nanos()).unwrap_or(i64::MAX));
        Self { monotonic_ns: later(self.monotonic_ns), boottime_ns: later(self.boottime_ns), ..self }
    }

    /// Offsets of the guest's clocks to `own`, the clocks of this node.
    pub fn ahead_of(&self, own: &Self) -> ClockOffsets {
        if self.source == own.source {
            return self.lead;
        }
        let ahead = |home: i64, own: i64, lead: i64| home.saturating_sub(own).saturating_add(lead);
        ClockOffsets {
            monotonic_ns: ahead(self.monotonic_ns, own.monotonic_ns, self.lead.monotonic_ns),
            boottime_ns: ahead(self.boottime_ns, own.boottime_ns, self.lead.boottime_ns),
        }
    }
}

/// Time that this machine has been suspended since boot, which CLOCK_MONOTONIC does not count.
pub fn suspended() -> Duration {
    let monotonic_ns = read_ns(ClockId::CLOCK_MONOTONIC);
    Duration::from_nanos(read_ns(ClockId::CLOCK_BOOTTIME).saturating_sub(monotonic_ns).try_into().unwrap_or_default())
}

/// Current value of a clock of this node, in ns.
pub fn read_ns(clock: ClockId) -> i64 {
    let nanoseconds = |time: nix::sys::time::TimeSpec| time.tv_sec().saturating_mul(NS_PER_S).saturating_add(time.tv_nsec());
    clock_gettime(clock).map_or(0, nanoseconds)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_same_kernel_has_the_same_clocks() {
        let (one, other) = (Clocks::now(), Clocks::now());
        assert_eq!(one.after(Duration::from_secs(9)).ahead_of(&other), ClockOffsets::default());
    }

    #[test]
    fn another_kernels_clocks_are_never_behind() {
        let clocks = |source: &str, monotonic_ns, boottime_ns| Clocks {
            source: source.into(),
            monotonic_ns,
            boottime_ns,
            lead: ClockOffsets::default(),
        };
        let (home, own) = (clocks("a", 500, 900), clocks("b", 700, 700));
        let offsets = home.after(Duration::from_nanos(50)).ahead_of(&own);
        assert_eq!(offsets, ClockOffsets { monotonic_ns: -150, boottime_ns: 250 });
        let odd = clocks("c", i64::MIN, i64::MAX);
        assert_eq!(odd.ahead_of(&own).monotonic_ns, i64::MIN);
    }

    #[test]
    fn a_guest_ahead_of_home_stays_ahead() {
        // The guest has run elsewhere while home was suspended for a minute.
        let minute = 60 * NS_PER_S;
        let reading = Reading::of_guest(ClockOffsets { monotonic_ns: minute, boottime_ns: 5_000_000 });
        let mut known = Lead::at_home(i32::try_from(std::process::id()).unwrap()).unwrap();
        assert_eq!(known.offsets(), ClockOffsets::default());
        known.update(reading);
        let lead = known.offsets();
        assert!(lead.monotonic_ns > minute - NS_PER_S && lead.monotonic_ns <= minute && lead.boottime_ns == 0, "{lead:?}");
        let offer = Clocks::now().with_lead(lead).again();
        let elsewhere = Clocks { source: "another kernel".into(), ..Clocks::now() };
        for target in [Clocks::now(), elsewhere] {
            let offsets = offer.clone().ahead_of(&target);
            assert!(offsets.monotonic_ns > minute - 2 * NS_PER_S, "{offsets:?}");
        }
    }

    #[test]
    fn clocks_that_differ_at_home_keep_their_difference() {
        let day = 86_400 * NS_PER_S;
        let at_home = ClockOffsets { monotonic_ns: -day, boottime_ns: day };
        let mut lead = Lead { at_home, now: at_home };
        // Away for a while: a few milliseconds are delays.
        lead.update(Reading::of_guest(ClockOffsets { monotonic_ns: 3_000_000 - day, boottime_ns: day - 3_000_000 }));
        assert_eq!(lead.offsets(), at_home);
        lead.update(Reading::of_guest(ClockOffsets { monotonic_ns: 60 * NS_PER_S - day, boottime_ns: day }));
        assert!(lead.offsets().monotonic_ns > 59 * NS_PER_S - day);
    }
}
