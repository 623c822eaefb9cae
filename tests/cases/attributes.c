/* A process keeps the attributes that CRIU does not dump, its limits and its timers. */
#define _GNU_SOURCE
#include <fcntl.h>
#include <stdio.h>
#include <string.h>
#include <sys/personality.h>
#include <sys/prctl.h>
#include <sys/resource.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

enum { BEST_EFFORT = 2 << 13, MPOL_BIND = 2, SET_SPECULATION = 53, STORE_BYPASS = 0, DISABLE = 4 };

int main(void) {
    FILE *filter = fopen("/proc/self/coredump_filter", "w");
    fputs("0x7", filter);
    fclose(filter);
    syscall(SYS_ioprio_set, 1, 0, BEST_EFFORT | 6);
    prctl(PR_SET_TIMERSLACK, 123456L);
    prctl(PR_SET_NO_NEW_PRIVS, 1L, 0L, 0L, 0L);
    personality(ADDR_NO_RANDOMIZE);
    syscall(SYS_set_mempolicy, MPOL_BIND, &(long){1}, 64L);
    prctl(SET_SPECULATION, (long)STORE_BYPASS, (long)DISABLE, 0L, 0L);
    setpriority(PRIO_PROCESS, 0, 3);
    setrlimit(RLIMIT_FSIZE, &(struct rlimit){1 << 30, 1 << 30});
    int directory = open(".", O_RDONLY);
    fcntl(directory, F_SETSIG, 40);
    umask(027);
    alarm(10000);

    mkdir("ready", 0700);
    while (access("go", F_OK) != 0) usleep(50000);

    char line[256];
    int mode = 0;
    long nodes[16] = {0};
    struct rlimit size;
    getrlimit(RLIMIT_FSIZE, &size);
    printf("core dumps %s", fgets(line, sizeof line, fopen("/proc/self/coredump_filter", "r")));
    printf("signal for I/O %d\n", fcntl(directory, F_GETSIG));
    printf("I/O priority %ld, timer slack %d\n", syscall(SYS_ioprio_get, 1, 0), prctl(PR_GET_TIMERSLACK));
    printf("no new privileges %d, personality %x\n", prctl(PR_GET_NO_NEW_PRIVS, 0L, 0L, 0L, 0L), personality(0xffffffff));
    syscall(SYS_get_mempolicy, &mode, nodes, 1024L, 0L, 0L);
    printf("memory policy %d, nodes %lx\n", mode, nodes[0]);
    for (FILE *status = fopen("/proc/self/status", "r"); fgets(line, sizeof line, status);)
        if (strstr(line, "Store_Bypass")) fputs(line, stdout);
    printf("nice %d, file size %ld, umask %o, alarm %d\n", getpriority(PRIO_PROCESS, 0), (long)size.rlim_cur, umask(0), alarm(0) > 0);
}
