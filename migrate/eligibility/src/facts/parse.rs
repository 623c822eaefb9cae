//! The texts of `/proc`, as pure functions. None panics, whatever the text.

use mosix_protocol::shared_memory::{Kind, StandIn};
use mosix_sys::procfs::{self, MapEntry, Stat, field, hex, list, number};
use serde::{Deserialize, Serialize};

use super::{Facts, Fd, Thread};

/// A device number in its two parts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Device {
    /// Which driver.
    pub major: u32,
    /// Which of its devices.
    pub minor: u32,
}

impl Device {
    /// From a `st_rdev` or `st_dev`.
    #[must_use]
    pub fn from_raw(raw: u64) -> Self {
        Self { major: libc::major(raw), minor: libc::minor(raw) }
    }

    /// As a `st_rdev`.
    #[must_use]
    pub fn to_raw(self) -> u64 {
        libc::makedev(self.major, self.minor)
    }
}

/// A mapping that is shared or special.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mapping {
    /// Address range, as the kernel prints it.
    pub range: String,
    /// The name behind it; empty for none.
    pub name: String,
    /// Changes are seen by others.
    pub shared: bool,
    /// It can be written now.
    pub writable: bool,
    /// Device and inode as `maps` prints them; some file systems print another device than stat(2) gives.
    pub printed: (String, u64),
    /// Device of what is mapped.
    pub dev: u64,
    /// Its inode.
    pub inode: u64,
    /// Names that it has in its file system; 0 if it was deleted, or never had one.
    pub links: u64,
    /// What it takes up there, in bytes.
    pub allocated_bytes: u64,
    /// The name ends as that of a deleted file does, and yet leads there.
    #[serde(default)]
    pub leads_there: bool,
    /// Other processes that have the same object mapped or open. Looked for if the mapping is shared.
    pub holders: Vec<i32>,
}

impl Mapping {
    /// What is mapped has no name any more, or never had one.
    #[must_use]
    pub fn is_deleted(&self) -> bool {
        self.looks_deleted() && !self.leads_there
    }

    /// Whether it is a semaphore, or other memory of a kind that home can serve (`mosix-shm`).
    pub(crate) fn is_servable(&self) -> bool {
        self.servable_kind().is_some()
    }

    /// Whether a guest would read it from a copy.
    pub(crate) fn is_array(&self) -> bool {
        self.servable_kind() == Some(Kind::Array)
    }

    fn servable_kind(&self) -> Option<Kind> {
        let address = |text| u64::from_str_radix(text, 16).ok();
        let addresses = self.range.split_once('-').and_then(|(start, end)| Some(address(start)?..address(end)?));
        Kind::of_mapping(&self.name, addresses).filter(|_| self.shared && self.writable)
    }

    /// Whether home serves it after a move, because others have it or can open it. `holders` must be those outside the group.
    pub(crate) fn stays_at_home(&self) -> bool {
        StandIn::at(&self.name).is_some() || self.is_servable() && (self.links > 0 && !self.is_array() || !self.holders.is_empty())
    }

    pub(super) fn looks_deleted(&self) -> bool {
        self.name.ends_with(" (deleted)")
    }
}

/// Whether this is what an NFS client calls a file that was deleted while a process had it open. It is gone when the last one of that machine closes it.
#[must_use]
pub fn is_silly_rename(path: &str) -> bool {
    /// Digits of two numbers, by the kernel's `nfs_sillyrename()`.
    const DIGITS: usize = 24;
    let number = path.rsplit('/').next().and_then(|name| name.strip_prefix(".nfs"));
    number.is_some_and(|number| number.len() >= DIGITS && number.bytes().all(|digit| digit.is_ascii_hexdigit()))
}

/// `/proc/PID/stat` into the fields it has; everything else is default.
pub(super) fn stat(text: &str) -> Option<Facts> {
    let stat = Stat::parse(text)?;
    let tty = stat.tty()?;
    Some(Facts {
        pid: stat.pid()?,
        comm: stat.name().to_owned(),
        state: stat.state(),
        ppid: stat.ppid()?,
        pgid: stat.pgid()?,
        sid: stat.session()?,
        tty: (tty != 0).then(|| Device::from_raw(tty)),
        tpgid: stat.tpgid()?,
        kernel_thread: stat.is_kernel_thread(),
        nice: stat.nice()?,
        start_time_ticks: stat.start_ticks()?,
        realtime: matches!(stat.policy()?, libc::SCHED_FIFO | libc::SCHED_RR | libc::SCHED_DEADLINE),
        ..Facts::default()
    })
}

