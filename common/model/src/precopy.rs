//! The settings of pre-copy. `mosix-pages` does the work.

use std::time::Duration;

/// How changes are found.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum TrackKind {
    /// userfaultfd WP_ASYNC and PAGEMAP_SCAN.
    WriteProtect,
    /// `clear_refs` and bit 55 of the page map.
    SoftDirty,
    /// Everything present may have changed: who reads it compares hashes.
    Content,
    /// The largest mappings of a large process by write protection, everything else by contents.
    Mixed,
}

impl TrackKind {
    /// What it reports may be unchanged, but for the tracker's exact ranges: contents must be compared.
    pub fn compares(self) -> bool {
        matches!(self, TrackKind::Content | TrackKind::Mixed)
    }
}

impl std::fmt::Display for TrackKind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            TrackKind::WriteProtect => "write protection (userfaultfd)",
            TrackKind::SoftDirty => "soft-dirty bits",
            TrackKind::Content => "hashes of contents",
            TrackKind::Mixed => "write protection of large mappings, hashes of the rest",
        })
    }
}

/// What a move aims at.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Goal {
    /// Time that the last pages may take within the blackout.
    pub rest: Duration,
    /// Most rounds while the program runs.
    pub max_rounds: usize,
    /// Most bytes sent in all, as a multiple of the first round's.
    pub max_factor: f64,
    /// Slow the program down, if nothing else helps, to this part of its speed at least. 1: never.
    pub slowest: f64,
}

impl Default for Goal {
    fn default() -> Goal {
        Goal { rest: Duration::from_millis(5), max_rounds: 12, max_factor: 3.0, slowest: 1.0 }
    }
}
