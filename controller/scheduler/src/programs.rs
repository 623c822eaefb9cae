//! What being away has cost programs: the next process of the same program leaves only if that pays all the same.
//!
//! It holds for [`LASTS`], and twice as long each time when it is found again. Then one of them may try anew.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use mosix_probe::Comm;

/// The first time.
pub(crate) const LASTS: Duration = Duration::from_secs(600);
const MAX_DOUBLINGS: u32 = 3;
/// Programs that are remembered; the one that would be forgotten first makes room.
const MAX_PROGRAMS: usize = 1000;
/// What these run is the program, not they.
const INTERPRETERS: [&str; 12] = ["python", "perl", "ruby", "node", "java", "php", "lua", "awk", "gawk", "mawk", "Rscript", "tclsh"];
/// Longer ones are cut.
const MAX_SCRIPT_BYTES: usize = 200;

/// A program by its name, and by the script if it is an interpreter.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Program {
    comm: Comm,
    script: String,
}

impl Program {
    /// That of a process, which may be a stub.
    pub(crate) fn of(pid: u32, comm: Comm) -> Self {
        let interprets = INTERPRETERS.iter().any(|name| comm.starts_with(name));
        let arguments = if interprets { std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default() } else { Vec::new() };
        Self { comm, script: script_of(&arguments) }
    }
}

/// The arguments up to the first that is no option: a file, or the script itself.
fn script_of(arguments: &[u8]) -> String {
    let mut script = Vec::new();
    for word in arguments.split(|byte| *byte == 0).skip(1) {
        script.extend_from_slice(word);
        if !word.starts_with(b"-") {
            break;
        }
        script.push(b' ');
    }
    script.truncate(MAX_SCRIPT_BYTES);
    String::from_utf8_lossy(&script).into_owned()
}

/// What a process of a program has shown.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Lesson {
    /// Extra time per unit of work away from home.
    pub(crate) kappa: f64,
    /// What it waited for, in words.
    pub(crate) why: String,
}

#[derive(Debug)]
struct Known {
    lesson: Lesson,
    until: Instant,
    /// How often it was found.
    times: u32,
}

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Programs {
    known: BTreeMap<Program, Known>,
}

impl Programs {
    pub(crate) fn learn(&mut self, program: Program, lesson: Lesson, now: Instant) {
        let times = self.known.get(&program).map_or(0, |known| known.times + 1).min(MAX_DOUBLINGS);
        if self.known.len() >= MAX_PROGRAMS
            && !self.known.contains_key(&program)
            && let Some(first) = self.known.iter().min_by_key(|(_, known)| known.until).map(|(program, _)| program.clone())
        {
            self.known.remove(&first);
        }
        self.known.insert(program, Known { lesson, until: now + LASTS * 2_u32.pow(times), times });
    }

    pub(crate) fn get(&self, program: &Program, now: Instant) -> Option<&Lesson> {
        self.known.get(program).filter(|known| known.until > now).map(|known| &known.lesson)
    }

    /// The same for a process. Looks at it only if there is something to be known.
    pub(crate) fn of_process(&self, pid: u32, comm: Comm, now: Instant) -> Option<&Lesson> {
        let first = Program { comm, script: String::new() };
        self.known.range(first..).next().filter(|(program, _)| program.comm == comm)?;
        self.get(&Program::of(pid, comm), now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn program(name: &str, script: &str) -> Program {
        Program { comm: name.into(), script: script.into() }
    }

    fn lesson(kappa: f64) -> Lesson {
        Lesson { kappa, why: String::new() }
    }

    #[test]
    fn a_script_is_a_program() {
        assert_eq!(script_of(b"python3\0-u\0jobs.py\0--fast\0"), "-u jobs.py");
        assert_eq!(script_of(b"python3\0-c\0print(1)\0"), "-c print(1)");
        assert_eq!((script_of(b""), script_of(b"awk")), (String::new(), String::new()));
        assert_eq!(script_of(&[b'x'; 9000]), "");
        assert_eq!(script_of(&[&b"awk\0"[..], &[b'x'; 9000]].concat()).len(), MAX_SCRIPT_BYTES);
        assert_eq!(Program::of(std::process::id(), "gzip".into()), program("gzip", ""));
    }

    #[test]
    fn what_is_known_ends_lasts_longer_when_it_is_found_again_and_is_bounded() {
        let (mut programs, now) = (Programs::default(), Instant::now());
        let (jobs, other) = (program("python3", "jobs.py"), program("python3", "other.py"));
        programs.learn(jobs.clone(), lesson(3.0), now);
        assert_eq!((programs.get(&jobs, now), programs.get(&other, now)), (Some(&lesson(3.0)), None));
        assert_eq!(programs.get(&jobs, now + LASTS), None);
        programs.learn(jobs.clone(), lesson(2.0), now + LASTS);
        assert_eq!(programs.get(&jobs, now + 2 * LASTS), Some(&lesson(2.0)));
        for number in 0..2 * MAX_PROGRAMS {
            programs.learn(program("sh", &number.to_string()), lesson(1.0), now + Duration::from_secs(number as u64));
        }
        assert_eq!(programs.known.len(), MAX_PROGRAMS);
        assert!(programs.of_process(1, "gzip".into(), now).is_none());
    }
}
