//! Keeps the clocks of a copy from going backwards when it starts.

use std::fs;
use std::io::ErrorKind;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use mosix_criu::images::file::{Image, Kind};
use mosix_criu::images::messages::{Timens, Timespec};
use mosix_protocol::agent::ClockOffsets;
use mosix_protocol::clock::read_ns;
use nix::time::ClockId;

/// Longest wait in an ordinary move. Delays do not explain a larger difference from the clocks that home announced.
pub(crate) const MAX_WAIT: Duration = Duration::from_secs(1);
const NS_PER_S: i64 = 1_000_000_000;

/// Removes CRIU's record of the clocks from the images in `dir`, so that CRIU leaves the time namespace as it is. Then waits until the
/// clocks of a process with these offsets do not go backwards.
///
/// # Errors
/// That would take longer than `patience`, or the image cannot be read.
pub fn settle(dir: &Path, offsets: ClockOffsets, patience: Duration) -> Result<()> {
    let path = dir.join("timens-0.img");
    let then: Timens = match Image::open(&path, Kind::Timens) {
        Ok(image) => image.only()?,
        Err(_) if fs::metadata(&path).is_err_and(|error| error.kind() == ErrorKind::NotFound) => return Ok(()),
        Err(error) => return Err(error.into()),
    };
    fs::remove_file(&path).with_context(|| format!("cannot remove {}", path.display()))?;
    let wait = Duration::from_nanos(behind_ns(&then, offsets).try_into().unwrap_or(0));
    if wait > patience {
        bail!("the clocks of the process would go back by {} ms, because they have run ahead of those of its home", wait.as_millis());
    }
    std::thread::sleep(wait);
    Ok(())
}

/// How far the clocks with these offsets are behind `then`.
fn behind_ns(then: &Timens, offsets: ClockOffsets) -> i64 {
    let behind = |then: Timespec, clock, offset| ns_of(then).saturating_sub(read_ns(clock).saturating_add(offset));
    let monotonic = behind(then.monotonic, ClockId::CLOCK_MONOTONIC, offsets.monotonic_ns);
    monotonic.max(behind(then.boottime, ClockId::CLOCK_BOOTTIME, offsets.boottime_ns))
}

fn ns_of(time: Timespec) -> i64 {
    let part = |value: u64| i64::try_from(value).unwrap_or(i64::MAX);
    part(time.tv_sec).saturating_mul(NS_PER_S).saturating_add(part(time.tv_nsec))
}

#[cfg(test)]
mod tests {
    use mosix_criu::images::file::Builder;

    use super::*;

    #[test]
    fn clocks_that_would_go_back_are_waited_for_or_refused() {
        let dir = tempfile::tempdir().unwrap();
        let write = |ahead_ns: i64| {
            let time = |ns: i64| Timespec { tv_sec: (ns / NS_PER_S) as u64, tv_nsec: (ns % NS_PER_S) as u64 };
            let (monotonic, boottime) = (read_ns(ClockId::CLOCK_MONOTONIC), read_ns(ClockId::CLOCK_BOOTTIME));
            let then = Timens { monotonic: time(monotonic + ahead_ns), boottime: time(boottime + ahead_ns) };
            let mut image = Builder::new(Kind::Timens);
            image.add(&then);
            image.write(&dir.path().join("timens-0.img")).unwrap();
            then
        };
        let then = write(5_000_000);
        settle(dir.path(), ClockOffsets::default(), MAX_WAIT).unwrap();
        assert!(behind_ns(&then, ClockOffsets::default()) <= 0 && !dir.path().join("timens-0.img").exists());
        // Nothing is left to do.
        settle(dir.path(), ClockOffsets::default(), MAX_WAIT).unwrap();
        write(60 * NS_PER_S);
        assert!(settle(dir.path(), ClockOffsets::default(), MAX_WAIT).unwrap_err().to_string().contains("go back"));
        write(60 * NS_PER_S);
        settle(dir.path(), ClockOffsets { monotonic_ns: 61 * NS_PER_S, boottime_ns: 61 * NS_PER_S }, MAX_WAIT).unwrap();
        let then = write(NS_PER_S * 3 / 2);
        settle(dir.path(), ClockOffsets::default(), 2 * MAX_WAIT).unwrap();
        assert!(behind_ns(&then, ClockOffsets::default()) <= 0);
    }
}
