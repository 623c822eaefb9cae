//! Processes that came home for a system call that only home can run. Balancing leaves them, and for a while others of their program, at home.

use std::collections::BTreeMap;
use std::time::Instant;

use mosix_probe::Comm;
use mosix_protocol::local::Stay;

use super::Scheduler;
use super::programs::{LIFETIME, Program, Programs, Slowdown};

/// The slowdown that the policy is told: no node is that much faster than home.
const KAPPA: f64 = 1000.0;

/// Advice for common recalls, by the beginning of the call's description.
const REMEDIES: [(&str, &str); 5] = [
    ("socket(2)", "with `moving.home_network = true`, a process can create TCP and UDP sockets away"),
    (
        "a direct ",
        "Go and static programs make this call without glibc; after that time, they can leave if they read their input from a pipe",
    ),
    ("execve(2)", "musl, static and privileged programs, debuggers and code for home's CPU start only at home; try a plain glibc build"),
    (
        "mmap(2) of /dev/shm/torch_",
        "the workers of a DataLoader pass batches through shared memory, which cannot span nodes; try `num_workers=0`",
    ),
    (
        "mmap(2) of /dev/shm/",
        "shared memory that is written cannot span nodes; if the file is your own, send its data through a pipe or a queue",
    ),
];

#[derive(Debug, Default)]
pub(crate) struct Recalls {
    /// The call and the end of its effect, by PID at home. An entry is removed when its process exits.
    processes: BTreeMap<i32, (Slowdown, Option<Instant>)>,
    programs: Programs,
}

impl Recalls {
    fn learn(&mut self, pid: i32, program: Program, call: String, stay: Stay, now: Instant) {
        let slowdown = Slowdown { kappa: KAPPA, why: call };
        if stay == Stay::IfRepeated && !self.processes.contains_key(&pid) {
            self.processes.insert(pid, (slowdown, Some(now)));
            return;
        }
        if self.processes.get(&pid).is_none_or(|(_, until)| until.is_some()) {
            self.processes.insert(pid, (slowdown.clone(), (stay != Stay::ForGood).then(|| now + LIFETIME)));
        }
        // The workers of a pool are recalled together, which is one finding.
        if self.programs.get(&program, now).is_none() {
            self.programs.learn(program, slowdown, now);
        }
    }

    pub(crate) fn forget(&mut self, pid: i32) {
        self.processes.remove(&pid);
    }

    /// The recall that keeps this process at home: its own, or one of its program.
    pub(crate) fn of(&self, pid: i32, comm: Option<Comm>, now: Instant) -> Option<&Slowdown> {
        let own = self.processes.get(&pid).filter(|(_, until)| until.is_none_or(|until| until > now));
        own.map(|(slowdown, _)| slowdown).or_else(|| self.programs.of_process(pid.cast_unsigned(), comm?, now))
    }

    /// The same in words, with its duration and the remedy.
    pub(crate) fn describe(&self, pid: i32, comm: Option<Comm>, now: Instant) -> Option<String> {
        let call = &self.of(pid, comm, now)?.why;
        let cause = format!("this program had to come home for {call}");
        let own = match self.processes.get(&pid) {
            Some((_, None)) => return Some(format!("{cause}, and this process stays until it exits")),
            own => own.and_then(|(_, until)| *until),
        };
        let until = own.max(comm.and_then(|comm| self.programs.until(&Program::of(pid.cast_unsigned(), comm))))?;
        let minutes = (until - now).as_secs().div_ceil(60).max(1);
        let remedy =
            REMEDIES.iter().find(|(start, _)| call.starts_with(start)).map_or("`mosixctl migrate` can try sooner", |(_, text)| text);
        Some(format!("{cause}, and stays for another {minutes} min: {remedy}"))
    }
}

/// Handles a shim's report that the group of this process is recalled by `call`, in the move with this admission request.
pub(crate) fn heard(scheduler: &Scheduler, pid: i32, request: u64, call: String, stay: Stay) {
    scheduler.recorder.because(request, format!("{call} must run on the home node"));
    scheduler.remember("recall", Some(pid as u64), format!("comes home for {call}, which cannot run on another node"));
    let Some(comm) = scheduler.migrator.processes().get(&pid).map(|process| Comm::from(process.comm.as_str())) else { return };
    let program = Program::of(pid.cast_unsigned(), comm);
    scheduler.results.borrow_mut().recalls.learn(pid, program, call, stay, Instant::now());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_recall_keeps_the_process_and_its_program_at_home_for_a_while() {
        let (mut recalls, now, comm) = (Recalls::default(), Instant::now(), Comm::from("solver"));
        recalls.learn(7, Program::of(7, comm), "shmget(2)".into(), Stay::ForAWhile, now);
        recalls.learn(8, Program::of(8, comm), "semget(2)".into(), Stay::ForGood, now);
        recalls.learn(8, Program::of(8, comm), "flock(2)".into(), Stay::ForAWhile, now);
        let call = |pid, comm, at| recalls.of(pid, Some(comm), at).map(|slowdown| slowdown.why.as_str());
        assert_eq!([call(7, comm, now), call(9, comm, now), call(9, "other".into(), now)], [Some("shmget(2)"), Some("shmget(2)"), None]);
        assert_eq!([7, 8, 9].map(|pid| call(pid, comm, now + LIFETIME)), [None, Some("semget(2)"), None]);
        let [own, for_good, of_program] = [7, 8, 9].map(|pid| recalls.describe(pid, Some(comm), now + LIFETIME / 2).unwrap());
        assert!(own.contains("another 5 min") && own == of_program && for_good.ends_with("until it exits"), "{own}; {for_good}");
    }

    #[test]
    fn a_first_socket_has_its_own_remedy() {
        let (mut recalls, now) = (Recalls::default(), Instant::now());
        recalls.learn(7, Program::of(7, "client".into()), mosix_eligibility::calls::name(nix::libc::SYS_socket as _), Stay::ForAWhile, now);
        assert!(recalls.describe(7, None, now).unwrap().contains("moving.home_network"));
    }

    #[test]
    fn a_call_of_the_start_counts_only_when_it_is_repeated() {
        let (mut recalls, now, comm) = (Recalls::default(), Instant::now(), Comm::from("pool"));
        for stays in [false, true] {
            recalls.learn(7, Program::of(7, comm), "mmap(2)".into(), Stay::IfRepeated, now);
            assert_eq!([7, 8].map(|pid| recalls.of(pid, Some(comm), now).is_some()), [stays; 2]);
        }
    }
}
