//! The arguments with which a call may run away from home. Any other value makes it a recall.
//!
//! `tests/system/listed.c` must use each entry.

use libc::*;

/// How an argument is compared with the entries of its list.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Form {
    /// The bits that this mask selects are an entry.
    Choice(u32),
    /// Each of its bits is in an entry.
    Flags,
    /// It is the level of a socket option, and the next one is the name. An entry has the level in its upper half.
    SocketOption,
}

/// The values of an argument.
#[derive(Debug, Clone, Copy)]
pub struct List {
    /// The calls that have it, each with its index.
    pub calls: &'static [(i64, usize)],
    /// See there.
    pub form: Form,
    /// Names and values.
    pub entries: &'static [(&'static str, u32)],
}

macro_rules! entries {
    ($($name:ident $(= $value:expr)?),* $(,)?) => { &[$((stringify!($name), entries!(@ $name $($value)?) as u32)),*] };
    (@ $name:ident) => { $name };
    (@ $name:ident $value:expr) => { $value };
}
macro_rules! choice {
    ($calls:expr, $($entries:tt)*) => { List { calls: &$calls, form: Form::Choice(u32::MAX), entries: entries!($($entries)*) } };
}
macro_rules! flags {
    ($calls:expr, $($entries:tt)*) => { List { calls: &$calls, form: Form::Flags, entries: entries!($($entries)*) } };
}
macro_rules! options {
    ($($level:ident: $($name:ident),*;)*) => { &[$($((stringify!($name), ($level << 16 | $name) as u32)),*),*] };
}

/// The argument of prlimit64(2) that is null if the call only reads. Each limit may be read.
pub const NEW_LIMIT: usize = 2;

pub(super) const CLONE_FLAGS: &[(&str, u32)] = entries![
    CSIGNAL,
    CLONE_VM,
    CLONE_FS,
    CLONE_FILES,
    CLONE_SIGHAND,
    CLONE_PIDFD,
    CLONE_VFORK,
    CLONE_THREAD,
    CLONE_SYSVSEM,
    CLONE_SETTLS,
    CLONE_PARENT_SETTID,
    CLONE_CHILD_CLEARTID,
    CLONE_CHILD_SETTID,
    CLONE_DETACHED,
];

