// Threads wait once for `argv[1]` ms, each in its own way. No wait may fail, end early, or change a register or its timespec.
#define _GNU_SOURCE
#include <linux/futex.h>
#include <poll.h>
#include <pthread.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/epoll.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

#define CHECK(condition) ((condition) ? 0 : (fprintf(stderr, "way %ld, line %d: %s (%m)\n", way, __LINE__, #condition), _exit(1), 0))

static long ms;
static long now(void) { struct timespec t; return clock_gettime(CLOCK_MONOTONIC, &t), t.tv_sec * 1000000000L + t.tv_nsec; }

// As code without a C library makes a call.
static long direct(long way, long number, long a, long b, long c, long d) {
    register long rdi __asm__("rdi") = a, rsi __asm__("rsi") = b, rdx __asm__("rdx") = c, r10 __asm__("r10") = d, r8 __asm__("r8") = 0;
    __asm__ volatile("syscall" : "+a"(number), "+r"(rdi), "+r"(rsi), "+r"(rdx), "+r"(r10), "+r"(r8) : : "rcx", "r11", "memory");
    CHECK(rdi == a && rsi == b && rdx == c && r10 == d && !r8);
    return number;
}

enum { WAYS = 14 };

static void *wait_once(void *argument) {
    long way = (long)argument, due = now() + ms * 1000000, word = 0;
    struct timespec time = {ms / 1000, ms % 1000 * 1000000}, left;
    struct epoll_event event;
    sigset_t none = {0};
    int epoll = epoll_create1(0);
    switch (way) {
    case 0: CHECK(!nanosleep(&time, 0)); break;
    case 1: CHECK(!nanosleep(&time, &left)); break;
    case 2: CHECK(!clock_nanosleep(CLOCK_BOOTTIME, 0, &time, 0)); break;
    case 3: CHECK(!poll(0, 0, ms)); break;
    case 4: CHECK(!epoll_wait(epoll, &event, 1, ms)); break;
    case 5: CHECK(!epoll_pwait(epoll, &event, 1, ms, &none)); break;
    case 6: CHECK(sigtimedwait(&none, 0, &time) < 0); break;
    case 7: CHECK(!direct(way, SYS_nanosleep, (long)&time, 0, 0, 0)); break;
    case 8: CHECK(!direct(way, SYS_clock_nanosleep, CLOCK_MONOTONIC, 0, (long)&time, (long)&left)); break;
    case 9: CHECK(!direct(way, SYS_poll, 0, 0, ms, 0)); break;
    case 10: CHECK(!direct(way, SYS_epoll_wait, epoll, (long)&event, 1, ms)); break;
    case 11: CHECK(!direct(way, SYS_epoll_pwait2, epoll, (long)&event, 1, (long)&time)); break;
    case 12: CHECK(direct(way, SYS_futex, (long)&word, FUTEX_WAIT_PRIVATE, 0, (long)&time) == -110); break;
    case 13: CHECK(direct(way, SYS_rt_sigtimedwait, (long)&none, 0, (long)&time, 8) == -11); break;
    }
    CHECK(now() >= due && time.tv_sec * 1000 + time.tv_nsec / 1000000 == ms);
    return 0;
}

// With -fexceptions this runs only if the stack can be unwound from the wait.
static int is_unwound;
static void note(int *unused) { is_unwound = 1; }
static void *wait_for_cancellation(void *unused) {
    __attribute__((cleanup(note))) int scope;
    for (;;) sleep(1000000);
}

int main(int argc, char **argv) {
    pthread_t threads[WAYS], cancelled;
    long way;
    ms = atol(argv[1]);
    pthread_create(&cancelled, 0, wait_for_cancellation, 0);
    for (way = 1; way < WAYS; way++) pthread_create(threads + way, 0, wait_once, (void *)way);
    puts("ready"), fflush(stdout);
    wait_once(0);
    for (way = 1; way < WAYS; way++) pthread_join(threads[way], 0);
    CHECK(!pthread_cancel(cancelled) && !pthread_join(cancelled, 0) && is_unwound);
    return 0;
}
