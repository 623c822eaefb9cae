// A guest for each test of tracer.rs, by its name. It checks its own answers, and exits with 0 if all were right.
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <linux/filter.h>
#include <linux/futex.h>
#include <linux/seccomp.h>
#include <poll.h>
#include <pthread.h>
#include <signal.h>
#include <spawn.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

#define CHECK(condition) ((condition) ? 0 : (fprintf(stderr, "line %d: %s (%m)\n", __LINE__, #condition), _exit(1), 0))
#define COUNT(array) (int)(sizeof array / sizeof *array)
#define WAIT_MS 400

static double now(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec + time.tv_nsec / 1e9;
}

// The test creates this file when it has moved the guest often enough.
static int is_done(void) { return !access("done", F_OK); }

static void in_threads(void *(*run)(void *), int count) {
    pthread_t threads[count];
    for (long index = 0; index < count; index++) CHECK(!pthread_create(threads + index, 0, run, (void *)index));
    for (int index = 0; index < count; index++) pthread_join(threads[index], 0);
}

static void reap(int child) {
    int status;
    CHECK(waitpid(child, &status, 0) == child && status == 0);
}

// The tracer answers sysfs(2) with a counter, and adds 1,000,000 to the result of lseek(2).
static void *calls(void *index) {
    int file = open("/proc/self/exe", O_RDONLY);
    for (long expected = 1; expected < 10 || !is_done(); expected++)
        CHECK(index ? lseek(file, 1, SEEK_CUR) == 1000000 + expected : syscall(SYS_sysfs) == expected);
    return 0;
}

static void *waits(void *index) {
    int poller = epoll_create1(0), word = 0;
    struct epoll_event event;
    sigset_t none;
    sigemptyset(&none);
    do {
        const struct timespec length = {0, WAIT_MS * 1000000};
        double deadline = now() + WAIT_MS / 1e3;
        struct timespec left, until = {deadline, (deadline - (long)deadline) * 1e9 + 1};
        long result = 0, kept = WAIT_MS;
        switch ((long)index) {
        case 0: CHECK(!poll(0, 0, WAIT_MS)); break;
        case 1: CHECK(!epoll_wait(poller, &event, 1, WAIT_MS)); break;
        case 2: CHECK(!epoll_pwait(poller, &event, 1, WAIT_MS, &none)); break;
        case 3: CHECK(!syscall(SYS_epoll_pwait2, poller, &event, 1, &length, 0, 8)); break;
        case 4: CHECK(!syscall(SYS_nanosleep, &length, 0)); break;
        case 5: CHECK(!nanosleep(&length, &left)); break;
        case 6: CHECK(!clock_nanosleep(CLOCK_MONOTONIC, TIMER_ABSTIME, &until, 0)); break;
        case 7: CHECK(syscall(SYS_futex, &word, FUTEX_WAIT_PRIVATE, 0, &length) && errno == ETIMEDOUT); break;
        case 8: CHECK(syscall(SYS_futex, &word, FUTEX_WAIT_BITSET_PRIVATE, 0, &until, 0, -1) && errno == ETIMEDOUT); break;
        case 9: CHECK(sigtimedwait(&none, 0, &length) < 0 && errno == EAGAIN); break;
        // A call keeps its arguments.
        case 10: asm volatile("syscall" : "=a"(result), "+d"(kept) : "0"(SYS_poll), "D"(0), "S"(0) : "rcx", "r11", "memory");
        }
        CHECK(now() >= deadline && !result && kept == WAIT_MS);
    } while (!is_done());
    return 0;
}

static volatile int handled, sender;
static void handle(int signal, siginfo_t *info, void *context) { handled++, sender = info->si_pid; }

// The test sends SIGUSR1 each time that it has parked this thread in one of these calls.
static void wakeups(void) {
    int pipes[2], poller = epoll_create1(0);
    char byte;
    struct epoll_event event;
    sigset_t own, none;
    sigemptyset(&none), sigemptyset(&own), sigaddset(&own, SIGUSR1), CHECK(!pipe(pipes));
    for (int round = 0; round < 6 || !is_done(); round++) {
        sigprocmask(round % 6 < 4 ? SIG_UNBLOCK : SIG_BLOCK, &own, 0);
        int result = round % 6 == 0   ? pause()
                     : round % 6 == 1 ? poll(0, 0, -1)
                     : round % 6 == 2 ? epoll_wait(poller, &event, 1, 1000000)
                     : round % 6 == 3 ? read(pipes[0], &byte, 1)
                     : round % 6 == 4 ? sigsuspend(&none)
                                      : epoll_pwait(poller, &event, 1, -1, &none);
        CHECK(result == -1 && errno == EINTR && handled);
        handled = 0;
    }
}

