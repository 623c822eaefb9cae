/* A process keeps the attributes that CRIU does not dump, its limits and its timers. */
#define _GNU_SOURCE
#include <fcntl.h>
#include <stdio.h>
#include <sys/personality.h>
#include <sys/prctl.h>
#include <sys/resource.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

enum { BEST_EFFORT = 2 << 13 };

int main(void) {
    FILE *filter = fopen("/proc/self/coredump_filter", "w");
    fputs("0x7", filter);
    fclose(filter);
    syscall(SYS_ioprio_set, 1, 0, BEST_EFFORT | 6);
    prctl(PR_SET_TIMERSLACK, 123456L);
    prctl(PR_SET_NO_NEW_PRIVS, 1L, 0L, 0L, 0L);
    personality(ADDR_NO_RANDOMIZE);
    setpriority(PRIO_PROCESS, 0, 3);
    setrlimit(RLIMIT_FSIZE, &(struct rlimit){1 << 30, 1 << 30});
    int directory = open(".", O_RDONLY);
    fcntl(directory, F_SETSIG, 40);
    umask(027);
    alarm(10000);

    mkdir("ready", 0700);
    while (access("go", F_OK) != 0) usleep(50000);

    char line[32];
    struct rlimit size;
    getrlimit(RLIMIT_FSIZE, &size);
    printf("core dumps %s", fgets(line, sizeof line, fopen("/proc/self/coredump_filter", "r")));
    printf("signal for I/O %d\n", fcntl(directory, F_GETSIG));
    printf("I/O priority %ld, timer slack %d\n", syscall(SYS_ioprio_get, 1, 0), prctl(PR_GET_TIMERSLACK));
    printf("no new privileges %d, personality %x\n", prctl(PR_GET_NO_NEW_PRIVS, 0L, 0L, 0L, 0L), personality(0xffffffff));
    printf("nice %d, file size %ld, umask %o, alarm %d\n", getpriority(PRIO_PROCESS, 0), (long)size.rlim_cur, umask(0), alarm(0) > 0);
}
