//! Looking at the machine's processes from outside the lab, which sees those of all nodes and of all guests.

use std::fs;
use std::os::fd::AsFd;

use mosix_stub::stub_image::is_stub;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::Signal;
use nix::unistd::Pid;
use rustix::process::{PidfdFlags, pidfd_open};

fn all() -> impl Iterator<Item = i32> {
    let entries = fs::read_dir("/proc").unwrap().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

/// State letter, parent and name.
fn stat(pid: i32) -> Option<(char, i32, String)> {
    let text = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let (left, right) = text.rsplit_once(')')?;
    let mut fields = right.split_ascii_whitespace();
    let state = fields.next()?.chars().next()?;
    Some((state, fields.next()?.parse().ok()?, left.split_once('(')?.1.to_owned()))
}

/// State letter of a living process. A guest that job control has stopped is `T`, although it has a tracer.
pub(crate) fn state(pid: i32) -> Option<char> {
    stat(pid).map(|(state, ..)| if state == 't' && mosix_sys::guest_tracer::is_stopped(pid) == Some(true) { 'T' } else { state })
}

/// PID 1 of a process's namespace, if that is an ancestor.
pub(crate) fn init_of(pid: i32) -> Option<i32> {
    std::iter::successors(Some(pid), |pid| stat(*pid).map(|(_, parent, _)| parent)).find(|pid| innermost(*pid) == Some(1))
}

/// Short name of a process.
pub(crate) fn name(pid: i32) -> Option<String> {
    stat(pid).map(|(_, _, name)| name)
}

/// Its arguments, the program's name first.
pub(crate) fn arguments(pid: i32) -> Vec<String> {
    let text = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    text.split(|byte| *byte == 0).map(|argument| String::from_utf8_lossy(argument).into_owned()).collect()
}

/// Living processes, but no stubs, whose environment has a variable that begins so.
pub(crate) fn with_environment(beginning: &str) -> Vec<i32> {
    let has = |pid: &i32| {
        let environment = fs::read(format!("/proc/{pid}/environ")).unwrap_or_default();
        environment.split(|byte| *byte == 0).any(|variable| variable.starts_with(beginning.as_bytes()))
    };
    all().filter(has).filter(|pid| state(*pid).is_some_and(|state| !matches!(state, 'Z' | 'X')) && !is_stub(*pid)).collect()
}

/// The number by which a process knows itself.
pub(crate) fn innermost(pid: i32) -> Option<i32> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    status.lines().find_map(|line| line.strip_prefix("NSpid:")?.split_ascii_whitespace().last()?.parse().ok())
}

/// The process that traces it.
pub(crate) fn tracer(pid: i32) -> Option<i32> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let thread: i32 = status.lines().find_map(|line| line.strip_prefix("TracerPid:")?.trim().parse().ok()).filter(|pid| *pid > 0)?;
    let status = fs::read_to_string(format!("/proc/{thread}/status")).ok()?;
    status.lines().find_map(|line| line.strip_prefix("Tgid:")?.trim().parse().ok())
}

/// What it has written to anything so far.
pub(crate) fn written_bytes(pid: i32) -> Option<u64> {
    let io = fs::read_to_string(format!("/proc/{pid}/io")).ok()?;
    io.lines().find_map(|line| line.strip_prefix("wchar: ")?.parse().ok())
}

/// Which node of the lab `id` a process is charged to.
pub(crate) fn lab_node(pid: i32, id: &str) -> String {
    let groups = fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap_or_default();
    let parent = format!("/mosix-lab-{id}/");
    let name = groups.lines().find_map(|line| line.split_once(&parent)?.1.split(['/', '.']).next().map(str::to_owned));
    name.unwrap_or_else(|| "no node".into())
}

/// The process with this number in a node of the lab `id`, as this test sees it.
pub(crate) fn in_node(id: &str, node: &str, number: i32) -> Option<i32> {
    all_in_node(id, node, number).next()
}

/// The same, and whoever else has this number there: one that has come home, and its stub.
pub(crate) fn all_in_node(id: &str, node: &str, number: i32) -> impl Iterator<Item = i32> {
    all().filter(move |pid| innermost(*pid) == Some(number) && lab_node(*pid, id) == node)
}

/// All processes below this one, with their names, parents first. By the kernel's own lists of children, which CRIU needs too: much
/// faster than a look at every process.
pub(crate) fn descendants(root: i32) -> Vec<(i32, String)> {
    let mut found = Vec::new();
    for task in fs::read_dir(format!("/proc/{root}/task")).into_iter().flatten().flatten() {
        let children = fs::read_to_string(task.path().join("children")).unwrap_or_default();
        for child in children.split_ascii_whitespace().filter_map(|child| child.parse().ok()) {
            if let Some((_, _, comm)) = stat(child).filter(|(state, ..)| *state != 'Z') {
                found.push((child, comm));
                found.extend(descendants(child));
            }
        }
    }
    found
}

/// Sends a signal to a process of this test's lab; nothing happens if it has just ended.
pub(crate) fn kill(pid: i32, signal: Signal) {
    let _ = nix::sys::signal::kill(Pid::from_raw(pid), signal);
}

/// SIGKILL, and the time that a busy machine takes to end it: only then its connections are closed.
pub(crate) fn end(pid: i32) {
    let Ok(pidfd) = pidfd_open(rustix::process::Pid::from_raw(pid).unwrap(), PidfdFlags::empty()) else { return };
    kill(pid, Signal::SIGKILL);
    let timeout = PollTimeout::try_from(crate::bed::PATIENCE).unwrap();
    assert_eq!(poll(&mut [PollFd::new(pidfd.as_fd(), PollFlags::POLLIN)], timeout), Ok(1), "process {pid} does not end");
}

/// SIGKILL to a CRIU that dumps, at a moment at which nobody ends with it.
pub(crate) fn kill_dumping(criu: i32) {
    assert!(mosix_criu::kill_dumping(criu, std::time::Duration::from_secs(40)), "CRIU {criu} is never between two calls");
}

/// The name of each thread, and the kernel function in which it waits.
pub(crate) fn waits(pid: i32) -> Vec<[String; 2]> {
    use mosix_sys::procfs::{text, threads};
    threads(pid).unwrap_or_default().iter().map(|tid| ["comm", "wchan"].map(|file| text(tid, file).unwrap_or_default())).collect()
}
