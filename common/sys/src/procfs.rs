//! Readers and parsers of `/proc`, as in proc(5).
//!
//! Names of processes and files are arbitrary bytes. No parser depends on their contents, and none panics.

mod maps;
mod mounts;
mod stat;
/// An entry of the auxiliary vector of a process: see getauxval(3).
///
/// # Errors
/// The process has ended, or lacks the entry.
pub fn auxiliary(pid: i32, key: u64) -> io::Result<u64> {
    let words: Vec<u64> = std::fs::read(format!("/proc/{pid}/auxv"))?.as_chunks().0.iter().map(|word| u64::from_ne_bytes(*word)).collect();
    words.as_chunks().0.iter().find_map(|[found, value]| (*found == key).then_some(*value)).ok_or_else(|| io::ErrorKind::NotFound.into())
}

/// The path that a process has passed to execve(2), unless it has overwritten that.
///
/// # Errors
/// The process has ended.
pub fn executed_path(pid: i32) -> io::Result<std::path::PathBuf> {
    let mut bytes = vec![0; libc::PATH_MAX as usize];
    // The string lies at the end of the stack, so the read can be short.
    crate::sys::read_memory(pid, auxiliary(pid, libc::AT_EXECFN)?, &mut bytes)?;
    bytes.truncate(bytes.iter().position(|byte| *byte == 0).ok_or(io::ErrorKind::InvalidData)?);
    Ok(<std::ffi::OsString as std::os::unix::ffi::OsStringExt>::from_vec(bytes).into())
}

#[cfg(test)]
mod tests;

use std::fmt::Display;
use std::io::{self, Read};
use std::str::FromStr;

pub use maps::{MapEntry, map_file, maps};
pub use mounts::{MountEntry, mountinfo, mounts};
pub use stat::Stat;

/// Clock ticks in a second, the unit of times in `/proc`. `USER_HZ` is part of the ABI, whatever the kernel's timer frequency.
pub const TICKS_PER_S: u64 = 100;

/// Some lines of `/proc/PID/status`.
#[derive(Debug, Default)]
pub struct Status {
    /// State letter.
    pub state: char,
    /// Parent.
    pub ppid: i32,
    /// Tracer, 0 if none.
    pub tracer: i32,
    /// It has a seccomp filter.
    pub seccomp: bool,
    /// Signals pending for the leader or for the process, bit 0 is signal 1.
    pub pending: u64,
    /// Signals with disposition "ignore".
    pub ignored: u64,
}

/// The bytes of a file of `/proc/PID`. These files have the size 0, so [`std::fs::read`] would ask for it in vain, and then read in tiny steps.
fn bytes(pid: impl Display, name: &str) -> io::Result<Vec<u8>> {
    read_all(std::fs::File::open(format!("/proc/{pid}/{name}"))?)
}

fn read_all(file: std::fs::File) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::with_capacity(4096);
    file.take(u64::MAX).read_to_end(&mut bytes)?;
    bytes.shrink_to_fit();
    Ok(bytes)
}

/// `cmdline` or `maps`, for a thread that also serves other processes. It starts a thread: see [`patience`](crate::patience).
///
/// # Errors
/// From reading it, or [`io::ErrorKind::TimedOut`].
pub fn memory_bytes(pid: impl Display, name: &str) -> io::Result<Vec<u8>> {
    let (pid, file) = (pid.to_string(), std::fs::File::open(format!("/proc/{pid}/{name}"))?);
    let user = || text(&pid, &format!("task/{pid}/status")).ok().and_then(|status| number(&status, "Uid")).unwrap_or(0);
    crate::patience::within(&pid, user, || read_all(file))
}

/// The same as text.
///
/// # Errors
/// As [`memory_bytes`].
pub fn memory_text(pid: impl Display, name: &str) -> io::Result<String> {
    memory_bytes(pid, name).map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
}

/// A file of `/proc/PID`, such as `stat`. Not every one is UTF-8: the kernel cuts names at 15 bytes, within a letter, too.
///
/// # Errors
/// From reading it.
pub fn text(pid: impl Display, name: &str) -> io::Result<String> {
    let bytes = bytes(pid, name)?;
    Ok(String::from_utf8(bytes).unwrap_or_else(|error| String::from_utf8_lossy(error.as_bytes()).into_owned()))
}

/// The same of the first thread. `stat` and `status` of a stub may have overlays, which lack addresses and show some fields late; these files never have.
///
/// # Errors
/// From reading it.
pub fn leader_text(pid: i32, name: &str) -> io::Result<String> {
    text(pid, &format!("task/{pid}/{name}"))
}

/// Unmounts the overlays by which `mosixd` shows the figures of a remote process in the files of its stub, if there are any.
pub fn remove_overlays(pid: i32) {
    for name in ["stat", "status", "statm"] {
        // Most are no mounts.
        let _ = crate::sys::unmount(&format!("/proc/{pid}/{name}"));
    }
}

/// Reads the `status` of a thread.
///
/// # Errors
/// From reading it.
pub fn status(pid: i32) -> io::Result<Status> {
    Ok(parse_status(&leader_text(pid, "status")?))
}

fn parse_status(text: &str) -> Status {
    let mut status = Status { state: '?', ..Status::default() };
    // One pass is faster than a search for each field.
    for (key, value) in text.lines().filter_map(|line| line.split_once(':')) {
        let value = value.trim();
        let number = || value.parse().unwrap_or(0);
        let mask = || u64::from_str_radix(value, 16).unwrap_or(0);
        match key {
            "State" => status.state = value.chars().next().unwrap_or('?'),
            "PPid" => status.ppid = number(),
            "TracerPid" => status.tracer = number(),
            "Seccomp" => status.seccomp = value != "0",
            "SigPnd" | "ShdPnd" => status.pending |= mask(),
            "SigIgn" => status.ignored = mask(),
            _ => {}
        }
    }
    status
}

