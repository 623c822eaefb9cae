//! Starts a static-PIE or musl program again, at an address where the filter holds its `stat` calls.
//!
//! That is invisible only if the program has done nothing yet. musl and glibc set the thread pointer before any code of the program runs.

use std::collections::VecDeque;
use std::fs::{self, File};
use std::io::Read;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use mosix_sys::{held, procfs, sys};

use super::notifier::{ERESTARTNOINTR, Held, Notifier};

/// The instructions of musl's `__set_thread_area`, up to its `syscall`.
const OF_MUSL: [u8; 15] = [0x48, 0x89, 0xfe, 0xbf, 0x02, 0x10, 0, 0, 0xb8, 0x9e, 0, 0, 0, 0x0f, 0x05];
/// The header of the ELF note `NT_GNU_ABI_TAG`, which glibc's start-up code brings along.
const OF_GLIBC: &[u8] = b"\x04\0\0\0\x10\0\0\0\x01\0\0\0GNU\0";
/// The notes of a program lie within so many bytes.
const HEAD_BYTES: u64 = 4096;
/// Maximum number of attempts whose result is not known yet.
const MAX_ATTEMPTS: usize = 256;
/// execve(2) waits for home, and must not be left half done.
const LIMIT: Duration = Duration::from_secs(24 * 3600);

/// The processes whose next held start shows whether an attempt has succeeded.
#[derive(Default)]
pub(super) struct Attempts(VecDeque<i32>);

impl Attempts {
    /// To be called for each held start. Returns whether it is the result of an attempt.
    pub(super) fn take(&mut self, pid: i32) -> bool {
        self.0.iter().position(|other| *other == pid).and_then(|index| self.0.remove(index)).is_some()
    }

    /// Returns false if the call is still held.
    pub(super) fn start_again(&mut self, notifier: &Notifier, call: &Held) -> bool {
        let Some(skipped) = added_arguments(call.tid).filter(|_| has_known_library(call)) else { return false };
        let mut is_cancelled = false;
        // Later errors mean that the process was killed.
        let _ = held::execute_again(call.tid, skipped, LIMIT, || {
            is_cancelled = true;
            notifier.fail(call, ERESTARTNOINTR);
        });
        if is_cancelled {
            self.0.push_front(call.tid);
            self.0.truncate(MAX_ATTEMPTS);
        }
        is_cancelled
    }
}

fn has_known_library(call: &Held) -> bool {
    let mut code = [0; OF_MUSL.len()];
    sys::read_memory(call.tid, call.address.wrapping_sub(code.len() as u64), &mut code).is_ok() && code == OF_MUSL
        || head_of(format!("/proc/{}/exe", call.tid).as_ref()).windows(OF_GLIBC.len()).any(|bytes| bytes == OF_GLIBC)
}

/// The number of arguments that the kernel has added for a script. `None` if the executed path does not lead to the program any more.
fn added_arguments(pid: i32) -> Option<u64> {
    let path = procfs::executed_path(pid).ok()?;
    let start = if path.is_absolute() { "root" } else { "cwd" };
    let file = Path::new(&format!("/proc/{pid}/{start}")).join(path.strip_prefix("/").unwrap_or(&path));
    let identity = |path: &Path| fs::metadata(path).ok().filter(|found| found.is_file()).map(|found| (found.dev(), found.ino()));
    if identity(&file)? == identity(format!("/proc/{pid}/exe").as_ref())? {
        return Some(0);
    }
    // The interpreter and its optional argument precede the script.
    let words = fs::read(format!("/proc/{pid}/cmdline")).ok().filter(|_| head_of(&file).starts_with(b"#!"))?;
    words.split(|byte| *byte == 0).take(3).position(|word| word == path.as_os_str().as_bytes()).map(|index| index as u64)
}

fn head_of(path: &Path) -> Vec<u8> {
    let mut head = Vec::new();
    // What cannot be read is not recognized.
    let _ = File::open(path).and_then(|file| file.take(HEAD_BYTES).read_to_end(&mut head));
    head
}
