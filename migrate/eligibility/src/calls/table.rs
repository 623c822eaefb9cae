//! The class of each system call of x86-64.

use super::Class::{Identical, Local, Recall, RecallForGood, RecallIf, Served};
use super::arguments::{CLONE_FLAGS, all_bits};
use super::{Call, Class, Condition, Decision, Test};

macro_rules! table {
    ($($class:expr => { $($name:ident = $number:literal),+ $(,)? })+) => {
        &[$($(Call { number: $number, name: stringify!($name), class: $class }),+),+]
    };
}

const fn when(held: Test, then: Decision) -> Class {
    RecallIf(Condition { held, then })
}

const CLONE_CLEAR_SIGHAND: u64 = 1 << 32;
/// Flags of clone3(2) that need home. Its lowest byte has no signal.
pub const CLONE3_RECALLS: u64 = !(all_bits(CLONE_FLAGS) as u64 & !0xff | CLONE_CLEAR_SIGHAND);
/// Proxies pass on all other signals that they get through a pidfd.
pub(super) const UNCATCHABLE: Test = Test::Is(1, &[libc::SIGKILL as u32, libc::SIGSTOP as u32]);
/// sendto(2) has an address; send(2) is the same call without one.
pub(super) const ADDRESSED: Test = Test::IsNot(5, 0);
const SHARED: u32 = libc::MAP_SHARED as u32;
/// The `fcntl` commands and `ioctl` requests on the lists whose results depend on the kind of file.
const SIZES_AND_SEALS: &[u32] = &[libc::F_GETPIPE_SZ as u32, libc::F_SETPIPE_SZ as u32, libc::F_ADD_SEALS as u32, libc::F_GET_SEALS as u32];
const COUNTS_AND_CLONES: &[u32] = &[libc::FIONREAD as u32, libc::FICLONE as u32];

