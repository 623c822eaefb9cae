// Makes each call that may run away from home, with each listed argument, and prints the results. It does so in `argv[1]` rounds, and waits for the
// file `go-ROUND` before each. A round first prints the state that the last one has left. With a second argument, all calls go to standard error.
#define _GNU_SOURCE
#include <asm/prctl.h>
#include <asm/termbits.h>
#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <linux/aio_abi.h>
#include <linux/capability.h>
#include <linux/futex.h>
#include <linux/openat2.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <sched.h>
#include <signal.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/file.h>
#include <sys/ioctl.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/resource.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/statfs.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <sys/timerfd.h>
#include <sys/uio.h>
#include <sys/utsname.h>
#include <sys/wait.h>
#include <unistd.h>

#define SYS_fchmodat2 452
#define EACH(name, ...) for (long all[] = {__VA_ARGS__}, *at = all, name; at < all + sizeof all / sizeof *all && (name = *at, 1); at++)
#define CALL(show, name, a, b, c, d, e, f, ...) call(show, #name, SYS_##name, (long)(a), (long)(b), (long)(c), (long)(d), (long)(e), (long)(f))
// Prints the result.
#define S(...) CALL(1, __VA_ARGS__, 0, 0, 0, 0, 0, 0)
// Prints only an error, because the result is an address, an ID, or describes the machine.
#define V(...) CALL(0, __VA_ARGS__, 0, 0, 0, 0, 0, 0)

enum { PAGE = 4096, RW = PROT_READ | PROT_WRITE, PRIVATE = MAP_PRIVATE | MAP_ANONYMOUS };
// Children share it.
static struct { long length; char text[1 << 17]; } *said;
static int logs, turn;
static char text[PAGE];
static struct timespec zero, brief = {0, 1000000};
static struct iovec vector = {text, 4};

static void say(const char *format, ...) {
    va_list values;
    va_start(values, format), said->length += vsprintf(said->text + said->length, format, values), va_end(values);
}

static void note(long number, long a, long b, long c, long d, long e, long f) {
    if (logs) dprintf(2, "%ld %ld %ld %ld %ld %ld %ld\n", number, a, b, c, d, e, f);
}

static long call(int shows, const char *name, long number, long a, long b, long c, long d, long e, long f) {
    note(number, a, b, c, d, e, f);
    long result = syscall(number, a, b, c, d, e, f);
    say("%d %s: %ld\n", turn, name, result == -1 ? -errno : shows ? result : 0);
    return result;
}

static void reap(long child) {
    int status = -1;
    V(wait4, child, &status, __WALL), say("status %x\n", status);
}

static void print_flags(char *address) {
    char line[500], start[20];
    FILE *smaps = fopen("/proc/self/smaps", "r");
    sprintf(start, "%lx-", (long)address);
    while (fgets(line, sizeof line, smaps) && strncmp(line, start, strlen(start))) {}
    while (fgets(line, sizeof line, smaps) && strncmp(line, "VmFlags", 7)) {}
    EACH(flag, (long)" lo", (long)" dc", (long)" wf", (long)" dd", (long)" hg", (long)" nh", (long)" sr", (long)" rr") say("%d", !!strstr(line, (char *)flag));
    say(" flags\n"), fclose(smaps);
}

