//! Tells programs apart, so that what one process has shown is expected of the next.

use std::path::Path;

use mosix_sys::procfs;
use mosix_sys::programs::{INTERPRETERS, SHELLS};

/// Longer script arguments are truncated.
const MAX_SCRIPT_BYTES: usize = 200;

/// One user's program, identified by its command name and, for an interpreter, its script. Programs are ordered by that name first.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Program {
    comm: String,
    uid: u32,
    script: String,
}

impl Program {
    /// The program of a process, which may be a stub.
    #[must_use]
    pub fn of(pid: u32, comm: &str) -> Self {
        let interprets = is_interpreter(comm) || SHELLS.contains(&comm);
        let arguments = if interprets { procfs::memory_bytes(pid, "cmdline").unwrap_or_default() } else { Vec::new() };
        let script = script_of(&arguments);
        // Many projects have a `main.py`.
        let directory = std::fs::read_link(format!("/proc/{pid}/cwd")).ok().filter(|_| !script.is_empty() && !script.starts_with('/'));
        let uid = procfs::text(pid, "status").ok().and_then(|status| procfs::number(&status, "Uid")).unwrap_or(0);
        Self { comm: comm.to_owned(), uid, script: directory.map_or(script.clone(), |directory| within(&directory, &script)) }
    }

    /// The first of all programs with this command name.
    #[must_use]
    pub fn first_named(comm: &str) -> Self {
        Self { comm: comm.to_owned(), uid: 0, script: String::new() }
    }

    /// Its command name.
    #[must_use]
    pub fn comm(&self) -> &str {
        &self.comm
    }

    /// Whether this name alone identifies the program among those of its user.
    #[must_use]
    pub fn is_only(&self, comm: &str) -> bool {
        self.comm == comm && self.script.is_empty()
    }
}

/// Whether a command name is that of a common interpreter other than a shell.
#[must_use]
pub fn is_interpreter(comm: &str) -> bool {
    INTERPRETERS.iter().any(|name| comm.starts_with(name))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_script_is_a_program() {
        assert_eq!(script_of(b"python3\0-u\0jobs.py\0--fast\0"), "-u jobs.py");
        assert_eq!(script_of(b"python3\0-c\0print(1)\0"), "-c print(1)");
        assert_eq!((script_of(b""), script_of(b"awk")), (String::new(), String::new()));
        assert_eq!(script_of(&[b'x'; 9000]), "");
        assert_eq!(script_of(&[&b"awk\0"[..], &[b'x'; 9000]].concat()).len(), MAX_SCRIPT_BYTES);
        assert!(Program::of(std::process::id(), "gzip").is_only("gzip"));
    }

    #[test]
    fn one_script_is_one_program_from_any_directory() {
        let is_same = |script| within("/runs/1".as_ref(), script) == within("/runs/2".as_ref(), script);
        assert_eq!(["../a.py", "-u ../../a.py", "-u /a.py", "a.py", "-m a"].map(is_same), [true, true, true, false, false]);
    }
}
