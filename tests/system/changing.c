// Changes one random kind of state after the other, and checks all of them after each change, until SIGTERM. Arguments: a seed, and MiB to use.
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/resource.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

#define CHECK(condition) ((condition) ? 0 : (fprintf(stderr, "step %ld, line %d: %s (%m)\n", step, __LINE__, #condition), _exit(1), 0))

enum { LOCKED, WIPED, FILES, SLACK, UMASK, NAME, BLOCKED, IGNORED, NONBLOCK, NODELAY, IO_PRIORITY, READ_ONLY, KINDS };
static long step;
static int values[KINDS], ends[2], tcp, output;
static char *locked, *wiped;
static volatile sig_atomic_t is_over;

static void end(int signal) { is_over = 1; }

static char *lone_page(void) {
    char *page = (char *)mmap(0, 3 * 4096, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0) + 4096;
    return mprotect(page, 4096, PROT_READ | PROT_WRITE), page;
}

static void set(int kind, int value) {
    sigset_t signals;
    values[kind] = value;
    switch (kind) {
    case LOCKED: CHECK(!(value ? mlock : munlock)(locked, 4096)); break;
    case WIPED: CHECK(!madvise(wiped, 4096, value ? MADV_WIPEONFORK : MADV_KEEPONFORK)); break;
    // So low that a dump must raise it.
    case FILES: CHECK(!setrlimit(RLIMIT_NOFILE, &(struct rlimit){20 + value, 1000})); break;
    case SLACK: CHECK(!prctl(PR_SET_TIMERSLACK, 60000 + value)); break;
    case UMASK: umask(value); break;
    case NAME: CHECK(!prctl(PR_SET_NAME, value ? "one" : "zero")); break;
    case BLOCKED: sigemptyset(&signals), sigaddset(&signals, SIGUSR1), sigprocmask(value ? SIG_BLOCK : SIG_UNBLOCK, &signals, 0); break;
    case IGNORED: signal(SIGUSR2, value ? SIG_IGN : SIG_DFL); break;
    case NONBLOCK: CHECK(!fcntl(ends[0], F_SETFL, value * O_NONBLOCK)); break;
    case NODELAY: CHECK(!setsockopt(tcp, SOL_TCP, TCP_NODELAY, &value, sizeof value)); break;
    case IO_PRIORITY: CHECK(!syscall(SYS_ioprio_set, 1, 0, 2 << 13 | (5 + value))); break;
    case READ_ONLY: {
        // Only this descriptor can write to the file.
        static struct timespec last;
        struct timespec now;
        clock_gettime(CLOCK_MONOTONIC, &now);
        if (output && now.tv_sec == last.tv_sec && now.tv_nsec - last.tv_nsec < 30000000) break;
        char name[40];
        sprintf(name, "object-%d-%ld", getpid(), step), last = now;
        if (output) CHECK(write(output, "x", 1) == 1 && !close(output));
        CHECK((output = open(name, O_RDWR | O_CREAT | O_EXCL, 0444)) > 0);
    }
    }
}

static void check(void) {
    struct rlimit files;
    struct sigaction action;
    sigset_t signals;
    char name[16];
    int value;
    CHECK(!madvise(locked, 4096, MADV_DONTNEED) == !values[LOCKED]);
    CHECK(!getrlimit(RLIMIT_NOFILE, &files) && files.rlim_cur == 20 + values[FILES]);
    CHECK(prctl(PR_GET_TIMERSLACK) == 60000 + values[SLACK] && umask(values[UMASK]) == values[UMASK]);
    CHECK(!prctl(PR_GET_NAME, name) && !strcmp(name, values[NAME] ? "one" : "zero"));
    CHECK(!sigprocmask(0, 0, &signals) && sigismember(&signals, SIGUSR1) == values[BLOCKED]);
    CHECK(!sigaction(SIGUSR2, 0, &action) && (action.sa_handler == SIG_IGN) == values[IGNORED]);
    CHECK(fcntl(ends[0], F_GETFL) == values[NONBLOCK] * O_NONBLOCK);
    CHECK(!getsockopt(tcp, SOL_TCP, TCP_NODELAY, &value, &(socklen_t){sizeof value}) && value == values[NODELAY]);
    CHECK(syscall(SYS_ioprio_get, 1, 0) == (2 << 13 | (5 + values[IO_PRIORITY])));
}

// This is slow, so the flag changes only every few milliseconds.
static void check_wiped(void) {
    char line[300], start[20];
    FILE *smaps = fopen("/proc/self/smaps", "r");
    sprintf(start, "%lx-", (long)wiped);
    while (fgets(line, sizeof line, smaps) && strncmp(line, start, strlen(start))) {}
    while (fgets(line, sizeof line, smaps) && strncmp(line, "VmFlags", 7)) {}
    fclose(smaps), CHECK(!!strstr(line, " wf") == values[WIPED]);
}

int main(int argc, char **argv) {
    size_t bytes = atol(argv[2]) << 20;
    memset(malloc(bytes), 1, bytes), srand(atoi(argv[1])), signal(SIGTERM, end);
    locked = lone_page(), wiped = lone_page(), pipe(ends), tcp = socket(AF_INET, SOCK_STREAM, 0);
    for (int kind = 0; kind < KINDS; kind++) set(kind, 0);
    for (puts("ready"), fflush(stdout); !is_over; step++) {
        int kind = rand() % KINDS;
        if (kind == WIPED && rand() % 200) continue;
        if (kind == WIPED) check_wiped();
        set(kind, rand() % 2), check();
    }
}
