//! Slowdowns that programs have shown away from home. The next process of such a program leaves only if the move pays off despite the slowdown.
//!
//! An entry lasts for [`LIFETIME`], which doubles each time the slowdown is seen again. After that, a process of the program may try again.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

pub(crate) use mosix_eligibility::program::Program;
use mosix_probe::Comm;

/// Initial lifetime of an entry.
pub(crate) const LIFETIME: Duration = Duration::from_secs(600);
const MAX_DOUBLINGS: u32 = 3;
/// Maximum number of entries; the one that expires first is evicted.
const MAX_PROGRAMS: usize = 1000;

/// The slowdown measured for a process away from home.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Slowdown {
    /// Extra time per unit of work away from home.
    pub(crate) kappa: f64,
    /// Description of what the process waited for.
    pub(crate) why: String,
}

#[derive(Debug)]
struct Entry<T> {
    finding: T,
    until: Instant,
    /// Number of times the lifetime has been doubled.
    doublings: u32,
}

/// Findings by program.
#[derive(Debug)]
pub(crate) struct Programs<T = Slowdown> {
    known: BTreeMap<Program, Entry<T>>,
}

impl<T> Default for Programs<T> {
    fn default() -> Self {
        Self { known: BTreeMap::new() }
    }
}

impl<T> Programs<T> {
    pub(crate) fn learn(&mut self, program: Program, finding: T, now: Instant) {
        let doublings = self.known.get(&program).map_or(0, |known| known.doublings + 1).min(MAX_DOUBLINGS);
        if self.known.len() >= MAX_PROGRAMS
            && !self.known.contains_key(&program)
            && let Some(first) = self.known.iter().min_by_key(|(_, known)| known.until).map(|(program, _)| program.clone())
        {
            self.known.remove(&first);
        }
        self.known.insert(program, Entry { finding, until: now + LIFETIME * 2_u32.pow(doublings), doublings });
    }

    pub(crate) fn get(&self, program: &Program, now: Instant) -> Option<&T> {
        self.known.get(program).filter(|known| known.until > now).map(|known| &known.finding)
    }

    /// The finding for a process's program. Reads its command line only if there is an entry with its command name.
    pub(crate) fn of_process(&self, pid: u32, comm: Comm, now: Instant) -> Option<&T> {
        self.known.range(Program::first_named(&comm)..).next().filter(|(program, _)| *program.comm() == *comm)?;
        self.get(&Program::of(pid, &comm), now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn program(name: &str, script: &str) -> Program {
        Program::first_named(&format!("{name} {script}"))
    }

    fn slowdown(kappa: f64) -> Slowdown {
        Slowdown { kappa, why: String::new() }
    }

    #[test]
    fn entries_expire_last_longer_when_repeated_and_are_bounded() {
        let (mut programs, now) = (Programs::default(), Instant::now());
        let (jobs, other) = (program("python3", "jobs.py"), program("python3", "other.py"));
        programs.learn(jobs.clone(), slowdown(3.0), now);
        assert_eq!((programs.get(&jobs, now), programs.get(&other, now)), (Some(&slowdown(3.0)), None));
        assert_eq!(programs.get(&jobs, now + LIFETIME), None);
        programs.learn(jobs.clone(), slowdown(2.0), now + LIFETIME);
        assert_eq!(programs.get(&jobs, now + 2 * LIFETIME), Some(&slowdown(2.0)));
        for number in 0..2 * MAX_PROGRAMS {
            programs.learn(program("sh", &number.to_string()), slowdown(1.0), now + Duration::from_secs(number as u64));
        }
        assert_eq!(programs.known.len(), MAX_PROGRAMS);
        assert!(programs.of_process(1, "gzip".into(), now).is_none());
    }
}
