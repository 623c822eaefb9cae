// Each thread waits in its own way until the file `end` exists, and checks how each wait ends.
#define _GNU_SOURCE
#include <pthread.h>
#include <signal.h>
#include <stdio.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>

#define CHECK(condition) ((condition) ? 0 : (fprintf(stderr, "line %d: %s (%m)\n", __LINE__, #condition), _exit(1), 0))

static long ns(struct timespec time) { return time.tv_sec * 1000000000L + time.tv_nsec; }
static long now(void) { struct timespec time; return clock_gettime(CLOCK_MONOTONIC, &time), ns(time); }
static int goes_on(void) { return access("end", F_OK); }

static void *sleep_with_remainder(void *unused) {
    for (struct timespec left; goes_on();) {
        long due = now() + 300000000;
        CHECK(!nanosleep(&(struct timespec){0, 300000000}, &left) && now() >= due);
    }
    return unused;
}

// No timer may be due before the time to which it was set.
static void *watch_timer(void *unused) {
    timer_t timer;
    struct itimerspec left;
    long due = now() + 3600000000000;
    CHECK(!timer_create(CLOCK_MONOTONIC, &(struct sigevent){.sigev_notify = SIGEV_NONE}, &timer));
    timer_settime(timer, TIMER_ABSTIME, &(struct itimerspec){.it_value = {due / 1000000000, due % 1000000000}}, 0);
    while (goes_on()) timer_gettime(timer, &left), CHECK(now() + ns(left.it_value) >= due), usleep(10000);
    return unused;
}

static void nothing(int signal) {}

// The alarm expires during many moves. Had its handler run before the wait is repeated, that would never end.
int main(void) {
    pthread_t threads[2];
    sigset_t none, all;
    sigemptyset(&none), sigfillset(&all), signal(SIGALRM, nothing), sigprocmask(SIG_BLOCK, &all, 0);
    pthread_create(threads, 0, sleep_with_remainder, 0), pthread_create(threads + 1, 0, watch_timer, 0);
    sigprocmask(SIG_SETMASK, &none, 0), puts("ready"), fflush(stdout);
    while (goes_on()) {
        setitimer(ITIMER_REAL, &(struct itimerval){.it_value = {0, 200000}}, 0);
        sigsuspend(&none);
    }
    return pthread_join(threads[0], 0) || pthread_join(threads[1], 0);
}