static void memory(void) {
    static char *kept;
    if (!kept) kept = (char *)mmap(0, 3 * PAGE, 0, PRIVATE, -1, 0) + PAGE, mprotect(kept, PAGE, RW);
    print_flags(kept), say("%d\n", kept[0]++);
    EACH(odd, MADV_RANDOM, MADV_DONTFORK, MADV_HUGEPAGE, MADV_DONTDUMP, MADV_WIPEONFORK) if (turn % 2) S(madvise, kept, PAGE, odd);
    EACH(even, MADV_SEQUENTIAL, MADV_DOFORK, MADV_NOHUGEPAGE, MADV_DODUMP, MADV_KEEPONFORK) if (turn % 2 == 0) S(madvise, kept, PAGE, even);

    EACH(flag, MAP_32BIT, MAP_GROWSDOWN, MAP_DENYWRITE, MAP_NORESERVE, MAP_POPULATE, MAP_STACK) S(munmap, V(mmap, 0, PAGE, RW, PRIVATE | flag, -1), PAGE);
    EACH(kind, MAP_SHARED, 8) {
        char *own = (char *)V(mmap, 0, PAGE, RW, MAP_ANONYMOUS | kind, -1);
        if (own != MAP_FAILED) *own = 1, S(madvise, own, PAGE, MADV_REMOVE), say("%d\n", *own), S(munmap, own, PAGE);
    }
    char *page = (char *)V(mmap, 0, 3 * PAGE, RW, PRIVATE, -1);
    EACH(flag, MAP_FIXED, MAP_FIXED_NOREPLACE) V(mmap, page, PAGE, RW, PRIVATE | flag, -1);
    EACH(advice, MADV_NORMAL, MADV_WILLNEED, MADV_DONTNEED, MADV_COLD, MADV_PAGEOUT, 22, 23, -1) *page = 1, S(madvise, page, PAGE, advice), say("%d\n", *page);
    EACH(advice, MADV_FREE, 25, 102, 103) S(madvise, page, PAGE, advice);
    *page = 5, S(mincore, page, PAGE, text), say("%d\n", *text), S(msync, page, PAGE, MS_SYNC), S(mprotect, page, PAGE, PROT_READ);
    V(mremap, page, PAGE, PAGE, MREMAP_MAYMOVE | MREMAP_FIXED, page + PAGE), say("%d\n", page[PAGE]);
    S(mbind, page + PAGE, PAGE), S(set_mempolicy, 0), S(get_mempolicy, text), S(munmap, page, 3 * PAGE), V(brk, 0);
    S(mlockall, MCL_CURRENT), S(munlockall, 0), S(mlock, kept, PAGE);
    if (turn % 2) S(munlock, kept, PAGE);
    S(membarrier, 8), S(membarrier, 16);
    EACH(flags, MFD_CLOEXEC, 8, 16) close(S(memfd_create, "a", flags));
}

static void on_signal(int signal) { say("signal %d\n", signal), note(SYS_rt_sigreturn, 0, 0, 0, 0, 0, 0); }

static void signals(void) {
    static char stacks[2][1 << 16];
    long set = 1 << (SIGUSR1 - 1), old[4], pid = V(getpid, 0), tid = V(gettid, 0), pidfd = S(pidfd_open, pid);
    siginfo_t info = {.si_signo = SIGUSR1, .si_code = SI_QUEUE, .si_int = 7};
    stack_t stack = {stacks[turn % 2], 0, sizeof *stacks}, before;
    S(sigaltstack, &stack, &before), say("%d\n", before.ss_sp == stacks[!(turn % 2)]);
    S(rt_sigaction, SIGUSR1, 0, old, 8), say("%d\n", old[0] == (long)on_signal), signal(SIGUSR1, on_signal), signal(SIGALRM, on_signal);
    S(kill, pid, SIGUSR1), S(tkill, tid, SIGUSR1), S(tgkill, pid, tid, SIGUSR1), S(pidfd_send_signal, pidfd, SIGUSR1), close(pidfd);
    S(rt_sigprocmask, SIG_BLOCK, &set, 0, 8), S(rt_sigqueueinfo, pid, SIGUSR1, &info), S(rt_sigpending, old, 8), say("%lx\n", *old);
    S(rt_sigtimedwait, &set, &info, &zero, 8), say("%d\n", info.si_int), S(rt_tgsigqueueinfo, pid, tid, SIGUSR1, &info);
    long reader = S(signalfd, -1, &set, 8);
    S(signalfd4, reader, &set, 8), S(read, reader, text, 128), close(reader), raise(SIGUSR1), S(rt_sigsuspend, &zero, 8);
    S(rt_sigprocmask, SIG_UNBLOCK, &set, 0, 8), S(restart_syscall, 0);
    // The alarm repeats, in case it comes before the call.
    signal(SIGALRM, (void (*)(int))getpid), S(setitimer, ITIMER_REAL, (&(struct itimerval){{0, 20000}, {0, 20000}})), S(pause, 0);
    V(alarm, 0), S(getitimer, ITIMER_REAL, old), say("%ld\n", old[2]);
}