/// All lists. A call has at most one.
#[rustfmt::skip]
pub const LISTS: &[List] = &[
    // Memory
    flags!([(SYS_mmap, 3)],
        MAP_SHARED, MAP_PRIVATE, MAP_DROPPABLE, MAP_FIXED, MAP_ANONYMOUS, MAP_32BIT, MAP_GROWSDOWN, MAP_DENYWRITE, MAP_NORESERVE, MAP_POPULATE,
        MAP_STACK, MAP_FIXED_NOREPLACE),
    flags!([(SYS_mremap, 3)], MREMAP_MAYMOVE, MREMAP_FIXED),
    flags!([(SYS_mlockall, 0)], MCL_CURRENT),
    flags!([(SYS_memfd_create, 1)], MFD_CLOEXEC, MFD_ALLOW_SEALING, MFD_NOEXEC_SEAL, MFD_EXEC),
    // Libraries use the invalid advice to recognize an emulator.
    choice!([(SYS_madvise, 2)],
        MADV_NORMAL, MADV_RANDOM, MADV_SEQUENTIAL, MADV_WILLNEED, MADV_DONTNEED, MADV_FREE, MADV_REMOVE, MADV_DONTFORK, MADV_DOFORK, MADV_HUGEPAGE,
        MADV_NOHUGEPAGE, MADV_DONTDUMP, MADV_DODUMP, MADV_WIPEONFORK, MADV_KEEPONFORK, MADV_COLD, MADV_PAGEOUT, MADV_POPULATE_READ,
        MADV_POPULATE_WRITE, MADV_COLLAPSE = 25, MADV_GUARD_INSTALL = 102, MADV_GUARD_REMOVE = 103, INVALID = -1_i32),

    // Threads and processes
    List { calls: &[(SYS_clone, 0)], form: Form::Flags, entries: CLONE_FLAGS },
    List {
        calls: &[(SYS_futex, 1)],
        form: Form::Choice(FUTEX_CMD_MASK as u32),
        entries: entries![
            FUTEX_WAIT, FUTEX_WAKE, FUTEX_REQUEUE, FUTEX_CMP_REQUEUE, FUTEX_WAKE_OP, FUTEX_LOCK_PI, FUTEX_UNLOCK_PI, FUTEX_TRYLOCK_PI,
            FUTEX_WAIT_BITSET, FUTEX_WAKE_BITSET, FUTEX_LOCK_PI2],
    },
    choice!([(SYS_prctl, 0)],
        PR_SET_PDEATHSIG, PR_GET_PDEATHSIG, PR_SET_DUMPABLE, PR_GET_DUMPABLE, PR_SET_NAME, PR_GET_NAME, PR_SET_TIMERSLACK, PR_GET_TIMERSLACK,
        PR_SET_NO_NEW_PRIVS, PR_GET_NO_NEW_PRIVS, PR_SET_CHILD_SUBREAPER, PR_GET_CHILD_SUBREAPER, PR_SET_THP_DISABLE, PR_GET_THP_DISABLE,
        PR_SET_MDWE, PR_GET_MDWE, PR_GET_KEEPCAPS, PR_GET_SECUREBITS, PR_CAPBSET_READ, PR_SET_VMA, PR_GET_AUXV = 0x4155_5856),
    // No kernel has the last one, for which glibc up to 2.38 asks.
    choice!([(SYS_arch_prctl, 0)], ARCH_SET_FS = 0x1002, ARCH_GET_FS = 0x1003, ARCH_CET_STATUS = 0x3001),
    // Each node counts only its own part of `RLIMIT_CPU`.
    choice!([(SYS_setrlimit, 0), (SYS_prlimit64, 1)],
        RLIMIT_FSIZE, RLIMIT_DATA, RLIMIT_STACK, RLIMIT_CORE, RLIMIT_RSS, RLIMIT_NPROC, RLIMIT_NOFILE, RLIMIT_MEMLOCK, RLIMIT_AS, RLIMIT_LOCKS,
        RLIMIT_SIGPENDING, RLIMIT_MSGQUEUE, RLIMIT_NICE, RLIMIT_RTPRIO, RLIMIT_RTTIME),
    choice!([(SYS_getpriority, 0), (SYS_setpriority, 0)], PRIO_PROCESS),
    choice!([(SYS_ioprio_get, 0), (SYS_ioprio_set, 0)], IOPRIO_WHO_PROCESS = 1),

    // Timers
    choice!([(SYS_clock_nanosleep, 0), (SYS_timer_create, 0), (SYS_timerfd_create, 0)], CLOCK_REALTIME, CLOCK_MONOTONIC, CLOCK_BOOTTIME),
    flags!([(SYS_timerfd_settime, 1)], TFD_TIMER_ABSTIME),

    // File descriptors
    flags!([(SYS_open, 1), (SYS_openat, 2)],
        O_WRONLY, O_RDWR, O_CREAT, O_EXCL, O_NOCTTY, O_TRUNC, O_APPEND, O_NONBLOCK, O_SYNC, O_DIRECT, O_LARGEFILE = 0x8000, O_DIRECTORY,
        O_NOFOLLOW, O_NOATIME, O_CLOEXEC, O_PATH, O_TMPFILE),
    flags!([(SYS_pipe2, 1), (SYS_eventfd2, 1)], O_CLOEXEC, O_NONBLOCK),
    flags!([(SYS_close_range, 2)], CLOSE_RANGE_CLOEXEC),
    flags!([(SYS_preadv2, 5), (SYS_pwritev2, 5)], RWF_DSYNC, RWF_SYNC),
    flags!([(SYS_fallocate, 1)], FALLOC_FL_KEEP_SIZE, FALLOC_FL_PUNCH_HOLE, FALLOC_FL_ZERO_RANGE),
    flags!([(SYS_renameat2, 4)], RENAME_NOREPLACE, RENAME_EXCHANGE),
    choice!([(SYS_fcntl, 1)],
        F_DUPFD, F_DUPFD_CLOEXEC, F_GETFD, F_SETFD, F_GETFL, F_SETFL, F_GETLK, F_SETLK, F_SETLKW, F_OFD_GETLK, F_OFD_SETLK, F_OFD_SETLKW,
        F_GETSIG = 11, F_GETPIPE_SZ, F_SETPIPE_SZ, F_ADD_SEALS, F_GET_SEALS),
    choice!([(SYS_ioctl, 1)],
        FIONREAD, FIONBIO, FIOCLEX, FIONCLEX, FICLONE, TCGETS, TCSETS, TCSETSW, TCSETSF, TCGETS2, TCSETS2, TCSETSW2, TCSETSF2, TCSBRK, TCFLSH,
        TIOCGWINSZ, TIOCSWINSZ, TIOCGPGRP, TIOCSPGRP, TIOCGSID, TIOCSCTTY, TIOCNOTTY, TIOCGPTN, TIOCSPTLCK, TIOCGPTPEER),

    // Sockets
    flags!([(SYS_sendto, 3), (SYS_sendmsg, 2), (SYS_sendmmsg, 3)], MSG_DONTWAIT, MSG_NOSIGNAL, MSG_MORE, MSG_EOR),
    flags!([(SYS_recvfrom, 3), (SYS_recvmsg, 2), (SYS_recvmmsg, 3)],
        MSG_DONTWAIT, MSG_NOSIGNAL, MSG_PEEK, MSG_TRUNC, MSG_WAITALL, MSG_WAITFORONE, MSG_CMSG_CLOEXEC),
    List {
        calls: &[(SYS_setsockopt, 1), (SYS_getsockopt, 1)],
        form: Form::SocketOption,
        entries: options! {
            SOL_SOCKET: SO_TYPE, SO_DOMAIN, SO_PROTOCOL, SO_ACCEPTCONN, SO_ERROR, SO_REUSEADDR, SO_REUSEPORT, SO_KEEPALIVE, SO_SNDBUF, SO_RCVBUF,
                SO_LINGER, SO_RCVTIMEO, SO_SNDTIMEO, SO_PASSCRED;
            SOL_IP: IP_TOS, IP_RECVERR;
            SOL_IPV6: IPV6_V6ONLY, IPV6_TCLASS, IPV6_RECVERR;
            SOL_TCP: TCP_NODELAY, TCP_CORK, TCP_KEEPIDLE, TCP_KEEPINTVL, TCP_KEEPCNT, TCP_USER_TIMEOUT, TCP_QUICKACK, TCP_INQ;
        },
    },
];