/// The trimmed value of the first line `NAME: VALUE` in `status`, `fdinfo` or `meminfo`. The kernel escapes newlines in a command name there.
#[inline]
#[must_use]
pub fn field<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')).map(str::trim_ascii)
}

/// The first word of a [`field`] as a decimal number, e.g. the real ID of `Uid`, or the KiB of `VmRSS`.
#[must_use]
pub fn number<T: FromStr>(text: &str, name: &str) -> Option<T> {
    field(text, name)?.split_ascii_whitespace().next()?.parse().ok()
}

/// A hexadecimal [`field`], such as a set of signals or capabilities.
#[must_use]
pub fn hex(text: &str, name: &str) -> Option<u64> {
    u64::from_str_radix(field(text, name)?, 16).ok()
}

/// The decimal numbers in a list that is separated by white space, such as `children` or the field `NSpid`.
pub fn list<T: FromStr>(text: &str) -> impl DoubleEndedIterator<Item = T> {
    text.split_ascii_whitespace().filter_map(|word| word.parse().ok())
}

/// Reads `/proc/PID/fdinfo/FD`.
///
/// # Errors
/// The process or the file descriptor does not exist, or access is denied.
pub fn fdinfo(pid: impl Display, fd: i32) -> io::Result<String> {
    text(pid, &format!("fdinfo/{fd}"))
}

/// The access mode and status flags in the text of [`fdinfo`], including `O_CLOEXEC`.
#[must_use]
pub fn open_flags(fdinfo: &str) -> Option<i32> {
    i32::from_str_radix(field(fdinfo, "flags")?, 8).ok()
}

/// The PIDs of all processes.
///
/// # Errors
/// From reading `/proc`.
pub fn pids() -> io::Result<Vec<i32>> {
    numbers("/proc")
}

/// The open file descriptors of a process.
///
/// # Errors
/// From reading `/proc/PID/fd`.
pub fn fds(pid: impl Display) -> io::Result<Vec<i32>> {
    numbers(&format!("/proc/{pid}/fd"))
}

/// The children of one thread. The list is exact only while the thread and its children are stopped or frozen.
///
/// # Errors
/// The thread does not exist, or the kernel lacks `CONFIG_PROC_CHILDREN`.
pub fn children(pid: i32, tid: i32) -> io::Result<Vec<i32>> {
    Ok(list(&text(pid, &format!("task/{tid}/children"))?).collect())
}

/// Thread ids of a process.
///
/// # Errors
/// From reading `/proc/PID/task`.
pub fn threads(pid: i32) -> io::Result<Vec<i32>> {
    numbers(&format!("/proc/{pid}/task"))
}

/// Largest thread number in use by the processes.
#[must_use]
pub fn highest_thread(pids: &[i32]) -> i32 {
    pids.iter().flat_map(|pid| threads(*pid).unwrap_or_default()).max().unwrap_or(1)
}

/// Current resident memory of a process.
#[must_use]
pub fn resident_bytes(pid: i32) -> Option<u64> {
    const PAGE_BYTES: u64 = 4096;
    let pages: u64 = text(pid, "statm").ok()?.split_ascii_whitespace().nth(1)?.parse().ok()?;
    Some(pages * PAGE_BYTES)
}

/// The number by which a process knows itself: the last in its list of numbers.
#[must_use]
pub fn innermost_pid(pid: i32) -> Option<i32> {
    list(field(&text(pid, "status").ok()?, "NSpid")?).next_back()
}

/// The cgroup v2 of a process, relative to the root of the hierarchy.
#[must_use]
pub fn cgroup(pid: impl Display) -> Option<String> {
    text(pid, "cgroup").ok()?.lines().find_map(|line| line.strip_prefix("0::/")).map(str::to_owned)
}

/// The inode of an open file. Unlike stat(2) this asks no file system, which may have to ask others.
#[must_use]
pub fn inode_of(pid: i32, fd: i32) -> Option<u64> {
    number(&fdinfo(pid, fd).ok()?, "ino")
}

/// The names in a directory that are numbers.
///
/// # Errors
/// From reading it.
pub fn numbers(dir: &str) -> io::Result<Vec<i32>> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        found.extend(entry?.file_name().to_str().and_then(|name| name.parse::<i32>().ok()));
    }
    Ok(found)
}

/// Readable and executable memory, start and end; the vdso comes first, since it always has a `syscall`.
///
/// # Errors
/// From reading `/proc/PID/maps`.
pub fn executable_ranges(pid: i32) -> io::Result<Vec<(u64, u64)>> {
    Ok(executable_in(&text(pid, "maps")?))
}

fn executable_in(text: &str) -> Vec<(u64, u64)> {
    let mut ranges = Vec::new();
    // [vsyscall] is emulated by the kernel: no instruction may be run there
    for entry in maps(text).filter(|entry| entry.is_readable() && entry.is_executable() && entry.name != "[vsyscall]") {
        let Some(range) = entry.addresses() else { continue };
        ranges.insert(if entry.name == "[vdso]" { 0 } else { ranges.len() }, (range.start, range.end));
    }
    ranges
}

/// Parses `MAJOR:MINOR` into a `dev_t`.
#[inline]
fn device(text: &str, radix: u32) -> Option<u64> {
    let (major, minor) = text.split_once(':')?;
    Some(libc::makedev(u32::from_str_radix(major, radix).ok()?, u32::from_str_radix(minor, radix).ok()?))
}
