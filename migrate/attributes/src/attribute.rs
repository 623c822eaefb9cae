//! One attribute with its value: read and set from outside.

use std::fs;
use std::io;

pub use mosix_api::stored::attribute::{Attribute, Limit, Scheduling};

use crate::{Cpus, own, sys};

/// The attributes of a process that others may change at any time (renice(1), prlimit(1), taskset(1), ionice(1), chrt(1)), always in the same order.
/// CPUs that cover all of `free` count as no binding. Takes some twenty short system calls.
///
/// The limit on CPU time is not among them: each node counts what the process has used there, so its numbers differ.
///
/// # Errors
/// The process has ended.
pub fn settings(process: i32, free: &Cpus) -> io::Result<Vec<Attribute>> {
    let mut all = vec![cpus(process, free)?, Attribute::IoPriority(sys::io_priority(process)?), scheduling(process)?];
    all.extend(limits(process)?.into_iter().filter(|limit| limit.resource != libc::RLIMIT_CPU).map(Attribute::Limit));
    Ok(all)
}

/// All limits of a process. A root without CAP_SYS_RESOURCE may only read the text about those of other users.
fn limits(process: i32) -> io::Result<Vec<Limit>> {
    let ask = |resource| sys::limit(process, resource, None).map(|(soft, hard)| Limit { resource, soft, hard });
    match (0..sys::LIMITS).map(ask).collect() {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            Ok(parse_limits(&fs::read_to_string(format!("/proc/{process}/limits"))?))
        }
        limits => limits,
    }
}

/// `/proc/PID/limits`: a line for each resource, in the order of their numbers.
fn parse_limits(text: &str) -> Vec<Limit> {
    const NAME_BYTES: usize = 26;
    let number = |word: &str| if word == "unlimited" { Some(libc::RLIM_INFINITY) } else { word.parse().ok() };
    let limit = |(resource, line): (u32, &str)| {
        let mut words = line.get(NAME_BYTES..)?.split_ascii_whitespace();
        Some(Limit { resource, soft: number(words.next()?)?, hard: number(words.next()?)? })
    };
    (0..).zip(text.lines().skip(1)).filter_map(limit).collect()
}

/// How a thread is scheduled.
pub(crate) fn scheduling(thread: i32) -> io::Result<Attribute> {
    let found = sys::scheduling(thread)?;
    let (policy, flags, nice, priority) = (found.sched_policy, found.sched_flags, found.sched_nice, found.sched_priority);
    Ok(Attribute::Scheduling(Scheduling { policy, flags, nice, priority }))
}

/// CPUs of a thread; none in particular if it may run on all that are `free`.
pub(crate) fn cpus(thread: i32, free: &Cpus) -> io::Result<Attribute> {
    let own = Cpus::of(thread)?;
    Ok(Attribute::Cpus((!own.covers(free)).then_some(own)))
}

/// Sets an attribute of a thread from outside. CPUs that the node lacks are replaced by others that are `free` ([`Cpus::fitted`]).
///
/// # Errors
/// The thread has ended, the kernel refuses the value, or only the thread itself can set it ([`Attribute::is_own`]).
pub fn set(thread: i32, attribute: &Attribute, free: &Cpus) -> io::Result<()> {
    match attribute {
        Attribute::Cpus(None) => free.assign(thread),
        Attribute::Cpus(Some(cpus)) => cpus.fitted(free).assign(thread),
        Attribute::IoPriority(priority) => sys::set_io_priority(thread, *priority),
        Attribute::Scheduling(Scheduling { policy, flags, nice, priority }) => {
            sys::set_scheduling(thread, *policy, *flags, *nice, *priority)
        }
        Attribute::Limit(limit) => match sys::limit(thread, limit.resource, Some((limit.soft, limit.hard))) {
            // As in `limits`. The process itself may do it.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => own::set_limit(thread, *limit),
            result => result.map(drop),
        },
        Attribute::TimerSlack(slack_ns) => fs::write(format!("/proc/{thread}/timerslack_ns"), slack_ns.to_string()),
        Attribute::CoredumpFilter(filter) => fs::write(format!("/proc/{thread}/coredump_filter"), format!("{filter:#x}")),
        Attribute::Personality(_) | Attribute::MemoryPolicy { .. } | Attribute::ExecGain(_) | Attribute::Speculation { .. } => {
            Err(io::Error::new(io::ErrorKind::Unsupported, "only the thread itself can set it"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_set_is_read_again() {
        let mut child = std::process::Command::new("sleep").arg("1000").spawn().unwrap();
        let (pid, free) = (i32::try_from(child.id()).unwrap(), Cpus::of(0).unwrap());
        let before = settings(pid, &free).unwrap();
        assert_eq!(before[0], Attribute::Cpus(None));
        let files = Limit { resource: libc::RLIMIT_NOFILE, soft: 77, hard: 88 };
        let batch = Scheduling { policy: libc::SCHED_BATCH as u32, flags: 0, nice: 9, priority: 0 };
        // Best effort, level 7.
        let mut wanted = vec![Attribute::IoPriority(2 << 13 | 7), Attribute::Scheduling(batch), Attribute::Limit(files)];
        if free.iter().count() > 1 {
            wanted.push(Attribute::Cpus(Some(free.iter().take(1).collect())));
        }
        for attribute in &wanted {
            set(pid, attribute, &free).unwrap();
            let now = settings(pid, &free).unwrap();
            assert!(now.contains(attribute), "{attribute:?}: {now:?}");
        }
        let after = settings(pid, &free).unwrap();
        assert_eq!(after.iter().filter(|attribute| !before.contains(attribute)).count(), wanted.len(), "nothing else has changed");
        set(pid, &Attribute::Cpus(None), &free).unwrap();
        assert_eq!(settings(pid, &free).unwrap()[0], Attribute::Cpus(None));
        child.kill().unwrap();
        child.wait().unwrap();
        assert!(settings(pid, &free).is_err());
    }

    #[test]
    fn limits_are_the_same_by_call_and_by_text() {
        let text = fs::read_to_string("/proc/self/limits").unwrap();
        assert_eq!(parse_limits(&text), limits(0).unwrap());
    }

    #[test]
    fn a_process_of_another_user_has_settings_too() {
        use std::os::unix::process::CommandExt;
        let mut child = std::process::Command::new("sleep").arg("1000").uid(65534).gid(65534).spawn().unwrap();
        let (pid, free) = (i32::try_from(child.id()).unwrap(), Cpus::of(0).unwrap());
        let files = Attribute::Limit(Limit { resource: libc::RLIMIT_NOFILE, soft: 77, hard: 88 });
        set(pid, &files, &free).unwrap();
        assert!(settings(pid, &free).unwrap().contains(&files));
        child.kill().unwrap();
        child.wait().unwrap();
    }
}