/// The bits of all entries.
pub(super) const fn all_bits(entries: &[(&str, u32)]) -> u32 {
    match entries {
        [] => 0,
        [(_, bits), rest @ ..] => *bits | all_bits(rest),
    }
}

impl List {
    /// The list that applies to a call, and the value that its `arguments` have for it.
    #[must_use]
    pub fn of(number: i64, arguments: &[u64; 6]) -> Option<(&'static Self, u32)> {
        if number == SYS_prlimit64 && arguments[NEW_LIMIT] == 0 {
            return None;
        }
        let (list, (_, index)) = LISTS.iter().find_map(|list| Some((list, list.calls.iter().find(|(call, _)| *call == number)?)))?;
        let word = |index: usize| arguments[index] as u32;
        let value = match list.form {
            Form::Choice(mask) => word(*index) & mask,
            Form::Flags => word(*index),
            Form::SocketOption => word(*index).min(0xffff) << 16 | word(index + 1).min(0xffff),
        };
        Some((list, value))
    }

    /// The names of the entries that make up a value. `None`: it is not on the list.
    #[must_use]
    pub fn names(&self, value: u32) -> Option<impl Iterator<Item = &'static str>> {
        let is_flags = self.form == Form::Flags;
        let is_part = move |(_, entry): &&(&str, u32)| if is_flags { value & entry != 0 } else { value == *entry };
        let is_listed = if is_flags { value & !all_bits(self.entries) == 0 } else { self.entries.iter().any(|entry| is_part(&entry)) };
        is_listed.then(|| self.entries.iter().filter(is_part).map(|(name, _)| *name))
    }
}

/// Describes the argument of a call that is not on its list.
#[must_use]
pub fn unlisted(number: u32, arguments: &[u64; 6]) -> Option<String> {
    let (list, value) = List::of(number.into(), arguments).filter(|(list, value)| list.names(*value).is_none())?;
    Some(match list.form {
        Form::Choice(_) => format!("the argument {value:#x}"),
        Form::Flags => format!("the flags {:#x}", value & !all_bits(list.entries)),
        Form::SocketOption => format!("option {} of level {}", value & 0xffff, value >> 16),
    })
}
