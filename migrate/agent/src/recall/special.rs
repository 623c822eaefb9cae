//! Recalls a guest that opens a FIFO or a device in a served directory, or sends to a socket there. This node's kernel would do that by itself; the
//! file server only sees the lookup of the name, and holds it. It also holds execve(2) of a program that only home can execute.

use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock, mpsc};
use std::time::{Duration, Instant};

use mosix_eligibility::calls;
use mosix_files::Hooks;
use mosix_files::trees::{PrivilegedStart, SpecialKind, SpecialLookup};
use mosix_protocol::agent::HeldCall;
use mosix_sys::{guest_tracer, procfs};

use super::register;

/// A thread that has sent its request may still be runnable, and shows its call only when it sleeps.
const SLEEP_LIMIT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_micros(100);

/// Adds the callbacks for the file server.
pub(crate) fn with_callbacks(hooks: Hooks) -> Hooks {
    hooks.on_special_file(in_thread(answer, SpecialLookup::fail)).on_privileged_program(in_thread(recall_start, PrivilegedStart::fail))
}

/// A callback whose thread starts with the first request. Its queue holds at most one request of each of the guest's threads.
fn in_thread<T: Send + 'static>(answer: fn(T), fail: fn(T, i32)) -> Arc<dyn Fn(T) + Send + Sync> {
    let queue = OnceLock::new();
    Arc::new(move |request| {
        let start = || {
            let (queue, queued) = mpsc::channel();
            std::thread::Builder::new().spawn(move || queued.into_iter().for_each(answer)).map(|_| queue)
        };
        match queue.get_or_init(start) {
            Ok(queue) => drop(queue.send(request)),
            Err(_) => fail(request, libc::ENOMEM),
        }
    })
}

fn recall_start(start: PrivilegedStart) {
    let call = HeldCall::new("execve(2)", &start.path.display().to_string(), false);
    let errno = if register::catch(start.tid.cast_signed(), call) { libc::EINTR } else { libc::EIO };
    start.fail(errno);
}

fn answer(lookup: SpecialLookup) {
    let tid = lookup.tid().cast_signed();
    // The agent's own processes have no tracer, and those that are being restored have another.
    if !guest_tracer::traces(tid) {
        return if lookup.is_home_only() { lookup.fail(libc::EACCES) } else { lookup.proceed() };
    }
    let path: PathBuf = lookup.path().components().collect();
    let Some((number, arguments)) = current_call(tid) else { return lookup.fail(libc::ENOMEM) };
    if !lookup.is_home_only() && (!reaches_object(lookup.kind(), number, arguments) || is_mount_point(tid, &path)) {
        return lookup.proceed();
    }
    let call = HeldCall::new(&calls::name(number as u32), &path.display().to_string(), false);
    // After another error the kernel might repeat the lookup, and the thread would not stop.
    lookup.fail(if register::catch(tid, call) { libc::EINTR } else { libc::EIO });
}

/// Whether the file is covered: the agent mounts its relays on the sockets of home for which they stand.
fn is_mount_point(tid: i32, path: &Path) -> bool {
    procfs::mountinfo(tid).is_ok_and(|table| procfs::mounts(&table).any(|mount| mount.mount_point() == path))
}

/// Number and first three arguments of the call in which a thread sleeps.
fn current_call(tid: i32) -> Option<(i64, [u64; 3])> {
    let deadline = Instant::now() + SLEEP_LIMIT;
    loop {
        let text = procfs::text(tid, "syscall").ok()?;
        let mut words = text.split_ascii_whitespace();
        if let Ok(number) = words.next()?.parse() {
            let mut argument = || words.next().and_then(|word| u64::from_str_radix(word.trim_start_matches("0x"), 16).ok()).unwrap_or(0);
            return Some((number, [argument(), argument(), argument()]));
        }
        if Instant::now() > deadline {
            return None;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Whether a call goes through the name to the pipe, device or socket behind it.
fn reaches_object(kind: SpecialKind, number: i64, [_, second, third]: [u64; 3]) -> bool {
    const EXCLUSIVE: i32 = libc::O_CREAT | libc::O_EXCL;
    let opens = |flags: i32| flags & (libc::O_PATH | libc::O_DIRECTORY) == 0 && flags & EXCLUSIVE != EXCLUSIVE;
    match (kind, number) {
        (SpecialKind::Socket, _) => [libc::SYS_connect, libc::SYS_sendto, libc::SYS_sendmsg, libc::SYS_sendmmsg].contains(&number),
        (_, libc::SYS_open) => opens(second as i32),
        (_, libc::SYS_openat) => opens(third as i32),
        (_, libc::SYS_creat | libc::SYS_openat2) => true,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_calls_that_use_the_object_are_recalls() {
        let opens = |flags: i32| reaches_object(SpecialKind::Fifo, libc::SYS_openat, [0, 0, flags as u64]);
        assert!(opens(libc::O_RDONLY) && opens(libc::O_WRONLY | libc::O_CREAT | libc::O_TRUNC));
        assert!(!opens(libc::O_PATH) && !opens(libc::O_DIRECTORY) && !opens(libc::O_CREAT | libc::O_EXCL));
        assert!(!reaches_object(SpecialKind::BlockDevice, libc::SYS_statx, [0; 3]));
        assert!(
            reaches_object(SpecialKind::Socket, libc::SYS_sendto, [0; 3]) && !reaches_object(SpecialKind::Socket, libc::SYS_open, [0; 3])
        );
    }
}
