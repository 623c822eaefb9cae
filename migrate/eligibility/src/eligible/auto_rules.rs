//! Applies the rules for automatic moves to a process.

use std::path::Path;

pub use mosix_model::{AutoRules, is_named};

use crate::facts::Facts;

/// The reasons why a process is not moved by itself; empty if it may be. Who is not bound to some may run on `cpus` CPUs here. Pure. Asks nothing that
/// [`super::judge`] answers.
#[must_use]
pub fn automatic(facts: &Facts, rules: &AutoRules, cpus: usize) -> Vec<String> {
    let mut reasons = Vec::new();
    let (comm, uid) = (&facts.comm, facts.uids[0]);
    if uid < rules.min_uid {
        reasons.push(format!("its user {uid} is a system user (below {}): services are left alone", rules.min_uid));
    }
    if let Some(pattern) = rules.left_alone(comm, Path::new(&facts.exe.path)) {
        reasons.push(format!("its name {comm} is on the list of programs that are left alone ({pattern}, in `automatic.exclude`); its children move separately \
             unless they are too short, and `mosixctl migrate` moves it with them"));
    }
    if facts.age_ms < rules.min_age_ms {
        reasons.push(format!(
            "it is {} ms old (minimum: {} ms): most young processes exit before a move pays off",
            facts.age_ms, rules.min_age_ms
        ));
    }
    if facts.nice < rules.min_nice {
        reasons.push(format!("its nice value {} is below {}, which asks for low latency", facts.nice, rules.min_nice));
    }
    if facts.realtime {
        reasons.push("it has a real-time priority, which only this machine's scheduler can honour".to_owned());
    }
    if crate::hazards::is_filtered(facts) {
        reasons.push("it has a seccomp filter, which may forbid the calls that keep its CPU clocks in a move".to_owned());
    }
    if let Some(thread) = facts.threads.iter().find(|thread| thread.cpus < cpus) {
        reasons.push(format!("it is bound to {} of {cpus} CPUs: its CPU affinity is meant for this machine", thread.cpus));
    }
    if rules.keep_session_leaders && facts.tty.is_some() && facts.sid == facts.pid {
        reasons.push("it leads a terminal's session, so it is interactive".to_owned());
    }
    if rules.keep_foreground && reads_its_terminal(facts) {
        reasons.push("it holds the foreground of a terminal and can read from it: its user may be typing".to_owned());
    }
    reasons
}

fn reads_its_terminal(facts: &Facts) -> bool {
    let readable = |flags: i32| flags & libc::O_ACCMODE != libc::O_WRONLY;
    let stdin = facts.fds.iter().find(|fd| fd.fd == 0);
    let from_terminal = stdin.is_some_and(|fd| facts.tty.is_some_and(|tty| tty.to_raw() == fd.rdev) && readable(fd.flags));
    from_terminal && facts.tpgid == facts.pgid
}
