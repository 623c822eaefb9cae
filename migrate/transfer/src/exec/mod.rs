//! Executes a program again on another node, if its process has not run any of it. That takes the place of CRIU for a placed job.
//!
//! Such a process has only the state that execve(2) preserves. [`Exec::capture`] reads it at home, and refuses all but the common kinds: CRIU moves
//! the other processes. [`Exec::become_program`] recreates it in a new process, and [`Exec::verify`] compares the result with the original before it
//! may run.

mod descriptors;
mod identity;
mod invisible;
mod sys;

use std::convert::Infallible;
use std::ffi::{CString, OsStr};
use std::fs;
use std::io::{self, ErrorKind};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use mosix_attributes::{Attribute, Cpus};
use mosix_eligibility::eligible::Plan;
use mosix_protocol::agent::Modes;
use mosix_sys::procfs::{self, Stat};
use serde::{Deserialize, Serialize};

use descriptors::Descriptors;
use identity::Identity;

/// In the image directory.
const FILE: &str = "exec";
/// Maximum size of the arguments and the environment, which must fit into one message.
const MAX_STRING_BYTES: usize = 1 << 20;
/// Maximum CPU time before execve(2), in clock ticks. The CPU clocks of the new process lack it.
const MAX_TICKS: u64 = 1;

/// A process between its execve(2) and the first instruction of its program.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exec {
    /// As it was passed to execve(2).
    path: CString,
    /// Number of arguments that the kernel has put before those of a script.
    interpreter_words: usize,
    /// Device and inode of `/proc/PID/exe`.
    program_file: (u64, u64),
    cwd: Vec<u8>,
    identity: Identity,
    descriptors: Descriptors,
    /// Limits and scheduling. The holder's shim restores the other attributes, as in a move.
    settings: Vec<Attribute>,
    oom_score_adj: String,
    terminal: Option<Modes>,
}

impl Exec {
    /// Reads the state of the root of `plan`, which must be held before its first instruction.
    ///
    /// # Errors
    /// The process has ended, or has state that only CRIU can restore. The error names it.
    pub fn capture(plan: &Plan) -> Result<Self> {
        let pid = plan.root.pid;
        ensure!(plan.others.is_empty() && !plan.has_network, "it has relatives or sockets");
        ensure!(plan.root.ppid > 1 && plan.root.sid != pid, "it is an orphan, or leads a session");
        ensure!(is_fresh(pid), "it has children, or has used CPU time");
        let label = |pid: &str| fs::read(format!("/proc/{pid}/attr/current")).ok();
        ensure!(label(&pid.to_string()) == label("self"), "it has a security label");
        let exec = Self::read(plan)?;
        invisible::check(pid)?;
        Ok(exec)
    }

    fn read(plan: &Plan) -> Result<Self> {
        let pid = plan.root.pid;
        ensure!(!matches!(Stat::read(pid)?.state(), 'T' | 't'), "it is stopped");
        let (identity, path) = (Identity::of(pid)?, executed_path(pid)?);
        ensure!(identity.arguments.len() + identity.environment.len() <= MAX_STRING_BYTES, "its arguments are too long");
        let cwd = named_path(format!("/proc/{pid}/cwd"))?;
        let is_kept = |setting: &Attribute| matches!(setting, Attribute::Limit(_) | Attribute::Scheduling(_));
        let settings = mosix_attributes::settings(pid, &Cpus::of(pid)?)?.into_iter().filter(is_kept).collect();
        let limits = procfs::text(pid, "limits")?;
        let cpu_limit = limits.lines().find_map(|line| line.strip_prefix("Max cpu time")).unwrap_or_default();
        ensure!(cpu_limit.split_ascii_whitespace().take(2).eq(["unlimited"; 2]), "it has a limit on CPU time");
        let terminal = plan.tty.as_ref().and_then(|tty| tty.fds.first()).map(|end| mosix_sys::sys::fd_of(pid, end.fd)).transpose()?;
        let program = format!("/proc/{pid}/exe");
        let program_file = named_path(&program).and_then(|_| file_at(program))?;
        // An absolute path replaces the directory.
        let is_script = file_at(Path::new(&format!("/proc/{pid}/cwd")).join(OsStr::from_bytes(path.as_bytes())))? != program_file;
        Ok(Self {
            interpreter_words: if is_script { interpreter_words(&path, &identity.arguments)? } else { 0 },
            program_file,
            path,
            cwd,
            identity,
            descriptors: Descriptors::of(plan)?,
            settings,
            oom_score_adj: procfs::text(pid, "oom_score_adj")?,
            terminal: terminal.map(Modes::of).transpose()?,
        })
    }