static void clocks(void) {
    static int timer = -1, descriptor;
    struct itimerspec hour = {.it_value = {3600 * (turn + 1)}}, left;
    if (timer < 0) S(timer_create, CLOCK_MONOTONIC, 0, &timer), descriptor = S(timerfd_create, CLOCK_MONOTONIC);
    S(timer_gettime, timer, &left), say("%ld\n", left.it_value.tv_sec / 1800), S(timer_getoverrun, timer), S(timer_settime, timer, 0, &hour);
    S(timerfd_gettime, descriptor, &left), say("%ld\n", left.it_value.tv_sec / 1800), S(timerfd_settime, descriptor, 0, &hour);
    EACH(clock, CLOCK_REALTIME, CLOCK_MONOTONIC, CLOCK_BOOTTIME) {
        int other, ticks = S(timerfd_create, clock);
        S(clock_getres, clock, &left), say("%ld\n", left.it_interval.tv_nsec), S(clock_gettime, clock, &left.it_value), left.it_interval = zero;
        S(timerfd_settime, ticks, TFD_TIMER_ABSTIME, &left), S(read, ticks, text, 8), close(ticks);
        S(clock_nanosleep, clock, 0, &brief), S(timer_create, clock, 0, &other), S(timer_delete, other);
    }
    S(nanosleep, &brief), V(time, 0), S(gettimeofday, text), V(times, text), S(getrusage, RUSAGE_SELF, text);
}

static int leave(void *unused) { return 3; }

static void threads(void) {
    static char stack[1 << 16];
    int word = 0, other = 0, pidfd;
    long child, head, own = gettid(), ids = CLONE_PARENT_SETTID | CLONE_CHILD_SETTID | CLONE_CHILD_CLEARTID;
    EACH(op, FUTEX_WAIT, FUTEX_WAKE, FUTEX_REQUEUE, FUTEX_CMP_REQUEUE, FUTEX_WAKE_OP) S(futex, &word, op | FUTEX_PRIVATE_FLAG, 1, op == FUTEX_WAIT ? &zero : 0, &other);
    EACH(op, FUTEX_WAIT_BITSET, FUTEX_WAKE_BITSET) S(futex, &word, op, 0, &zero, 0, -1);
    EACH(op, FUTEX_LOCK_PI, FUTEX_TRYLOCK_PI, 13) S(futex, &word, op), say("%d\n", word == own), S(futex, &word, FUTEX_UNLOCK_PI);
    S(get_robust_list, own, &head, text), S(set_robust_list, head, 24), S(rseq, 0), S(arch_prctl, 0x3001, text);
    S(arch_prctl, ARCH_GET_FS, &head), S(arch_prctl, ARCH_SET_FS, head);
    S(process_vm_readv, own, &vector, 1, &vector, 1), S(process_vm_writev, own, &vector, 1, &vector, 1);

    long thread = CLONE_VM | CLONE_FS | CLONE_FILES | CLONE_SIGHAND | CLONE_THREAD | CLONE_SYSVSEM | CLONE_SETTLS | CLONE_DETACHED | ids;
    note(SYS_clone, thread, 0, 0, 0, 0, 0), note(SYS_exit, 3, 0, 0, 0, 0, 0), other = 1;
    say("%d\n", clone(leave, stack + sizeof stack, thread, 0, &word, head, &other) == word);
    while ((child = other)) syscall(SYS_futex, &other, FUTEX_WAIT, child, 0);
    note(SYS_clone, CLONE_VM | CLONE_VFORK | CLONE_PIDFD | SIGCHLD, 0, 0, 0, 0, 0);
    reap(clone(leave, stack + sizeof stack, CLONE_VM | CLONE_VFORK | CLONE_PIDFD | SIGCHLD, 0, &pidfd)), close(pidfd);

    char *arguments[] = {"sh", "-c", "exit 4", 0};
    note(SYS_vfork, 0, 0, 0, 0, 0, 0), note(SYS_exit_group, 0, 0, 0, 0, 0, 0), note(SYS_fork, 0, 0, 0, 0, 0, 0), note(SYS_clone3, 0, 0, 0, 0, 0, 0);
    if (!(child = vfork())) _exit(5);
    siginfo_t info;
    S(waitid, P_PID, child, &info, WEXITED), say("%d\n", info.si_status);
    if (!(child = syscall(SYS_fork))) V(set_tid_address, 0), S(setpgid, 0, 0), say("%d\n", getpgid(0) == getpid()), S(execve, "/bin/sh", arguments, 0);
    reap(child);
    if (!(child = syscall(SYS_clone3, (long[8]){[4] = SIGCHLD}, 64))) S(execveat, AT_FDCWD, "/bin/sh", arguments, 0);
    reap(child), say("%d %d %d\n", V(getpgid, own) == V(getpgrp, 0), V(getsid, own) == own, V(getppid, 0) > 1);
}