/// `/proc/PID/status`: who it is, what is pending, how much memory.
pub(super) fn status(text: &str, facts: &mut Facts) -> Option<()> {
    let ids = |name| list(field(text, name)?).collect::<Vec<u32>>().try_into().ok();
    facts.uids = ids("Uid")?;
    facts.gids = ids("Gid")?;
    facts.ns_pids = list(field(text, "NSpid").unwrap_or_default()).collect();
    facts.pending_signals = hex(text, "SigPnd")? | hex(text, "ShdPnd")?;
    // A process that is just ending has no memory lines.
    facts.memory_bytes = number::<u64>(text, "VmRSS").unwrap_or(0).saturating_mul(1024);
    Some(())
}

/// `/proc/PID/task/TID/status`: what may differ from thread to thread.
pub(super) fn thread_status(text: &str, thread: &mut Thread) {
    thread.tracer_pid = number(text, "TracerPid").unwrap_or(0);
    // A kernel without seccomp has no such line.
    thread.seccomp_mode = number(text, "Seccomp").unwrap_or(0);
}

/// The profile in a label of AppArmor such as `/usr/bin/man (enforce)`, unless it forbids nothing. Labels of other security modules have no mode.
pub(super) fn enforced_profile(label: &str) -> Option<&str> {
    let (profile, mode) = label.trim_end_matches(['\n', '\0']).strip_suffix(')')?.rsplit_once(" (")?;
    (!["complain", "unconfined"].contains(&mode)).then_some(profile)
}

/// `/proc/PID/cmdline` into arguments.
pub(super) fn cmdline(bytes: &[u8]) -> Vec<String> {
    let bytes = bytes.strip_suffix(&[0]).unwrap_or(bytes);
    if bytes.is_empty() {
        return Vec::new();
    }
    bytes.split(|&byte| byte == 0).map(|argument| String::from_utf8_lossy(argument).into_owned()).collect()
}

/// `/proc/PID/fdinfo/N` into the fields it has.
pub(super) fn fdinfo(text: &str) -> Option<Fd> {
    let flags = procfs::open_flags(text)?;
    let locks = text.lines().filter_map(|line| line.strip_prefix("lock:")).map(|lock| lock.trim().to_owned());
    Some(Fd {
        flags: flags & !libc::O_CLOEXEC,
        cloexec: flags & libc::O_CLOEXEC != 0,
        pos: number(text, "pos")?,
        mnt_id: number(text, "mnt_id")?,
        locks: locks.collect(),
        handle_of: number(text, "Pid"),
        odd: odd_eventfd(text).map(str::to_owned),
        master_of: number(text, "tty-index"),
        ..Fd::default()
    })
}

/// CRIU makes a plain one again, with a count of at most 32 bits.
fn odd_eventfd(text: &str) -> Option<&'static str> {
    let is_semaphore = field(text, "eventfd-semaphore") == Some("1");
    match hex(text, "eventfd-count") {
        _ if is_semaphore => Some("eventfd-semaphore"),
        Some(count) if u32::try_from(count).is_err() => Some("eventfd-count"),
        _ => None,
    }
}

/// `/proc/PID/maps`: only what is shared or has a name that is not an existing path or one of the kernel's plain areas.
pub(super) fn maps(text: &str) -> Vec<Mapping> {
    procfs::maps(text)
        .filter(|entry| entry.is_shared() || is_special(entry.name))
        .filter(|entry| !mosix_attributes::name_cache::is_one(entry))
        .map(mapping)
        .collect()
}

fn mapping(entry: MapEntry<'_>) -> Mapping {
    Mapping {
        range: entry.range.to_owned(),
        name: entry.name.to_owned(),
        shared: entry.is_shared(),
        writable: entry.is_writable(),
        printed: entry.inode().map(|inode| (entry.printed_device.to_owned(), inode)).unwrap_or_default(),
        ..Mapping::default()
    }
}

/// Plain are: nothing, `[heap]` and its like, and files that exist.
fn is_special(name: &str) -> bool {
    let plain = name.is_empty() || name.starts_with('[') || (name.starts_with('/') && !name.starts_with("/dev/"));
    !plain || name.ends_with(" (deleted)") || is_silly_rename(name)
}

