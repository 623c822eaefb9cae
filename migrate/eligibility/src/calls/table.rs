//! The class of each system call of x86-64.

use super::Class::{Identical, Local, Recall, RecallForGood, RecallIf, Served};
use super::{Call, Class, Condition, Decision, Test};

macro_rules! table {
    ($($class:expr => { $($name:ident = $number:literal),+ $(,)? })+) => {
        &[$($(Call { number: $number, name: stringify!($name), class: $class }),+),+]
    };
}

const fn when(held: Test, then: Decision) -> Class {
    RecallIf(Condition { held, then })
}

const NEW_NAMESPACES: u32 = (libc::CLONE_NEWNS
    | libc::CLONE_NEWCGROUP
    | libc::CLONE_NEWUTS
    | libc::CLONE_NEWIPC
    | libc::CLONE_NEWUSER
    | libc::CLONE_NEWPID
    | libc::CLONE_NEWNET) as u32;
/// `CLONE_NEWTIME`; for clone(2) this bit is part of the exit signal.
const NEW_CLOCKS: u32 = 0x80;
const UNTRACED: u32 = libc::CLONE_UNTRACED as u32;
/// A sibling of a guest's first process would be no part of the guest.
const SIBLING: u32 = libc::CLONE_PARENT as u32;
const ARCH_REQ_XCOMP_PERM: u32 = 0x1023;
const PR_SET_SYSCALL_USER_DISPATCH: u32 = 59;
/// Flags of clone3(2) that need home. The last one is `CLONE_INTO_CGROUP`.
pub const CLONE3_RECALLS: u64 = (NEW_NAMESPACES | NEW_CLOCKS | UNTRACED | SIBLING) as u64 | 1 << 33;
/// Proxies pass on all other signals that they get through a pidfd.
pub(super) const UNCATCHABLE: Test = Test::Is(1, &[libc::SIGKILL as u32, libc::SIGSTOP as u32]);
/// sendto(2) has an address; send(2) is the same call without one.
pub(super) const ADDRESSED: Test = Test::IsNot(5, 0);
const SHARED: u32 = libc::MAP_SHARED as u32;
/// The requests of chattr(1), lsattr(1) and filefrag(8), which home's trees do not serve: `FS_IOC_GETFLAGS`, `FS_IOC_SETFLAGS`, `FS_IOC_FSGETXATTR`,
/// `FS_IOC_FSSETXATTR`, `FS_IOC_GETVERSION`, `FS_IOC_SETVERSION` and `FS_IOC_FIEMAP`.
const INODE_FLAGS: &[u32] = &[0x8008_6601, 0x4008_6602, 0x801c_581f, 0x401c_5820, 0x8008_7601, 0x4008_7602, 0xc020_660b];
/// The modes of fallocate(2) that FUSE passes on.
const SERVED_ALLOCATIONS: u32 = (libc::FALLOC_FL_KEEP_SIZE | libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_ZERO_RANGE) as u32;