static void attributes(void) {
    long own = gettid(), mask[16], uid = S(getuid, 0), gid = S(getgid, 0), limit[2];
    int ids[3], value;
    S(geteuid, 0), S(getegid, 0), S(getresuid, ids, ids + 1, ids + 2), S(getresgid, ids, ids + 1, ids + 2), S(getgroups, 0), S(setgroups, -1);
    S(setuid, uid), S(setgid, gid), S(setreuid, -1, uid), S(setregid, -1, gid), S(setresuid, -1, uid, -1), S(setresgid, -1, gid, -1);
    S(setfsuid, uid), S(setfsgid, gid);
    struct __user_cap_header_struct header = {_LINUX_CAPABILITY_VERSION_3};
    S(capget, &header, mask), say("%lx\n", *mask), S(capset, &header, mask);
    for (int resource = RLIMIT_FSIZE; resource < RLIMIT_NLIMITS; resource++) {
        S(getrlimit, resource, limit), say("%lx %lx\n", limit[0], limit[1]), *limit -= resource != RLIMIT_STACK && *limit > 0;
        S(setrlimit, resource, limit), S(prlimit64, own, resource, limit, 0);
    }
    S(prlimit64, own, RLIMIT_CPU, 0, limit), say("%lx %lx\n", limit[0], limit[1]);
    S(getpriority, PRIO_PROCESS, own), S(setpriority, PRIO_PROCESS, 0, turn + 1), S(ioprio_get, 1, own), S(ioprio_set, 1, 0, 2 << 13 | turn % 8);
    S(sched_getscheduler, own), S(sched_setscheduler, 0, turn % 2 ? SCHED_BATCH : SCHED_OTHER, &zero), S(sched_getparam, own, text);
    S(sched_setparam, 0, &zero), S(sched_getattr, own, text, 48), S(sched_setattr, 0, text), S(sched_yield, 0);
    S(sched_get_priority_max, SCHED_FIFO), S(sched_get_priority_min, SCHED_FIFO), V(sched_getaffinity, own, sizeof mask, mask);
    memset(mask, 0xff, sizeof mask), S(sched_setaffinity, 0, sizeof mask, mask), S(getcpu, 0), S(sysinfo, text);
    S(umask, turn % 8), S(personality, turn % 2 ? 0x40000 : 0), S(getrandom, text, 16), S(uname, text), say("%s\n", ((struct utsname *)text)->nodename);

    EACH(get, PR_GET_DUMPABLE, PR_GET_TIMERSLACK, PR_GET_NO_NEW_PRIVS, PR_GET_THP_DISABLE, PR_GET_KEEPCAPS, PR_GET_SECUREBITS, PR_CAPBSET_READ, 66) S(prctl, get);
    EACH(get, PR_GET_PDEATHSIG, PR_GET_CHILD_SUBREAPER) S(prctl, get, &value), say("%d\n", value);
    S(prctl, PR_GET_NAME, text), say("%s\n", text), sprintf(text, "turn%d", turn), S(prctl, PR_SET_NAME, text);
    S(prctl, PR_SET_PDEATHSIG, turn % 2 * SIGURG), S(prctl, PR_SET_TIMERSLACK, 60000 + turn), S(prctl, PR_SET_DUMPABLE, 1);
    EACH(set, PR_SET_CHILD_SUBREAPER, PR_SET_THP_DISABLE) S(prctl, set, turn % 2);
    // These two are for good.
    if (turn) S(prctl, PR_SET_NO_NEW_PRIVS, 1), S(prctl, 65, turn > 1);
    S(prctl, PR_SET_VMA, PR_SET_VMA_ANON_NAME, 0, 0, "a"), V(prctl, 0x41555856, text, sizeof text);
}

