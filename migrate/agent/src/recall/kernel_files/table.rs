//! The files of `/proc` and `/sys` that a guest reads on its holder. Without I/O.

use std::path::Path;

/// These, and the files below them, describe the CPUs, the memory and the kernel on which the process runs.
const LOCAL: [&str; 26] = [
    "/proc/cgroups",
    "/proc/cpuinfo",
    "/proc/filesystems",
    "/proc/loadavg",
    "/proc/meminfo",
    // The JVM tests for IPv6 by this file. A guest with sockets has home's addresses.
    "/proc/net/if_inet6",
    "/proc/pressure",
    "/proc/stat",
    "/proc/swaps",
    "/proc/sys",
    "/proc/uptime",
    "/proc/version",
    "/proc/version_signature",
    "/proc/vmstat",
    "/proc/zoneinfo",
    "/sys/bus/cpu",
    "/sys/bus/node",
    "/sys/devices/cpu",
    "/sys/devices/cpu_atom",
    "/sys/devices/cpu_core",
    "/sys/devices/system/cpu",
    "/sys/devices/system/memory",
    "/sys/devices/system/node",
    "/sys/fs/cgroup",
    "/sys/fs/selinux",
    "/sys/kernel/mm",
];
/// Exceptions, and a link to the mount table.
const HOME: [&str; 2] = ["/proc/sys/kernel/random/boot_id", "/etc/mtab"];
/// The files in the directory of a process that describe its machine.
const OF_MACHINE: [&str; 5] = ["mountinfo", "mounts", "mountstats", "net", "ns"];

/// What a path describes.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Subject {
    Local,
    Home,
    /// The state of this process, which the holder has if it belongs to the guest.
    Process(i32),
    /// Only whether it exists, for which a proxy suffices.
    Existence(i32),
    /// The I/O counters of the machine.
    Counters,
    /// Whether a name in the counters is that of a whole disk.
    Disk,
}

/// `reads`: the call is for the contents, and not only for the status.
pub(super) fn subject(text: &str, reads: bool) -> Subject {
    let (path, names) = (Path::new(text), text.split('/').filter(|name| !["", "."].contains(name)).collect::<Vec<_>>());
    let is_local = |local: &&str| path.starts_with(local) || !reads && Path::new(local).starts_with(path);
    match names[..] {
        _ if HOME.iter().any(|home| path == Path::new(home)) => Subject::Home,
        ["proc", _, "..", ..] => Subject::Home,
        ["proc", owner, "task", _, name, ..] | ["proc", owner, name, ..] if owner != "sys" && OF_MACHINE.contains(&name) => Subject::Home,
        ["proc", "self" | "thread-self", ..] => Subject::Local,
        _ if LOCAL.iter().any(is_local) => Subject::Local,
        ["proc", "diskstats"] | ["proc", "net", "dev"] => Subject::Counters,
        ["sys", "block", _] if !reads => Subject::Disk,
        ["proc", pid] if !reads => pid.parse().map_or(Subject::Home, Subject::Existence),
        ["proc", pid, ..] => pid.parse().map_or(Subject::Home, Subject::Process),
        ["proc" | "sys", ..] => Subject::Home,
        _ => Subject::Local,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_homes_unless_it_is_listed() {
        let homes = "/proc /proc/. /proc/locks /proc/mounts /proc/net/tcp /proc/self/mountinfo /proc/7/task/8/net/unix /proc/self/../9 /etc/mtab \
                     /sys /sys/class/net /sys/devices/system/cpus /proc//sys/kernel/random/boot_id";
        for path in homes.split(' ') {
            assert_eq!(subject(path, true), Subject::Home, "{path}");
        }
        for path in "/proc/self/fd/3 /proc/self/cwd/net /proc/sys/net/core /sys/devices/system/cpu/online /processed /system/x".split(' ') {
            assert_eq!(subject(path, true), Subject::Local, "{path}");
        }
    }

    #[test]
    fn the_status_of_a_directory_says_less_than_its_contents() {
        assert_eq!(
            ["/proc", "/sys/devices", "/sys/block"].map(|path| subject(path, false)),
            [Subject::Local, Subject::Local, Subject::Home]
        );
        assert_eq!([false, true].map(|reads| subject("/proc/7/", reads)), [Subject::Existence(7), Subject::Process(7)]);
        assert_eq!([false, true].map(|reads| subject("/sys/block/sda", reads)), [Subject::Disk, Subject::Home]);
        assert_eq!(subject("/proc/7/exe", false), Subject::Process(7));
    }
}