// The same signals come, but the calls block them.
static void masks(void) {
    int poller = epoll_create1(0), total = 0;
    struct epoll_event event;
    sigset_t own, after;
    sigemptyset(&own), sigaddset(&own, SIGUSR1);
    for (int round = 0; round < 2 || !total || !is_done(); round++) {
        CHECK(!(round % 2 ? ppoll(0, 0, &(struct timespec){0, 50000000}, &own) : epoll_pwait(poller, &event, 1, WAIT_MS, &own)));
        sigprocmask(SIG_BLOCK, 0, &after), CHECK(!sigismember(&after, SIGUSR1));
        total += handled;
    }
}

// Children exit all the time, and nobody handles SIGCHLD.
static int transfer[2];
static void *ignored(void *index) {
    static char bytes[1 << 20];
    char part[4096];
    int poller = epoll_create1(0);
    do switch ((long)index) {
        case 0: CHECK(write(transfer[1], bytes, sizeof bytes) == sizeof bytes); break;
        case 1: while (read(transfer[0], part, sizeof part) > 0) {} break;
        case 2: CHECK(!epoll_wait(poller, &(struct epoll_event){0}, 1, 20)); break;
        case 3: reap(fork() ?: (_exit(0), 0));
        }
    while (!is_done());
    if (!index) close(transfer[1]);
    return 0;
}

// The signal goes to the thread that has forked, so that one makes the call.
static void *ignored_by_waiter(void *index) {
    int poller = epoll_create1(0);
    while (!is_done()) {
        int child = index ? 0 : fork() ?: (usleep(2000), _exit(0), 0);
        if (index) getppid(), sigprocmask(SIG_SETMASK, &(sigset_t){0}, 0);
        else CHECK(!epoll_wait(poller, &(struct epoll_event){0}, 1, 10)), reap(child);
    }
    return 0;
}

// The kernel wakes the main thread, and another one often takes the signal.
static void *take_signals(void *index) {
    const sigset_t only = {{1 << (SIGWINCH - 1)}};
    while (!is_done()) sigprocmask(SIG_SETMASK, &only, 0), kill(getpid(), SIGWINCH), sigprocmask(SIG_SETMASK, &(sigset_t){0}, 0), usleep(200);
    return 0;
}
static void taken_by_sibling(void) {
    int poller = epoll_create1(0);
    pthread_t thread;
    CHECK(!pthread_create(&thread, 0, take_signals, 0));
    while (!is_done()) CHECK(!epoll_wait(poller, &(struct epoll_event){0}, 1, 10));
}

static void *execute(void *unused) { return execl("/bin/true", "true", NULL), CHECK(0), unused; }
// The tracer creates a file for each thread ID before the thread runs.
static void *announced(void *unused) {
    char name[32];
    return sprintf(name, "born.%d", gettid()), CHECK(!unlink(name)), unused;
}

static void births(void) {
    do {
        int child;
        reap(fork() ?: (announced(0), _exit(0), 0));
        CHECK(!posix_spawn(&child, "/bin/true", 0, 0, (char *[]){"true", 0}, 0)), reap(child);
        in_threads(announced, 2);
        reap(fork() ?: (in_threads(execute, 1), 0));
    } while (!is_done());
}

// The tracer takes back every other fork and thread. One thread forks, and the other waits for any child.
static volatile int exits, runs;
static void *count_run(void *unused) { return runs++, unused; }
static void count_exit(int signal, siginfo_t *info, void *context) { CHECK(info->si_code == CLD_EXITED); }
static void *undone(void *index) {
    static volatile int is_over;
    while (index && !is_over) {
        int status;
        if (wait(&status) > 0) CHECK(status == 7 << 8), exits++;
        else usleep(100);
    }
    if (index) return 0;
    sigaction(SIGCHLD, &(struct sigaction){.sa_sigaction = count_exit, .sa_flags = SA_SIGINFO | SA_NOCLDSTOP}, 0);
    for (int round = 1; !is_done(); round++) {
        if (!(round % 2 ? fork() : vfork())) _exit(7);
        in_threads(count_run, 1);
        while (exits < round) usleep(100);
        CHECK(exits == round && runs == round);
    }
    return is_over = 1, NULL;
}

static long *progress;
static void *advance(void *unused) {
    for (;; usleep(100)) __sync_fetch_and_add(progress, 1);
}

