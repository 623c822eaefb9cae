//! Patches the C library in the memory of a process, so that the process corrects what the kernel cannot carry across a move.
//!
//! | step | module |
//! |---|---|
//! | find the functions in the library's file | `library` |
//! | decode them, and choose an instruction of each | `decode`, `cancellable` |
//! | give each patch an address | `plan`, `mapping` |
//! | compare the process's memory with the file, and write | `memory` |
//! | take back the patches of older releases | `retired` |
//!
//! A jump replaces a single instruction, so no stopped thread or signal frame can point into the middle of it. The first instruction of a function is
//! avoided: uprobes are set there, and removing one writes the file's byte back.

mod cancellable;
mod decode;
mod library;
pub(crate) mod mapping;
mod memory;
mod plan;
pub(crate) mod retired;

use mosix_sys::procfs;

use crate::cpu::Code;
pub(crate) use decode::Site;
pub(crate) use library::{LIBC, LOADER};
pub(crate) use memory::{Memory, jump, unexpected};
pub(crate) use plan::{Libraries, Plan};

/// Why one of these processes would notice a move, for lack of a patch.
#[must_use]
pub fn obstacle(processes: impl IntoIterator<Item = i32>) -> Option<String> {
    let mut libraries = Libraries::default();
    processes.into_iter().find_map(|pid| Some(format!("process {pid} {}", obstacle_of(pid, &mut libraries)?)))
}

fn obstacle_of(pid: i32, libraries: &mut Libraries) -> Option<String> {
    let missing = libraries.plan(pid).and_then(|plan| plan.missing());
    if crate::cpu_time::is_filtered(pid) {
        return Some("has a seccomp filter, which may forbid the calls that keep its CPU clocks in a move".into());
    }
    falling_clocks(pid).or_else(|| missing.map(|what| format!("has a C library in which {what} cannot be patched")))
}

/// Says of a process that it may read its CPU clocks by code that no patch reaches. This reads its files, once for each version.
#[must_use]
pub fn falling_clocks(pid: i32) -> Option<String> {
    let maps = procfs::text(pid, "maps").ok()?;
    let has = |name: &str| maps.lines().any(|line| line.ends_with(name));
    // If the loader has yet to map the library, that is patched then. Go makes its own system calls even beside glibc.
    let is_patched = has(LOADER) && !has(&format!("{LIBC} (deleted)"));
    let files = if is_patched { Code::behind(pid, "exe".into()).filter(Code::is_go).into_iter().collect() } else { Code::mapped(pid) };
    let reads = |code: &Code| code.may_read_cpu_time().unwrap_or_else(|error| error.kind() != std::io::ErrorKind::NotFound);
    let reader = files.into_iter().find(reads)?;
    Some(format!(
        "may read its CPU time in {}, which would restart in a move: only a shared glibc 2.34 or newer can be patched",
        reader.name()
    ))
}

/// Patches the CPU clocks of a child that is started for this, and has it read them.
///
/// # Errors
/// The patch cannot be written, or has no effect. `Unsupported`: `/bin/sh` does not use glibc.
pub fn try_on_child() -> std::io::Result<()> {
    use std::io::{BufRead, BufReader, Error, Write};
    use std::process::{Command, Stdio};
    const CREDIT_MINUTES: u64 = 77;
    let mut shell = Command::new("/bin/sh");
    let mut child = shell.args(["-c", "echo; read go; times"]).env_clear().stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
    let (pid, pipes) = (child.id().cast_signed(), child.stdin.take().zip(child.stdout.take()));
    let attempt = || {
        let (mut input, output) = pipes.ok_or(std::io::ErrorKind::BrokenPipe)?;
        let mut lines = BufReader::new(output).lines();
        lines.next().transpose()?;
        crate::cpu_time::credit_idle(pid, std::time::Duration::from_secs(CREDIT_MINUTES * 60 + 30))?;
        writeln!(input)?;
        let times = lines.next().transpose()?.unwrap_or_default();
        if times.starts_with(&format!("{CREDIT_MINUTES}m")) { Ok(()) } else { Err(Error::other("a patched shell reads its old CPU time")) }
    };
    attempt().and(child.wait().map(drop))
}

/// What cannot be patched in the C library of the calling process, which must be root's.
#[must_use]
pub fn missing_in_own_library() -> Option<&'static str> {
    Libraries::default().plan(std::process::id().cast_signed()).map_or(Some("the functions"), |plan| plan.missing())
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_patch_works_on_a_child() {
        if !rustix::process::geteuid().is_root() {
            return println!("skipped: not root");
        }
        super::try_on_child().unwrap();
    }
}
