//! The unit for systemd fits the daemon.

use std::time::Duration;

const UNIT: &str = include_str!("../../../packaging/debian/mosixd.service");

/// All words that the unit gives this key.
fn words(key: &str) -> Vec<&'static str> {
    let values = UNIT.lines().filter_map(|line| line.split_once('=')).filter(|(name, _)| *name == key);
    values.flat_map(|(_, value)| value.split_ascii_whitespace()).collect()
}

#[test]
fn guests_can_leave_before_network_and_files_are_gone() {
    // What is started before the daemon is stopped after it.
    let before = words("After");
    for target in ["network-online.target", "remote-fs.target"] {
        assert!(before.contains(&target), "{target} is not in {before:?}");
    }
}

/// A time in whole minutes.
fn minutes(key: &str) -> Duration {
    let words = words(key);
    let [Some(Ok(minutes))] = words.iter().map(|word| word.strip_suffix("min").map(str::parse::<u64>)).collect::<Vec<_>>()[..] else {
        panic!("{key} = {words:?} is no time in minutes")
    };
    Duration::from_secs(60 * minutes)
}

#[test]
fn a_start_may_take_as_long_as_its_checks() {
    // One for CRIU's cache of kernel features, and one for the daemon itself.
    assert!(minutes("TimeoutStartSec") > 2 * mosix_criu::CHECK_LIMIT);
}

#[test]
fn a_stop_has_an_end() {
    // The default of `timing.stop_ms`, and what the daemon does after that.
    assert!(minutes("TimeoutStopSec") > Duration::from_secs(30 + 2 + 20));
}