static void print_status(void) {
    struct stat *status = (struct stat *)text;
    say("%o %ld %ld %d %lx %ld\n", status->st_mode, status->st_size, status->st_nlink, status->st_uid, status->st_dev, status->st_blksize);
}

static void names(void) {
    int file = S(creat, "a", 0644), here = AT_FDCWD;
    EACH(flags, O_WRONLY | O_TRUNC | O_APPEND, O_RDWR | O_CREAT | O_EXCL, O_NOCTTY | O_NONBLOCK | O_SYNC, O_DIRECT, 0x8000 | O_NOFOLLOW | O_NOATIME,
         O_DIRECTORY, O_CLOEXEC | O_PATH)
        close(S(open, "a", flags, 0600)), close(S(openat, here, "a", flags, 0600));
    close(S(open, ".", O_TMPFILE | O_RDWR, 0600)), close(S(openat, here, ".", O_TMPFILE | O_RDWR, 0600));
    close(S(openat2, here, "a", &(struct open_how){.resolve = RESOLVE_BENEATH}, sizeof(struct open_how)));
    S(link, "a", "b"), S(linkat, here, "b", here, "c"), S(symlink, "a", "l"), S(symlinkat, "b", here, "m"), S(mkdir, "d", 0700), S(mkdirat, here, "e", 0700);
    S(readlink, "l", text, 9), S(readlinkat, here, "m", text, 9), S(rename, "c", "f"), S(renameat, here, "f", here, "c");
    EACH(flag, RENAME_NOREPLACE, RENAME_EXCHANGE) S(renameat2, here, "l", here, "m", flag);
    S(chmod, "a", 0600), S(fchmod, file, 0604), S(fchmodat, here, "a", 0640), S(fchmodat2, here, "a", 0644), S(truncate, "a", 3);
    S(chown, "a", 7, -1), S(fchown, file, -1, -1), S(lchown, "l", -1, -1), S(fchownat, here, "a", -1, -1);
    S(access, "a", X_OK), S(faccessat, here, "a", W_OK), S(faccessat2, here, "l", R_OK, AT_EACCESS);
    S(utime, "a"), S(utimes, "a"), S(futimesat, here, "a"), S(utimensat, here, "a", ((struct timespec[]){{1, 2}, {3, 4}}));
    S(stat, "l", text), print_status(), say("%ld\n", ((struct stat *)text)->st_mtim.tv_nsec), S(lstat, "l", text), print_status();
    S(fstat, file, text), print_status(), S(newfstatat, here, "d", text), print_status();
    S(statx, here, "a", 0, STATX_BASIC_STATS, text), say("%lld\n", ((struct statx *)text)->stx_size);
    S(statfs, ".", text), say("%lx\n", *(long *)text), S(fstatfs, file, text), say("%lx\n", *(long *)text);
    S(setxattr, "a", "user.a", "1", 1), S(lsetxattr, "a", "user.b", "22", 2), S(fsetxattr, file, "user.c", "333", 3);
    S(getxattr, "a", "user.a"), S(lgetxattr, "a", "user.b"), S(fgetxattr, file, "user.c");
    S(listxattr, "a", text, PAGE), S(llistxattr, "l", text, PAGE), S(flistxattr, file, text, PAGE);
    S(removexattr, "a", "user.a"), S(lremovexattr, "a", "user.b"), S(fremovexattr, file, "user.c"), close(file);
    int top = open(".", O_RDONLY), empty = open("d", O_RDONLY);
    S(chdir, "d"), S(getcwd, text, PAGE), say("%s\n", text), S(fchdir, top);
    S(getdents, empty, text, PAGE), lseek(empty, 0, SEEK_SET), S(getdents64, empty, text, PAGE), close(top), close(empty);
    EACH(name, (long)"a", (long)"b", (long)"c", (long)"l", (long)"m") S(unlink, name);
    S(rmdir, "d"), S(unlinkat, here, "e", AT_REMOVEDIR);
}

