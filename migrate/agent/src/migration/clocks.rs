//! The guest's clocks: a time namespace with an offset to this node's.
//!
//! The offsets can be set only until the first process is in the namespace, so this is done before the guest's init is made. A process that
//! unshares its time namespace does not enter the new one; its children do.

use std::fs;
use std::io;

use anyhow::{Context, Result};
use mosix_protocol::agent::ClockOffsets;

use crate::sys;

const OFFSETS: &str = "/proc/self/timens_offsets";
const NS_PER_S: i64 = 1_000_000_000;

/// Makes a time namespace for all children. Without effect on a kernel without `CONFIG_TIME_NS`: the guest then has this node's clocks.
pub(crate) fn set(offsets: ClockOffsets) -> Result<()> {
    if let Err(error) = fs::metadata(OFFSETS) {
        return if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error.into()) };
    }
    sys::unshare_time()?;
    // A new one begins with those of ours.
    let own = fs::read_to_string(OFFSETS).with_context(|| format!("cannot read {OFFSETS}"))?;
    let text = lines(&own, offsets).with_context(|| format!("{OFFSETS} has an unknown format: {own:?}"))?;
    fs::write(OFFSETS, text).with_context(|| format!("cannot write {OFFSETS}"))
}

/// Moves the caller, which has the offsets `from` and one thread, into a new namespace with the offsets `to`.
pub(crate) fn change(from: ClockOffsets, to: ClockOffsets) -> Result<()> {
    set(ClockOffsets { monotonic_ns: to.monotonic_ns - from.monotonic_ns, boottime_ns: to.boottime_ns - from.boottime_ns })?;
    match fs::File::open("/proc/self/ns/time_for_children") {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        namespace => Ok(nix::sched::setns(namespace?, nix::sched::CloneFlags::empty())?),
    }
}

/// What to write, given what is there: `monotonic SECONDS NANOSECONDS`, and the same for `boottime`.
fn lines(own: &str, offsets: ClockOffsets) -> Option<String> {
    let own = ClockOffsets::parse(own)?;
    let line = |clock: &str, own: i64, more: i64| {
        let ns = own.saturating_add(more);
        format!("{clock} {} {}\n", ns.div_euclid(NS_PER_S), ns.rem_euclid(NS_PER_S))
    };
    Some(line("monotonic", own.monotonic_ns, offsets.monotonic_ns) + &line("boottime", own.boottime_ns, offsets.boottime_ns))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offsets_are_added_to_those_that_are_there() {
        let own = "monotonic           0         0\nboottime           10 999999999\n";
        let offsets = ClockOffsets { monotonic_ns: -1, boottime_ns: 1 };
        assert_eq!(lines(own, offsets).as_deref(), Some("monotonic -1 999999999\nboottime 11 0\n"));
        assert_eq!(lines("monotonic 0\n", offsets), None);
    }
}