/// All calls. To classify a new one, add it to the group whose comment describes it, and unless it is a recall to `tests/system/listed.c`.
/// [`LISTS`](super::arguments::LISTS) restricts their arguments.
pub const TABLE: &[Call] = table! {
    // A file that is mapped shared may be mapped on another node, too.
    when(Test::Masked(3, SHARED | libc::MAP_ANONYMOUS as u32, SHARED), Decision::SharedMapping) => { mmap = 9 }
    when(Test::IsNot(0, libc::AF_UNIX as u32), Decision::Socket) => { socket = 41 }
    when(Test::Any, Decision::Connect) => { connect = 42 }
    when(Test::Any, Decision::Bind) => { bind = 49 }
    when(Test::Any, Decision::Listen) => { listen = 50 }
    when(ADDRESSED, Decision::Datagram) => { sendto = 44 }
    // Their addresses and file descriptors are in memory. Any descriptor number can become that of a Unix socket.
    when(Test::Any, Decision::Datagram) => { sendmsg = 46, sendmmsg = 307 }
    // FUSE and NFS keep the locks of directories in the local kernel.
    when(Test::HasBit(1, (libc::LOCK_SH | libc::LOCK_EX) as u32), Decision::Lock) => { flock = 73 }
    when(Test::Is(1, SIZES_AND_SEALS), Decision::Descriptor) => { fcntl = 72 }
    when(Test::Is(1, COUNTS_AND_CLONES), Decision::Descriptor) => { ioctl = 16 }
    when(Test::Is(1, &[libc::EPOLL_CTL_ADD as u32]), Decision::Descriptor) => { epoll_ctl = 233 }
    when(Test::Any, Decision::MemoryLock) => { mlock = 149, mlockall = 151 }
    when(Test::Any, Decision::Timer) => { timer_settime = 223 }
    when(Test::Any, Decision::Exit) => { exit = 60 }
    // These name a process or thread, or with 0 their caller.
    when(Test::IsNot(0, 0), Decision::Process(0)) => {
        prlimit64 = 302, sched_getparam = 143, sched_setparam = 142, sched_getscheduler = 145, sched_setscheduler = 144, sched_getattr = 315,
        sched_setattr = 314, sched_getaffinity = 204, sched_setaffinity = 203, get_robust_list = 274, process_vm_readv = 310,
        process_vm_writev = 311, getpgid = 121, getsid = 124,
    }
    when(Test::IsNot(1, 0), Decision::Process(1)) => { getpriority = 140, setpriority = 141, ioprio_get = 252, ioprio_set = 251 }
    // Its flags are in memory, which a filter cannot read.
    when(Test::Any, Decision::Clone) => { clone3 = 435 }
    // A guest can have only the rings that have moved with it, and their entries are in memory.
    when(Test::Any, Decision::Ring) => { io_uring_enter = 426 }
    // Never recalls: a guest at home has its own PID namespace, too. Home sends the signal if a receiver is outside the guest.
    when(Test::Any, Decision::Signal) => { kill = 62, rt_sigqueueinfo = 129 }
    when(UNCATCHABLE, Decision::Signal) => { pidfd_send_signal = 424 }

    // Private memory.
    Local => {
        brk = 12, mprotect = 10, munmap = 11, mremap = 25, msync = 26, mincore = 27, madvise = 28, munlock = 150, munlockall = 152,
        mbind = 237, set_mempolicy = 238, get_mempolicy = 239, membarrier = 324, memfd_create = 319,
    }

    // Threads and processes of the guest.
    Local => {
        clone = 56, fork = 57, vfork = 58, exit_group = 231, wait4 = 61, waitid = 247, getpid = 39, getppid = 110,
        gettid = 186, set_tid_address = 218, set_robust_list = 273, futex = 202, rseq = 334, personality = 135, prctl = 157,
        arch_prctl = 158, restart_syscall = 219, pidfd_open = 434,
    }

    // Signal handling and timers.
    Local => {
        rt_sigaction = 13, rt_sigprocmask = 14, rt_sigreturn = 15, rt_sigpending = 127, rt_sigtimedwait = 128, rt_sigsuspend = 130,
        sigaltstack = 131, pause = 34, alarm = 37, getitimer = 36, setitimer = 38, nanosleep = 35, clock_nanosleep = 230,
        timer_create = 222, timer_gettime = 224, timer_getoverrun = 225, timer_delete = 226, timerfd_create = 283,
        timerfd_settime = 286, timerfd_gettime = 287, signalfd = 282, signalfd4 = 289,
    }

    // File descriptors, and kernel objects that move with the guest.
    Local => {
        dup = 32, dup2 = 33, dup3 = 292, pipe = 22, pipe2 = 293, socketpair = 53, eventfd = 284, eventfd2 = 290, poll = 7, ppoll = 271,
        select = 23, pselect6 = 270, epoll_create = 213, epoll_create1 = 291, epoll_wait = 232, epoll_pwait = 281, epoll_pwait2 = 441,
        io_setup = 206, io_destroy = 207, io_getevents = 208, io_cancel = 210, umask = 95, getrandom = 318,
    }

    // Credentials, limits and scheduling attributes, which move with the guest.
    Local => {
        getuid = 102, geteuid = 107, getgid = 104, getegid = 108, getresuid = 118, getresgid = 120, getgroups = 115, setuid = 105,
        setgid = 106, setreuid = 113, setregid = 114, setresuid = 117, setresgid = 119, setfsuid = 122, setfsgid = 123,
        setgroups = 116, capget = 125, capset = 126, getrlimit = 97, setrlimit = 160, getrusage = 98, times = 100, sched_yield = 24,
        sched_get_priority_max = 146, sched_get_priority_min = 147,
    }

    // The CPU and the memory on which the guest runs at present: programs size their work by them.
    Local => {
        getcpu = 309, sysinfo = 99,
    }

    // The guest has home's monotonic clocks and host name. The wall clocks of the nodes are synchronised.
    Identical => {
        time = 201, gettimeofday = 96, clock_gettime = 228, clock_getres = 229, uname = 63,
    }

    // Files, pipes and terminals. Opening a FIFO or a device in a served directory is a recall.
    Served => {
        read = 0, write = 1, readv = 19, writev = 20, pread64 = 17, pwrite64 = 18, preadv = 295, pwritev = 296, preadv2 = 327,
        pwritev2 = 328, lseek = 8, sendfile = 40, splice = 275, tee = 276, vmsplice = 278, copy_file_range = 326, io_submit = 209,
        open = 2, openat = 257, openat2 = 437, creat = 85, close = 3, close_range = 436, stat = 4, fstat = 5, lstat = 6,
        newfstatat = 262, statx = 332, statfs = 137, fstatfs = 138, access = 21, faccessat = 269, faccessat2 = 439, truncate = 76,
        ftruncate = 77, fallocate = 285, fsync = 74, fdatasync = 75, sync_file_range = 277, fadvise64 = 221, readahead = 187,
        getdents = 78, getdents64 = 217, getcwd = 79, chdir = 80, fchdir = 81, rename = 82, renameat = 264, renameat2 = 316,
        mkdir = 83, mkdirat = 258, rmdir = 84, link = 86, linkat = 265, unlink = 87, unlinkat = 263, symlink = 88, symlinkat = 266,
        readlink = 89, readlinkat = 267, chmod = 90, fchmod = 91, fchmodat = 268, fchmodat2 = 452, chown = 92, fchown = 93,
        lchown = 94, fchownat = 260, utime = 132, utimes = 235, futimesat = 261, utimensat = 280, setxattr = 188, lsetxattr = 189,
        fsetxattr = 190, getxattr = 191, lgetxattr = 192, fgetxattr = 193, listxattr = 194, llistxattr = 195, flistxattr = 196,
        removexattr = 197, lremovexattr = 198, fremovexattr = 199, execve = 59, execveat = 322,
    }

    // Existing sockets: home relays their data or steers their packets.
    Served => {
        accept = 43, accept4 = 288, shutdown = 48, recvfrom = 45, recvmsg = 47, recvmmsg = 299, getsockname = 51, getpeername = 52,
        getsockopt = 55, setsockopt = 54,
    }

    // Signals, process groups and sessions: home's stubs and the guest's proxies follow them.
    Served => {
        tkill = 200, tgkill = 234, rt_tgsigqueueinfo = 297, setpgid = 109, getpgrp = 111, setsid = 112,
    }

    // System V and POSIX IPC.
    Recall => {
        shmget = 29, shmat = 30, shmctl = 31, shmdt = 67, msgget = 68, msgsnd = 69, msgrcv = 70, msgctl = 71, mq_open = 240,
        mq_unlink = 241, mq_timedsend = 242, mq_timedreceive = 243, mq_notify = 244, mq_getsetattr = 245,
    }

    // The adjustments of `SEM_UNDO` would be applied when the process leaves.
    RecallForGood => {
        semget = 64, semop = 65, semtimedop = 220, semctl = 66,
    }

    // Objects of one kernel. A move may be unable to carry them, so the process goes home before it has one.
    Recall => {
        inotify_init = 253, inotify_init1 = 294, inotify_add_watch = 254, inotify_rm_watch = 255, fanotify_init = 300,
        fanotify_mark = 301, io_uring_setup = 425, io_uring_register = 427, perf_event_open = 298, bpf = 321, userfaultfd = 323,
        memfd_secret = 447, mknod = 133, mknodat = 259,
    }

    // Keys, Landlock rules, and protections of memory, which nobody can give to a copy.
    RecallForGood => {
        add_key = 248, request_key = 249, keyctl = 250, landlock_create_ruleset = 444, landlock_add_rule = 445,
        landlock_restrict_self = 446, pkey_alloc = 330, pkey_free = 331, pkey_mprotect = 329, lsm_set_self_attr = 460, mseal = 462,
        map_shadow_stack = 453, modify_ldt = 154,
    }

    // A guest has a tracer and a filter, which would show.
    Recall => {
        ptrace = 101, seccomp = 317,
    }

    // Rare, and not tested away from home.
    Recall => {
        mlock2 = 325, remap_file_pages = 216, set_mempolicy_home_node = 450, migrate_pages = 256, move_pages = 279, futex_waitv = 449,
        futex_wake = 454, futex_wait = 455, futex_requeue = 456, rseq_slice_yield = 471, set_thread_area = 205, get_thread_area = 211,
        process_madvise = 440, process_mrelease = 448, kcmp = 312, pidfd_getfd = 438, uprobe = 336, uretprobe = 335,
        io_pgetevents = 333, sched_rr_get_interval = 148, lsm_get_self_attr = 459, cachestat = 451, chroot = 161, setxattrat = 463,
        getxattrat = 464, listxattrat = 465, removexattrat = 466,
    }

    // Whole file systems, mounts and namespaces.
    Recall => {
        sync = 162, syncfs = 306, ustat = 136, sysfs = 139, quotactl = 179, quotactl_fd = 443, name_to_handle_at = 303,
        open_by_handle_at = 304, file_getattr = 468, file_setattr = 469, mount = 165, umount2 = 166, pivot_root = 155, open_tree = 428,
        open_tree_attr = 467, move_mount = 429, fsopen = 430, fsconfig = 431, fsmount = 432, fspick = 433, mount_setattr = 442,
        statmount = 457, listmount = 458, setns = 308, unshare = 272, listns = 470,
    }

    // The machine itself.
    Recall => {
        syslog = 103, adjtimex = 159, clock_adjtime = 305, clock_settime = 227, settimeofday = 164, sethostname = 170,
        setdomainname = 171, acct = 163, swapon = 167, swapoff = 168, reboot = 169, iopl = 172, ioperm = 173, vhangup = 153,
        init_module = 175, finit_module = 313, delete_module = 176, kexec_load = 246, kexec_file_load = 320, lsm_list_modules = 461,
    }

    // Not implemented.
    Recall => {
        uselib = 134, _sysctl = 156, create_module = 174, get_kernel_syms = 177, query_module = 178, nfsservctl = 180, getpmsg = 181,
        putpmsg = 182, afs_syscall = 183, tuxcall = 184, security = 185, lookup_dcookie = 212, epoll_ctl_old = 214,
        epoll_wait_old = 215, vserver = 236,
    }
};

/// Ranges of i386 calls that are recalls: sockets, IPC, inotify, fanotify and everything from `io_uring_setup` to the mount calls. A guest can
/// start a 32-bit program, but that cannot move; so these calls fail, and its other ones run.
pub const COMPAT_RECALLS: &[(u32, u32)] =
    &[(102, 102), (117, 117), (277, 282), (291, 293), (332, 332), (338, 339), (359, 359), (361, 362), (393, 402), (425, 433)];