static void contents(void) {
    int file = open("a", O_RDWR | O_CREAT, 0600), copy = open("b", O_RDWR | O_CREAT, 0600), ends[2], more[2], count;
    long offset = 0;
    S(write, file, "12345678", 8), S(pwrite64, file, "ab", 2, 1), S(lseek, file, 0, SEEK_SET), S(readv, file, &vector, 1), say("%.4s\n", text);
    S(writev, file, &vector, 1), S(pwritev, file, &vector, 1, 8), S(preadv, file, &vector, 1, 2);
    EACH(flag, RWF_DSYNC, RWF_SYNC) S(pwritev2, file, &vector, 1, 12, 0, flag), S(preadv2, file, &vector, 1, 3, 0, flag);
    S(pread64, file, text, 99, 0), say("%.16s\n", text), S(ioctl, file, FIONREAD, &count), say("%d\n", count);
    EACH(mode, FALLOC_FL_KEEP_SIZE | FALLOC_FL_PUNCH_HOLE, FALLOC_FL_ZERO_RANGE, 0) S(fallocate, file, mode, 14, 8), S(lseek, file, 0, SEEK_END);
    S(fsync, file), S(fdatasync, file), S(sync_file_range, file), S(fadvise64, file, 0, 0, POSIX_FADV_RANDOM), S(readahead, file, 0, 9);
    S(sendfile, copy, file, &offset, 4), S(copy_file_range, file, &offset, copy, 0, 4), S(ftruncate, copy, 6);
    // File systems that can clone need home.
    fstatfs(file, (struct statfs *)text), S(ioctl, *(long *)text == 0xef53 ? copy : -1, _IOW(0x94, 9, int), file);
    S(flock, file, LOCK_EX), S(flock, file, LOCK_UN);
    EACH(command, F_SETLK, F_SETLKW, F_GETLK, F_OFD_GETLK, F_OFD_SETLK) {
        struct flock lock = {F_WRLCK, .l_len = 1};
        S(fcntl, file, command, &lock), say("%d\n", lock.l_type);
    }
    S(fcntl, copy, F_OFD_SETLKW, &(struct flock){F_RDLCK});
    aio_context_t context = 0;
    struct iocb request = {.aio_fildes = file, .aio_buf = (long)text, .aio_nbytes = 5}, *requests = &request;
    struct io_event done;
    S(io_setup, 1, &context), S(io_submit, context, 1, &requests), S(io_getevents, context, 1, 1, &done), say("%lld\n", done.res);
    S(io_cancel, context, &request, &done), S(io_destroy, context);

    S(pipe, ends), S(pipe2, more, O_CLOEXEC | O_NONBLOCK), S(vmsplice, ends[1], &vector, 1), S(tee, ends[0], more[1], 4);
    S(splice, more[0], 0, copy, 0, 4), S(ioctl, ends[0], FIONREAD, &count), say("%d\n", count);
    struct pollfd wanted = {ends[0], POLLIN};
    struct epoll_event event = {EPOLLIN};
    long set = 1L << ends[0], poller = S(epoll_create1, 0);
    S(poll, &wanted, 1, 1), S(ppoll, &wanted, 1), S(select, 64, &set), S(pselect6, 64, &set), close(S(epoll_create, 1));
    S(epoll_ctl, poller, EPOLL_CTL_ADD, file, &event), S(epoll_ctl, poller, EPOLL_CTL_ADD, ends[0], &event);
    S(epoll_wait, poller, &event, 1, 1), S(epoll_pwait, poller, &event, 1, 1), S(epoll_pwait2, poller, &event, 1, &brief);
    S(eventfd, 0), S(eventfd2, 0, O_CLOEXEC | O_NONBLOCK), S(dup, file), S(dup2, file, 50), S(dup3, file, 51, O_CLOEXEC);
    EACH(command, F_DUPFD, F_DUPFD_CLOEXEC) S(fcntl, file, command, 50);
    S(close_range, 50, 50, CLOSE_RANGE_CLOEXEC), S(fcntl, 50, F_GETFD), S(close, 50), S(close_range, file, 99), unlink("a"), unlink("b");
}