/// Who waits for a lock, by `/proc/locks`.
pub(super) fn lock_waiters(text: &str) -> impl Iterator<Item = i32> {
    // "1: -> POSIX  ADVISORY  WRITE 1234 fe:00:99 0 EOF"
    text.lines().filter_map(|line| {
        let mut words = line.split_ascii_whitespace().skip(1);
        (words.next() == Some("->")).then(|| words.nth(3)?.parse().ok())?
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const STAT: &str =
        "77 (a) b (c) S 1 77 76 34817 78 4194304 1 2 3 4 5 6 7 8 20 -5 3 0 9999 1 2 3 4 5 6 7 8 9 10 11 12 13 14 15 17 1 0 1 0 0 0";

    #[test]
    fn stat_with_a_hostile_name() {
        let facts = stat(STAT).expect("parses");
        assert_eq!((facts.pid, facts.comm.as_str(), facts.state), (77, "a) b (c", 'S'));
        assert_eq!((facts.ppid, facts.pgid, facts.sid, facts.tpgid), (1, 77, 76, 78));
        assert_eq!(facts.tty, Some(Device { major: 136, minor: 1 }));
        assert_eq!((facts.nice, facts.start_time_ticks, facts.realtime), (-5, 9999, true));
    }

    #[test]
    fn maps_keep_only_what_matters() {
        let text = "1000-2000 r--p 00000000 fe:00 12 /usr/lib/libc.so.6\n\
                    2000-3000 rw-p 00000000 00:00 0 \n\
                    3000-4000 rw-p 00000000 00:00 0                          [heap]\n\
                    4000-5000 rw-s 00000000 00:01 7                          /dev/zero (deleted)\n\
                    5000-6000 r-xp 00000000 fe:00 9 /tmp/with blank (deleted)\n\
                    6000-7000 rw-s 00000000 00:0e 3 anon_inode:[io_uring]";
        let names: Vec<_> = maps(text).into_iter().map(|map| (map.name, map.shared, map.writable)).collect();
        let wanted =
            [("/dev/zero (deleted)", true, true), ("/tmp/with blank (deleted)", false, false), ("anon_inode:[io_uring]", true, true)];
        assert_eq!(names, wanted.map(|(name, shared, writable)| (name.to_owned(), shared, writable)));
    }

    #[test]
    fn deleted_files_of_nfs_are_known_by_their_names() {
        assert!(is_silly_rename("/home/x/.nfs000000000a1b2c3d00000005"));
        assert!(!is_silly_rename("/home/.nfs000000000a1b2c3d00000005/x") && !is_silly_rename(".nfs1") && !is_silly_rename(""));
    }

    #[test]
    fn fdinfo_with_locks() {
        let text = "pos:\t12\nflags:\t02102001\nmnt_id:\t29\nino:\t7\nlock:\t1: FLOCK  ADVISORY  WRITE 1 fe:00:7 0 EOF\n";
        let fd = fdinfo(text).expect("parses");
        assert_eq!((fd.pos, fd.mnt_id, fd.cloexec, fd.locks.len()), (12, 29, true, 1));
        assert_eq!(fd.flags & (libc::O_ACCMODE | libc::O_APPEND), libc::O_WRONLY | libc::O_APPEND);
    }

    #[test]
    fn counters_that_cannot_be_made_again() {
        let odd = |rest: &str| fdinfo(&format!("pos:\t0\nflags:\t02\nmnt_id:\t15\n{rest}")).expect("parses").odd;
        assert_eq!(odd("eventfd-count:                3\neventfd-id: 7\neventfd-semaphore: 0\n"), None);
        assert_eq!(odd("eventfd-count:                3\neventfd-id: 7\neventfd-semaphore: 1\n").as_deref(), Some("eventfd-semaphore"));
        assert_eq!(odd("eventfd-count:        100000000\n").as_deref(), Some("eventfd-count"));
    }

    #[test]
    fn waiters_not_holders() {
        let text = "1: POSIX  ADVISORY  WRITE 10 fe:00:1 0 EOF\n1: -> POSIX  ADVISORY  WRITE 11 fe:00:1 0 EOF\n";
        assert_eq!(lock_waiters(text).collect::<Vec<_>>(), [11]);
    }

    #[test]
    fn only_profiles_that_forbid_something_count() {
        for (label, profile) in [
            ("unconfined\n", None),
            ("firefox (unconfined)\n", None),
            ("/usr/bin/man (complain)\n", None),
            ("/usr/bin/man (enforce)\n", Some("/usr/bin/man")),
            ("my (own) profile (kill)\n", Some("my (own) profile")),
            ("a//&b (mixed)\n", Some("a//&b")),
            ("system_u:system_r:unconfined_t:s0\0", None),
        ] {
            assert_eq!(enforced_profile(label), profile, "{label}");
        }
    }

    #[test]
    fn arguments() {
        assert_eq!(cmdline(b"a\0\0b\0"), ["a", "", "b"]);
        assert!(cmdline(b"").is_empty());
    }

    proptest! {
        #[test]
        fn no_text_panics(text in "\\PC*", numbers in proptest::collection::vec(any::<i64>(), 0..60)) {
            let listed: Vec<String> = numbers.iter().map(ToString::to_string).collect();
            let text = format!("1 ({text}) S {} {text}", listed.join(" "));
            let mut facts = stat(&text).unwrap_or_default();
            let _ = status(&text, &mut facts);
            thread_status(&text, &mut Thread::default());
            let _ = (enforced_profile(&text), fdinfo(&text), maps(&text), lock_waiters(&text).count(), cmdline(text.as_bytes()));
        }
    }
}
