//! The table of hooks.

use mosix_probe::IpcMode;

/// Where there are two ways, one is tried when the other does not work, and only one is used.
#[test]
fn of_two_ways_one_is_used() {
    let probe = match mosix_probe::open_bpf(IpcMode::Always) {
        Ok(probe) => probe,
        Err(why) => return println!("skipped: BPF: {why}"),
    };
    let states = probe.hooks();
    for state in &states {
        println!("{}: {}", state.hook, state.why_not.as_deref().unwrap_or("works"));
        assert!(!state.measures.is_empty() && !state.instead.is_empty());
    }
    let works = |name: &str| states.iter().any(|state| state.hook == name && state.why_not.is_none());
    let by_functions = works("fexit/pipe_read") && works("fexit/pipe_write");
    let calls = states.iter().find(|state| state.hook == "sys_exit").unwrap();
    assert_eq!(calls.measures.starts_with("pipes"), !by_functions);
}

#[test]
fn without_bpf_everything_is_told_to_be_missing() {
    let probe = mosix_probe::open_proc();
    assert!(probe.hooks().iter().all(|state| state.why_not.is_some() && !state.instead.contains("fexit")));
}