static void descriptors(void) {
    static int ends[2], sealed;
    if (!sealed) pipe(ends), sealed = S(memfd_create, "sealed", MFD_ALLOW_SEALING);
    EACH(command, F_GETFD, F_GETFL, F_GETSIG, F_GETPIPE_SZ) S(fcntl, ends[0], command), S(fcntl, ends[1], command);
    S(fcntl, ends[0], F_SETFD, turn % 2), S(fcntl, ends[0], F_SETFL, turn % 2 * O_NONBLOCK), S(fcntl, ends[0], F_SETPIPE_SZ, PAGE << turn % 4);
    S(ioctl, ends[1], turn % 2 ? FIOCLEX : FIONCLEX), S(ioctl, ends[1], FIONBIO, &(int){turn % 2});
    S(fcntl, sealed, F_GET_SEALS), S(fcntl, sealed, F_ADD_SEALS, turn % 2 ? F_SEAL_GROW : F_SEAL_SHRINK);
}

static void terminal(void) {
    int master = open("/dev/ptmx", O_RDWR | O_NOCTTY), number, child;
    struct termios2 modes;
    struct winsize size = {24, 80};
    S(ioctl, master, TIOCSPTLCK, &zero), S(ioctl, master, TIOCGPTN, &number);
    int slave = S(ioctl, master, TIOCGPTPEER, O_RDWR | O_NOCTTY);
    EACH(request, TCGETS, TCSETS, TCSETSW, TCSETSF, TCGETS2, TCSETS2, TCSETSW2, TCSETSF2) S(ioctl, slave, request, &modes), say("%x\n", modes.c_lflag ^= ECHO);
    S(ioctl, slave, TCSBRK, 1), S(ioctl, slave, TCFLSH, TCIOFLUSH), S(ioctl, master, TIOCSWINSZ, &size), S(ioctl, slave, TIOCGWINSZ, &size);
    if (!(child = fork())) {
        signal(SIGHUP, SIG_IGN), V(setsid, 0), S(ioctl, slave, TIOCSCTTY);
        EACH(request, TIOCGPGRP, TIOCSPGRP, TIOCGSID) S(ioctl, slave, request, &number), say("%d\n", number == getpid());
        _exit(S(ioctl, slave, TIOCNOTTY));
    }
    reap(child), close(slave), close(master);
}

static int listener(int domain, int type, struct sockaddr_in6 *address) {
    int own = S(socket, domain, type);
    socklen_t length = sizeof *address;
    *address = (struct sockaddr_in6){AF_INET6, .sin6_addr = IN6ADDR_LOOPBACK_INIT};
    if (domain == AF_INET) *(struct sockaddr_in *)address = (struct sockaddr_in){AF_INET, 0, {htonl(INADDR_LOOPBACK)}};
    S(setsockopt, own, SOL_IPV6, IPV6_V6ONLY, &(int){1}, 4), S(bind, own, address, length), S(getsockname, own, address, &length), S(listen, own, 5);
    return own;
}

// Prints the value of the last round, and sets the next.
static void option(int socket, int level, int name, int odd, int even) {
    long value[2] = {0};
    socklen_t length = name == SO_LINGER && level == SOL_SOCKET ? 8 : (name == SO_RCVTIMEO || name == SO_SNDTIMEO) && level == SOL_SOCKET ? 16 : 4;
    if (turn) S(getsockopt, socket, level, name, value, &length), say("option %d %d of %d: %lx\n", level, name, socket, *value);
    *value = turn % 2 ? odd : even, S(setsockopt, socket, level, name, value, length);
}