    /// Checks that other processes have not changed the captured process, which must be frozen.
    ///
    /// # Errors
    /// They have, or it has ended.
    pub fn confirm(&self, plan: &Plan) -> Result<()> {
        let mut now = Self::read(plan)?;
        now.descriptors.take_shared_positions(&self.descriptors);
        ensure!(now == *self, "its limits, files or terminal were changed during the move");
        Ok(())
    }

    /// Writes this to an image directory.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn store(&self, dir: &Path) -> io::Result<()> {
        fs::write(dir.join(FILE), postcard::to_extend(self, Vec::new()).map_err(io::Error::other)?)
    }

    /// Whether an image directory has one of these instead of CRIU's images.
    #[must_use]
    pub fn is_in(dir: &Path) -> bool {
        dir.join(FILE).exists()
    }

    /// Reads what [`Self::store`] has written.
    ///
    /// # Errors
    /// The file is missing or malformed.
    pub fn load(dir: &Path) -> io::Result<Self> {
        postcard::from_bytes(&fs::read(dir.join(FILE))?).map_err(|error| io::Error::new(ErrorKind::InvalidData, error))
    }

    /// Device and inode of its program, or of its script's interpreter, at home.
    #[must_use]
    pub fn program_file(&self) -> (u64, u64) {
        self.program_file
    }

    /// Its user, its groups, and its capabilities.
    #[must_use]
    pub fn privileges(&self) -> (u32, Vec<u32>, u64) {
        self.identity.privileges()
    }

    /// The settings of its terminal, if it has one open.
    #[must_use]
    pub fn terminal(&self) -> Option<Modes> {
        self.terminal
    }

    /// Turns the calling process, which must be root's and have one thread, into the captured one. `ends` are the guest's ends of its channels, by
    /// their keys. `as_root` runs last before the privileges are dropped. `errors` stays open until execve(2) succeeds, and may get another number.
    ///
    /// # Errors
    /// Any step fails. The process must then exit, because its descriptors may have been replaced.
    pub fn become_program(
        &self,
        ends: &[(String, BorrowedFd<'_>)],
        errors: &mut OwnedFd,
        as_root: impl FnOnce() -> Result<()>,
    ) -> Result<Infallible> {
        let arguments = strings(&self.identity.arguments).into_iter().skip(self.interpreter_words).collect::<Vec<_>>();
        let environment = strings(&self.identity.environment);
        *errors = self.descriptors.out_of_the_way(errors.as_fd())?;
        let mut opened = self.descriptors.open_channels(ends)?;
        fs::write("/proc/self/oom_score_adj", &self.oom_score_adj).context("cannot set its oom_score_adj")?;
        // Only root can raise a limit. A low one could hinder the following steps, so it is set last.
        for limit in self.limits() {
            sys::raise_limit(limit).with_context(|| format!("cannot raise its resource limit {}", limit.resource))?;
        }
        for setting in self.settings.iter().filter(|setting| matches!(setting, Attribute::Scheduling(_))) {
            mosix_attributes::set(0, setting, &Cpus::of(0)?).context("cannot set its priority")?;
        }
        as_root()?;
        self.identity.assume()?;
        let cwd = Path::new(OsStr::from_bytes(&self.cwd));
        std::env::set_current_dir(cwd).with_context(|| format!("cannot enter {}", cwd.display()))?;
        opened.extend(self.descriptors.open_named()?);
        sys::replace_descriptors(opened).context("cannot arrange its file descriptors")?;
        self.limits().try_for_each(sys::set_limit).context("cannot set its resource limits")?;
        nix::unistd::execve(&self.path, &arguments, &environment).with_context(|| format!("cannot execute {}", self.path.to_string_lossy()))
    }

    fn limits(&self) -> impl Iterator<Item = mosix_attributes::Limit> {
        self.settings.iter().filter_map(|setting| if let Attribute::Limit(limit) = setting { Some(*limit) } else { None })
    }

    /// Compares process `pid`, which is stopped behind its execve(2), with the original.
    ///
    /// # Errors
    /// They differ, for example because the program was replaced meanwhile.
    pub fn verify(&self, pid: i32) -> Result<()> {
        if let Some(what) = self.identity.difference(&Identity::of(pid)?) {
            bail!("{} would get other {what} than at home", self.path.to_string_lossy());
        }
        self.descriptors.verify(pid)
    }
}

/// Whether a process with one thread has no child, not even a zombie, and it and its reaped children have used next to no CPU time.
///
/// No other process may be held before its first instruction: only a loaded C library can be patched to report the CPU time used at home.
#[must_use]
pub fn is_fresh(pid: i32) -> bool {
    let ticks = |stat: Stat| [stat.user_ticks(), stat.system_ticks(), stat.child_user_ticks(), stat.child_system_ticks()];
    Stat::read(pid).is_ok_and(|stat| ticks(stat).into_iter().flatten().sum::<u64>() <= MAX_TICKS)
        && procfs::children(pid, pid).is_ok_and(|children| children.is_empty())
}

/// The NUL-terminated strings of `/proc/PID/cmdline` or `environ`.
fn strings(bytes: &[u8]) -> Vec<CString> {
    bytes.split_inclusive(|byte| *byte == 0).filter_map(|string| CString::from_vec_with_nul(string.to_vec()).ok()).collect()
}

/// The target of a link in `/proc`, if that still leads to the same file on any node.
fn named_path(link: impl AsRef<Path>) -> Result<Vec<u8>> {
    let path = fs::read_link(link)?;
    let is_named = path.is_absolute() && !path.starts_with("/proc") && !path.starts_with("/sys");
    ensure!(is_named && !path.as_os_str().as_bytes().ends_with(b" (deleted)"), "it uses {}", path.display());
    Ok(path.into_os_string().into_vec())
}

fn executed_path(pid: i32) -> Result<CString> {
    ensure!(procfs::auxiliary(pid, libc::AT_SECURE)? == 0, "its program is privileged");
    let path = procfs::executed_path(pid)?;
    ensure!(!path.starts_with("/dev/fd") && !path.starts_with("/proc"), "it has executed a descriptor");
    Ok(CString::new(path.into_os_string().into_vec())?)
}

/// The kernel replaces the first argument of a script by its interpreter, an optional argument, and `path`.
fn interpreter_words(path: &CString, arguments: &[u8]) -> Result<usize> {
    let position = strings(arguments).iter().skip(1).position(|argument| argument == path);
    position.map(|position| position + 1).context("its program has been replaced")
}

fn file_at(path: impl AsRef<Path>) -> Result<(u64, u64)> {
    Ok(fs::metadata(path).map(|found| (found.dev(), found.ino()))?)
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd;

    use super::*;

    #[test]
    fn empty_arguments_are_kept() {
        assert_eq!(strings(b"a\0\0b c\0"), [c"a", c"", c"b c"]);
        assert!(strings(b"").is_empty());
    }

    #[test]
    fn the_words_of_an_interpreter_end_at_the_script() {
        let words = |arguments: &[u8]| interpreter_words(&c"./job".into(), arguments).ok();
        assert_eq!(words(b"/bin/sh\0./job\0./job\0"), Some(1));
        assert_eq!(words(b"/usr/bin/awk\0-f\0./job\0input\0"), Some(2));
        assert_eq!(words(b"./job\0input\0"), None);
    }

    #[test]
    fn a_deleted_file_a_pipe_and_a_file_in_proc_have_no_name_elsewhere() {
        let name = |file: &dyn AsRawFd| named_path(format!("/proc/self/fd/{}", file.as_raw_fd())).ok();
        let (file, path) = tempfile::NamedTempFile::new().unwrap().into_parts();
        assert_eq!(name(&file), Some(path.canonicalize().unwrap().into_os_string().into_vec()));
        drop(path);
        assert_eq!([name(&file), name(&io::pipe().unwrap().0), name(&fs::File::open("/proc/uptime").unwrap())], [None, None, None]);
    }
}