/// All calls. To classify a new one, add it to the group whose comment describes it.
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
    when(Test::Is(1, &[libc::F_SETLEASE as u32, libc::F_NOTIFY as u32]), Decision::Recall) => { fcntl = 72 }
    when(Test::Is(1, INODE_FLAGS), Decision::Recall) => { ioctl = 16 }
    when(Test::HasBit(1, !SERVED_ALLOCATIONS), Decision::Recall) => { fallocate = 285 }
    // A child with the filter and without the tracer would have its held calls fail.
    when(Test::HasBit(0, NEW_NAMESPACES | UNTRACED | SIBLING), Decision::Recall) => { clone = 56 }
    // Its flags are in memory, which a filter cannot read.
    when(Test::Any, Decision::Clone) => { clone3 = 435 }
    // A guest can have only the rings that have moved with it, and their entries are in memory.
    when(Test::Any, Decision::Ring) => { io_uring_enter = 426 }
    when(Test::HasBit(0, NEW_NAMESPACES | NEW_CLOCKS), Decision::Recall) => { unshare = 272 }
    // CRIU makes a plain eventfd of a semaphore.
    when(Test::HasBit(1, libc::EFD_SEMAPHORE as u32), Decision::Recall) => { eventfd2 = 290 }
    // The guest's filter would show, and excludes the strict mode.
    when(Test::Is(0, &[libc::PR_GET_SECCOMP as u32, libc::PR_SET_SECCOMP as u32, PR_SET_SYSCALL_USER_DISPATCH]), Decision::Recall) => { prctl = 157 }
    when(Test::Is(0, &[libc::SECCOMP_SET_MODE_STRICT, libc::SECCOMP_SET_MODE_FILTER]), Decision::Recall) => { seccomp = 317 }
    // No move can carry the permission for AMX.
    when(Test::Is(0, &[ARCH_REQ_XCOMP_PERM]), Decision::Recall) => { arch_prctl = 158 }
    // A thread has only one tracer.
    when(Test::Is(0, &[libc::PTRACE_TRACEME, libc::PTRACE_ATTACH, libc::PTRACE_SEIZE]), Decision::Recall) => { ptrace = 101 }
    // Never recalls: a guest at home has its own PID namespace, too. Home sends the signal if a receiver is outside the guest.
    when(Test::Any, Decision::Signal) => { kill = 62, rt_sigqueueinfo = 129 }
    when(UNCATCHABLE, Decision::Signal) => { pidfd_send_signal = 424 }

    // Private memory.
    Local => {
        brk = 12, mprotect = 10, munmap = 11, mremap = 25, msync = 26, mincore = 27, madvise = 28, mlock = 149, mlock2 = 325,
        munlock = 150, mlockall = 151, munlockall = 152, remap_file_pages = 216, mbind = 237, set_mempolicy = 238,
        get_mempolicy = 239, set_mempolicy_home_node = 450, migrate_pages = 256, move_pages = 279, membarrier = 324,
        memfd_create = 319, mseal = 462, map_shadow_stack = 453,
    }

    // Threads and processes of the guest. Its PID namespace confines calls that name a process.
    Local => {
        fork = 57, vfork = 58, exit = 60, exit_group = 231, wait4 = 61, waitid = 247, getpid = 39, getppid = 110,
        gettid = 186, set_tid_address = 218, set_robust_list = 273, get_robust_list = 274, futex = 202, futex_waitv = 449,
        futex_wake = 454, futex_wait = 455, futex_requeue = 456, rseq = 334, rseq_slice_yield = 471,
        set_thread_area = 205, get_thread_area = 211, modify_ldt = 154, personality = 135, restart_syscall = 219,
        process_vm_readv = 310, process_vm_writev = 311, process_madvise = 440, process_mrelease = 448, kcmp = 312,
        pidfd_open = 434, pidfd_getfd = 438, uprobe = 336, uretprobe = 335,
    }

    // Signal handling and timers.
    Local => {
        rt_sigaction = 13, rt_sigprocmask = 14, rt_sigreturn = 15, rt_sigpending = 127, rt_sigtimedwait = 128, rt_sigsuspend = 130,
        sigaltstack = 131, pause = 34, alarm = 37, getitimer = 36, setitimer = 38, nanosleep = 35, clock_nanosleep = 230,
        timer_create = 222, timer_settime = 223, timer_gettime = 224, timer_getoverrun = 225, timer_delete = 226,
        timerfd_create = 283, timerfd_settime = 286, timerfd_gettime = 287, signalfd = 282, signalfd4 = 289,
    }

    // File descriptors, and kernel objects that move with the guest.
    Local => {
        dup = 32, dup2 = 33, dup3 = 292, pipe = 22, pipe2 = 293, socketpair = 53, eventfd = 284, poll = 7,
        ppoll = 271, select = 23, pselect6 = 270, epoll_create = 213, epoll_create1 = 291, epoll_ctl = 233, epoll_wait = 232,
        epoll_pwait = 281, epoll_pwait2 = 441, io_setup = 206, io_destroy = 207, io_getevents = 208, io_pgetevents = 333,
        io_cancel = 210, umask = 95, getrandom = 318,
    }

    // Credentials, limits and scheduling attributes, which move with the guest.
    Local => {
        getuid = 102, geteuid = 107, getgid = 104, getegid = 108, getresuid = 118, getresgid = 120, getgroups = 115, setuid = 105,
        setgid = 106, setreuid = 113, setregid = 114, setresuid = 117, setresgid = 119, setfsuid = 122, setfsgid = 123,
        setgroups = 116, capget = 125, capset = 126, getrlimit = 97, setrlimit = 160, prlimit64 = 302, getrusage = 98, times = 100,
        getpriority = 140, setpriority = 141, ioprio_get = 252, ioprio_set = 251, sched_yield = 24, sched_getparam = 143,
        sched_setparam = 142, sched_getscheduler = 145, sched_setscheduler = 144, sched_getattr = 315, sched_setattr = 314,
        sched_getaffinity = 204, sched_setaffinity = 203, sched_get_priority_max = 146, sched_get_priority_min = 147,
        sched_rr_get_interval = 148, lsm_get_self_attr = 459,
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
        ftruncate = 77, fsync = 74, fdatasync = 75, sync_file_range = 277, fadvise64 = 221, readahead = 187,
        cachestat = 451, getdents = 78, getdents64 = 217, getcwd = 79, chdir = 80, fchdir = 81, chroot = 161, rename = 82,
        renameat = 264, renameat2 = 316, mkdir = 83, mkdirat = 258, rmdir = 84, link = 86, linkat = 265, unlink = 87,
        unlinkat = 263, symlink = 88, symlinkat = 266, readlink = 89, readlinkat = 267, chmod = 90, fchmod = 91, fchmodat = 268,
        fchmodat2 = 452, chown = 92, fchown = 93, lchown = 94, fchownat = 260, utime = 132, utimes = 235, futimesat = 261,
        utimensat = 280, setxattr = 188, lsetxattr = 189, fsetxattr = 190, setxattrat = 463, getxattr = 191, lgetxattr = 192,
        fgetxattr = 193, getxattrat = 464, listxattr = 194, llistxattr = 195, flistxattr = 196, listxattrat = 465,
        removexattr = 197, lremovexattr = 198, fremovexattr = 199, removexattrat = 466, execve = 59, execveat = 322,
    }

    // Existing sockets: home relays their data or steers their packets.
    Served => {
        accept = 43, accept4 = 288, shutdown = 48, recvfrom = 45,
        recvmsg = 47, recvmmsg = 299, getsockname = 51, getpeername = 52, getsockopt = 55, setsockopt = 54,
    }

    // Signals, process groups and sessions: home's stubs and the guest's proxies follow them.
    Served => {
        tkill = 200, tgkill = 234, rt_tgsigqueueinfo = 297, setpgid = 109, getpgid = 121, getpgrp = 111, setsid = 112, getsid = 124,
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
        fanotify_mark = 301, io_uring_setup = 425, io_uring_register = 427, perf_event_open = 298, bpf = 321,
        userfaultfd = 323, memfd_secret = 447, mknod = 133, mknodat = 259,
    }

    // Keys, Landlock rules and protection keys, which nobody can give to a copy.
    RecallForGood => {
        add_key = 248, request_key = 249, keyctl = 250, landlock_create_ruleset = 444, landlock_add_rule = 445,
        landlock_restrict_self = 446, pkey_alloc = 330, pkey_free = 331, pkey_mprotect = 329, lsm_set_self_attr = 460,
    }

    // Whole file systems, mounts and namespaces.
    Recall => {
        sync = 162, syncfs = 306, ustat = 136, sysfs = 139, quotactl = 179, quotactl_fd = 443, name_to_handle_at = 303,
        open_by_handle_at = 304, file_getattr = 468, file_setattr = 469, mount = 165, umount2 = 166, pivot_root = 155,
        open_tree = 428, open_tree_attr = 467, move_mount = 429, fsopen = 430, fsconfig = 431, fsmount = 432, fspick = 433,
        mount_setattr = 442, statmount = 457, listmount = 458, setns = 308, listns = 470,
    }

    // The machine itself.
    Recall => {
        syslog = 103, adjtimex = 159, clock_adjtime = 305, clock_settime = 227, settimeofday = 164, sethostname = 170,
        setdomainname = 171, acct = 163, swapon = 167, swapoff = 168, reboot = 169, iopl = 172, ioperm = 173, vhangup = 153,
        init_module = 175, finit_module = 313, delete_module = 176, kexec_load = 246, kexec_file_load = 320, lsm_list_modules = 461,
    }

    // Not implemented: ENOSYS on every node.
    Identical => {
        uselib = 134, _sysctl = 156, create_module = 174, get_kernel_syms = 177, query_module = 178, nfsservctl = 180,
        getpmsg = 181, putpmsg = 182, afs_syscall = 183, tuxcall = 184, security = 185, lookup_dcookie = 212, epoll_ctl_old = 214,
        epoll_wait_old = 215, vserver = 236,
    }
};

/// Ranges of i386 calls that are recalls: sockets, IPC, inotify, fanotify and everything from `io_uring_setup` to the mount calls. A guest can
/// start a 32-bit program, but that cannot move; so these calls fail, and its other ones run.
pub const COMPAT_RECALLS: &[(u32, u32)] =
    &[(102, 102), (117, 117), (277, 282), (291, 293), (332, 332), (338, 339), (359, 359), (361, 362), (393, 402), (425, 433)];