static void sockets(void) {
    static int kept[8];
    struct sockaddr_in6 address;
    socklen_t length = sizeof address;
    if (!turn) {
        kept[0] = listener(AF_INET, SOCK_STREAM, &address), kept[1] = socket(AF_INET, SOCK_STREAM, 0);
        S(connect, kept[1], &address, length), kept[2] = S(accept, kept[0]), kept[3] = listener(AF_INET, SOCK_DGRAM, &address);
        kept[4] = listener(AF_INET6, SOCK_STREAM, &address), kept[5] = listener(AF_INET6, SOCK_DGRAM, &address);
        S(socketpair, AF_UNIX, SOCK_SEQPACKET, 0, kept + 6);
    }
    for (int *own = kept; own < kept + 7; own++) {
        int value, is_v6 = own == kept + 4 || own == kept + 5;
        EACH(name, SO_TYPE, SO_DOMAIN, SO_PROTOCOL, SO_ACCEPTCONN, SO_ERROR)
            S(getsockopt, *own, SOL_SOCKET, name, &value, &(int){4}), say("%d\n", value), S(setsockopt, *own, SOL_SOCKET, name, &value, 4);
        EACH(name, SO_KEEPALIVE, SO_LINGER, SO_RCVTIMEO, SO_SNDTIMEO) option(*own, SOL_SOCKET, name, 60, 0);
        EACH(name, SO_SNDBUF, SO_RCVBUF) option(*own, SOL_SOCKET, name, 40000, 50000);
        if (own == kept + 6) break;
        EACH(name, SO_REUSEADDR, SO_REUSEPORT) option(*own, SOL_SOCKET, name, 1, 0);
        if (is_v6) S(getsockopt, *own, SOL_IPV6, IPV6_V6ONLY, &value, &(int){4}), say("%d\n", value);
        option(*own, is_v6 ? SOL_IPV6 : SOL_IP, is_v6 ? IPV6_TCLASS : IP_TOS, 16, 0), option(*own, is_v6 ? SOL_IPV6 : SOL_IP, is_v6 ? IPV6_RECVERR : IP_RECVERR, 1, 0);
        EACH(name, TCP_NODELAY, TCP_CORK, TCP_INQ) option(*own, SOL_TCP, name, 1, 0);
        EACH(name, TCP_KEEPIDLE, TCP_KEEPINTVL, TCP_KEEPCNT) option(*own, SOL_TCP, name, 50, 60);
        option(*own, SOL_TCP, TCP_USER_TIMEOUT, 90000, 0), S(setsockopt, *own, SOL_TCP, TCP_QUICKACK, &(int){1}, 4);
        S(getsockopt, *own, SOL_TCP, TCP_QUICKACK, &value, &(int){4});
    }
    option(kept[6], SOL_SOCKET, SO_PASSCRED, 1, 0);

    int server = listener(AF_INET, SOCK_STREAM, &address), client = socket(AF_INET, SOCK_STREAM, 0);
    S(connect, client, &address, length), S(getpeername, client, &address, &length);
    int accepted = S(accept4, server, 0, 0, SOCK_CLOEXEC), pair[2];
    S(shutdown, client, SHUT_WR), S(read, accepted, text, 1), close(client), close(accepted), close(server), socketpair(AF_UNIX, SOCK_SEQPACKET, 0, pair);
    struct mmsghdr message = {{.msg_iov = &vector, .msg_iovlen = 1}};
    long sends = MSG_DONTWAIT | MSG_NOSIGNAL | MSG_MORE | MSG_EOR;
    EACH(flags, MSG_DONTWAIT | MSG_NOSIGNAL | MSG_PEEK, MSG_TRUNC | MSG_WAITALL | MSG_WAITFORONE | MSG_CMSG_CLOEXEC) {
        S(sendto, pair[0], "abcdef", 6, sends), S(sendmsg, pair[0], &message, sends), S(sendmmsg, pair[0], &message, 1, sends);
        S(recvfrom, pair[1], text, 2, flags), S(recvmsg, pair[1], &message, flags), S(recvmmsg, pair[1], &message, 1, flags);
    }
    close(pair[0]), close(pair[1]);
}

int main(int argc, char **argv) {
    logs = argc > 2, said = mmap(0, sizeof *said, RW, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
    for (; turn < atoi(argv[1]); turn++) {
        char name[20];
        for (sprintf(name, "go-%d", turn); access(name, F_OK);) usleep(10000);
        // Those that keep descriptors come first.
        clocks(), descriptors(), sockets(), memory(), signals(), threads(), attributes(), names(), contents(), terminal();
        write(1, said->text, said->length), said->length = 0, sprintf(name, "done-%d", turn), mkdir(name, 0700);
    }
}
