// A job of a burst: prints the state with which it has started, and the contents of the file that its last argument names. Then it computes.
#define _GNU_SOURCE
#include <fcntl.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/auxv.h>
#include <sys/file.h>
#include <sys/personality.h>
#include <sys/prctl.h>
#include <sys/resource.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <sys/wait.h>
#include <termios.h>
#include <time.h>
#include <unistd.h>

static FILE *report;

static void descriptors(void) {
    for (int fd = 0; fd < 50; fd++) {
        struct stat found;
        struct termios modes = {0};
        if (fstat(fd, &found)) continue;
        tcgetattr(fd, &modes);
        int flags = fcntl(fd, F_GETFL), is_input = S_ISREG(found.st_mode) && (flags & O_ACCMODE) == O_RDONLY;
        // Every open(2) sets the kernel's O_LARGEFILE, which openpty(3) does not use.
        if (isatty(fd)) flags &= ~0100000;
        long position = is_input ? lseek(fd, 0, SEEK_CUR) : 0;
        fprintf(report, "fd %d: %o %o at %ld, echo %d\n", fd, found.st_mode & S_IFMT, flags, position, modes.c_lflag & ECHO);
        // A duplicate shares the position.
        if (is_input) read(fd, &found, 1);
    }
}

static void attributes(void) {
    char name[16], directory[4096];
    struct itimerval alarm;
    int death;
    prctl(PR_GET_NAME, name), prctl(PR_GET_PDEATHSIG, &death), getitimer(ITIMER_REAL, &alarm);
    fprintf(report, "%s %s in %s\n", name, (char *)getauxval(AT_EXECFN), getcwd(directory, sizeof directory));
    fprintf(report, "ids %d %d %d, umask %o, nice %d\n", getuid(), getgid(), getgroups(0, NULL), umask(0), getpriority(PRIO_PROCESS, 0));
    fprintf(report, "leader %d, personality %x, death %d, alarm %d\n", getpgrp() == getpid(), personality(-1), death, alarm.it_value.tv_sec > 0);
    fprintf(report, "slack %d, io %ld, privileges %d\n", prctl(PR_GET_TIMERSLACK), syscall(SYS_ioprio_get, 1, 0), prctl(PR_GET_NO_NEW_PRIVS, 0, 0, 0, 0));
    for (int resource = 0; resource < RLIM_NLIMITS; resource++) {
        struct rlimit limit;
        getrlimit(resource, &limit), fprintf(report, "%ld/%ld ", limit.rlim_cur, limit.rlim_max);
    }
    sigset_t blocked, pending;
    sigprocmask(0, NULL, &blocked), sigpending(&pending);
    for (int number = 1; number < 65; number++) {
        struct sigaction action = {0};
        sigaction(number, NULL, &action);
        fprintf(report, "%d", sigismember(&blocked, number) + 2 * sigismember(&pending, number) + 4 * (action.sa_handler == SIG_IGN));
    }
}

static void children(void) {
    struct rusage usage;
    int status = 0;
    getrusage(RUSAGE_CHILDREN, &usage), wait(&status);
    long microseconds = usage.ru_utime.tv_usec + usage.ru_stime.tv_usec;
    fprintf(report, "\nchildren: have computed %d, status %x", microseconds >= 50000, status);
}

int main(int count, char **arguments, char **environment) {
    char *text, line[64] = "", path[4096];
    size_t length;
    report = open_memstream(&text, &length);
    descriptors(), attributes();
    for (int index = 0; index < count - 1; index++) fprintf(report, "\n[%s]", arguments[index]);
    while (*environment) fprintf(report, "\n{%s}", *environment++);
    FILE *input = fopen(arguments[count - 1], "r");
    fgets(line, sizeof line, input);
    while (clock() < CLOCKS_PER_SEC * 0.15)
        for (volatile int i = 0; i < 1000000; i++) {}
    children();
    fclose(report);
    if (strstr(line, "lock")) flock(fileno(input), LOCK_EX);
    if (strstr(line, "recall")) fopen("/proc/sys/kernel/random/boot_id", "r");
    snprintf(path, sizeof path, "%s.out", arguments[count - 1]);
    fprintf(fopen(path, "w"), "%d %d %d %s\n%s", getpid(), getppid(), getsid(0), line, text);
    if (strstr(line, "wait")) fflush(NULL), pause();
    printf("%s\n", line);
    return 7;
}