static void stops(void) {
    progress = mmap(0, sizeof *progress, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
    int child = fork() ?: (in_threads(advance, 3), 0);
    do {
        kill(child, SIGSTOP), CHECK(waitpid(child, 0, WUNTRACED) == child);
        long before = *(volatile long *)progress;
        usleep(100000), CHECK(*(volatile long *)progress == before);
        for (kill(child, SIGCONT); *(volatile long *)progress == before;) usleep(1000);
    } while (!is_done());
    kill(child, SIGKILL), wait(0);
}

// The kernel clears the pointer to a restartable sequence only when it aborts that, or finds the thread outside.
static void sequences(void) {
    static struct { int cpu[2]; long sequence, rest[2]; } area __attribute__((aligned(32)));
    CHECK(!syscall(SYS_rseq, &area, 32, 0, 0x53053053));
    do {
        long was_cleared = 0, rounds = 3000000;
        asm volatile(".pushsection .data; .balign 32; 0: .quad 0, 1f, 2f - 1f, 2f; .popsection\n"
                     "lea 0b(%%rip), %%rax; mov %%rax, %2\n"
                     "1: cmpq $0, %2; sete %b0; je 2f; dec %1; jnz 1b; jmp 2f; .long 0x53053053; 2:"
                     : "+q"(was_cleared), "+r"(rounds), "+m"(area.sequence) : : "rax", "cc");
        CHECK(!was_cleared);
    } while (!is_done());
}

// The arguments are the test, the data for timed waits, and their numbers.
static void sockets(void) {
    int pair[2], byte;
    CHECK(!socketpair(AF_UNIX, SOCK_STREAM, 0, pair));
    CHECK(!setsockopt(*pair, SOL_SOCKET, SO_RCVTIMEO, &(struct timeval){.tv_usec = WAIT_MS * 1000}, sizeof(struct timeval)));
    do {
        double begun = now();
        CHECK(read(*pair, &byte, 1) < 0 && errno == EAGAIN && now() - begun > WAIT_MS * 0.00095);
    } while (!is_done());
}

// The tracer puts each SIGUSR2 back once.
static void put_back(void) {
    sigaction(SIGUSR2, &(struct sigaction){.sa_sigaction = handle, .sa_flags = SA_SIGINFO}, 0);
    for (int count = 1; !is_done(); count++) CHECK(!raise(SIGUSR2) && handled == count && sender == getpid());
}

static void install_filter(int count, char **arguments) {
    struct sock_filter code[64] = {BPF_STMT(BPF_LD | BPF_W | BPF_ABS, 0)}, *next = code + 1;
    for (int index = 1; index < count; index++) {
        int number = index == 1 ? SYS_sysfs : index == 2 ? SYS_lseek : atoi(arguments[index]);
        *next++ = (struct sock_filter)BPF_JUMP(BPF_JMP | BPF_JEQ, number, 0, 1);
        *next++ = (struct sock_filter)BPF_STMT(BPF_RET, SECCOMP_RET_TRACE | (index > 2 ? atoi(arguments[2]) : 0));
    }
    *next++ = (struct sock_filter)BPF_STMT(BPF_RET, SECCOMP_RET_ALLOW);
    CHECK(!prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) && !prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, &(struct sock_fprog){next - code, code}));
}

int main(int count, char **arguments) {
    const char *test = arguments[1];
    setsid(), close_range(3, ~0, 0);
    sigaction(SIGUSR1, &(struct sigaction){.sa_sigaction = handle, .sa_flags = SA_SIGINFO}, 0);
    while (access("traced", F_OK)) usleep(1000);
    install_filter(count, arguments), close(creat("filtered", 0644));
    if (!strcmp(test, "calls")) in_threads(calls, 2);
    else if (!strcmp(test, "waits")) in_threads(waits, 11);
    else if (!strcmp(test, "sockets")) sockets();
    else if (!strcmp(test, "put_back")) put_back();
    else if (!strcmp(test, "wakeups")) wakeups();
    else if (!strcmp(test, "masks")) masks();
    else if (!strcmp(test, "ignored")) CHECK(!pipe(transfer)), in_threads(ignored, 4);
    else if (!strcmp(test, "ignored_by_waiter")) in_threads(ignored_by_waiter, 2);
    else if (!strcmp(test, "taken_by_sibling")) taken_by_sibling();
    else if (!strcmp(test, "births")) births();
    else if (!strcmp(test, "undone")) in_threads(undone, 2);
    else if (!strcmp(test, "stops")) stops();
    else if (!strcmp(test, "sequences")) sequences();
    else CHECK(0);
    return 0;
}
