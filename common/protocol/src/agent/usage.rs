//! The resource usage of a guest.

use std::ops::{Add, Sub};

use serde::{Deserialize, Serialize};

/// CPU time, peak memory and event counts, as in getrusage(2). A sum has the higher peak, and a difference the first one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    /// `ru_utime`.
    pub user_us: i64,
    /// `ru_stime`.
    pub system_us: i64,
    /// `ru_maxrss`.
    pub peak_kib: i64,
    /// `ru_minflt`, `ru_majflt`, `ru_inblock`, `ru_oublock`, `ru_nvcsw` and `ru_nivcsw`.
    #[serde(default)]
    pub events: [i64; 6],
}

impl Usage {
    /// Without events.
    pub const fn new(user_us: i64, system_us: i64, peak_kib: i64) -> Self {
        Self { user_us, system_us, peak_kib, events: [0; 6] }
    }

    /// The same with these [`Self::events`].
    #[must_use]
    pub const fn with_events(self, events: [i64; 6]) -> Self {
        Self { events, ..self }
    }

    fn combine(self, other: Self, operation: fn(i64, i64) -> i64, peak_kib: i64) -> Self {
        Self::new(operation(self.user_us, other.user_us), operation(self.system_us, other.system_us), peak_kib)
            .with_events(std::array::from_fn(|kind| operation(self.events[kind], other.events[kind])))
    }

    /// User and system time.
    pub fn cpu_us(self) -> i64 {
        self.user_us.saturating_add(self.system_us)
    }
}

impl Add for Usage {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        self.combine(other, i64::saturating_add, self.peak_kib.max(other.peak_kib))
    }
}

impl Sub for Usage {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        self.combine(other, i64::saturating_sub, self.peak_kib)
    }
}
