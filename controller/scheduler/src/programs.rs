//! Slowdowns that programs have shown away from home. The next process of such a program leaves only if the move pays off despite the slowdown.
//!
//! An entry lasts for [`LIFETIME`], which doubles each time the slowdown is seen again. After that, a process of the program may try again.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use mosix_probe::Comm;

/// Initial lifetime of an entry.
pub(crate) const LIFETIME: Duration = Duration::from_secs(600);
const MAX_DOUBLINGS: u32 = 3;
/// Maximum number of entries; the one that expires first is evicted.
const MAX_PROGRAMS: usize = 1000;
/// For these commands the script identifies the program.
const INTERPRETERS: [&str; 12] = ["python", "perl", "ruby", "node", "java", "php", "lua", "awk", "gawk", "mawk", "R", "tclsh"];
/// Longer script arguments are truncated.
const MAX_SCRIPT_BYTES: usize = 200;

/// A program, identified by its command name and, for an interpreter, its script.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Program {
    comm: Comm,
    script: String,
}

impl Program {
    /// The program of a process, which may be a stub.
    pub(crate) fn of(pid: u32, comm: Comm) -> Self {
        let interprets = INTERPRETERS.iter().any(|name| comm.starts_with(name));
        let arguments = if interprets { std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default() } else { Vec::new() };
        let script = script_of(&arguments);
        // Many projects have a `main.py`.
        let directory = std::fs::read_link(format!("/proc/{pid}/cwd")).ok().filter(|_| !script.is_empty() && !script.starts_with('/'));
        Self { comm, script: directory.map_or(script.clone(), |directory| within(&directory, &script)) }
    }

    pub(crate) fn comm(&self) -> Comm {
        self.comm
    }

    /// Whether this name alone identifies the program.
    pub(crate) fn is_only(&self, comm: Comm) -> bool {
        self.comm == comm && self.script.is_empty()
    }
}

/// The arguments up to and including the first non-option, which is a file name or the script's text.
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

/// Names a script that is run in `directory`, without asking a file server. The jobs of a sweep call one script from many directories.
fn within(mut directory: &Path, script: &str) -> String {
    let (options, mut path) = script.rsplit_once(' ').filter(|_| script.starts_with('-')).unwrap_or(("", script));
    while let Some(rest) = path.strip_prefix("../") {
        (directory, path) = (directory.parent().unwrap_or(directory), rest);
    }
    format!("{options} {}", directory.join(path).display())
}

/// The slowdown measured for a process away from home.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Slowdown {
    /// Extra time per unit of work away from home.
    pub(crate) kappa: f64,
    /// Description of what the process waited for.
    pub(crate) why: String,
}

#[derive(Debug)]
struct Entry {
    slowdown: Slowdown,
    until: Instant,
    /// Number of times the lifetime has been doubled.
    doublings: u32,
}

/// Known slowdowns, by program.
#[derive(Debug, Default)]
pub(crate) struct Programs {
    known: BTreeMap<Program, Entry>,
}

impl Programs {
    pub(crate) fn learn(&mut self, program: Program, slowdown: Slowdown, now: Instant) {
        let doublings = self.known.get(&program).map_or(0, |known| known.doublings + 1).min(MAX_DOUBLINGS);
        if self.known.len() >= MAX_PROGRAMS
            && !self.known.contains_key(&program)
            && let Some(first) = self.known.iter().min_by_key(|(_, known)| known.until).map(|(program, _)| program.clone())
        {
            self.known.remove(&first);
        }
        self.known.insert(program, Entry { slowdown, until: now + LIFETIME * 2_u32.pow(doublings), doublings });
    }

    pub(crate) fn get(&self, program: &Program, now: Instant) -> Option<&Slowdown> {
        self.known.get(program).filter(|known| known.until > now).map(|known| &known.slowdown)
    }

    /// When the entry of a program expires.
    pub(crate) fn until(&self, program: &Program) -> Option<Instant> {
        self.known.get(program).map(|known| known.until)
    }

    /// The slowdown of a process's program. Reads its command line only if there is an entry with its command name.
    pub(crate) fn of_process(&self, pid: u32, comm: Comm, now: Instant) -> Option<&Slowdown> {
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

    fn slowdown(kappa: f64) -> Slowdown {
        Slowdown { kappa, why: String::new() }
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
    fn one_script_is_one_program_from_any_directory() {
        let is_same = |script| within("/runs/1".as_ref(), script) == within("/runs/2".as_ref(), script);
        assert_eq!(["../a.py", "-u ../../a.py", "-u /a.py", "a.py", "-m a"].map(is_same), [true, true, true, false, false]);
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
