// Forks and starts threads until the file `end` exists, and prints how many it has made. A file in the directory `claims` gets each new ID, with
// two times between which it was in use. An argument is the interval of a timer, in microseconds.
#define _GNU_SOURCE
#include <errno.h>
#include <pthread.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/time.h>
#include <sys/wait.h>
#include <unistd.h>

#define CHECK(condition) ((condition) ? 0 : (fprintf(stderr, "%d, line %d: %s (%m)\n", gettid(), __LINE__, #condition), _exit(1), 0))
#define AT_ONCE 4

struct claim {
    long id, from, until;
};

static long now(void) {
    struct timeval time;
    gettimeofday(&time, 0);
    return time.tv_sec * 1000000 + time.tv_usec;
}

static void *claim(void *place) {
    long from = now();
    usleep(200);
    *(struct claim *)place = (struct claim){gettid(), from, now()};
    return 0;
}

static void on_child(int signal, siginfo_t *info, void *context) { CHECK(info->si_code == CLD_EXITED); }
static void on_timer(int signal) {}

int main(int count, char **arguments) {
    struct timeval interval = {0, count > 1 ? atoi(arguments[1]) : 0};
    long made = 0;
    char name[32];
    sprintf(name, "claims/%d", getpid());
    FILE *file = fopen(name, "w");
    sigaction(SIGCHLD, &(struct sigaction){.sa_sigaction = on_child, .sa_flags = SA_SIGINFO | SA_RESTART}, 0);
    signal(SIGALRM, on_timer), setitimer(ITIMER_REAL, &(struct itimerval){interval, interval}, 0);
    for (; access("end", F_OK); made += 2 * AT_ONCE) {
        pthread_t threads[AT_ONCE];
        struct claim claims[2 * AT_ONCE], *children = claims + AT_ONCE;
        for (int index = 0; index < AT_ONCE; index++) {
            int child = fork();
            if (!child) _exit(7);
            children[index] = (struct claim){child, now()};
            CHECK(child > 0 && !pthread_create(threads + index, 0, claim, claims + index));
        }
        for (int index = 0; index < AT_ONCE; index++) pthread_join(threads[index], 0);
        for (int index = 0; index < AT_ONCE; index++) children[index].until = now();
        for (int index = 0, status; index < AT_ONCE; index++) CHECK(wait(&status) > 0 && status == 7 << 8);
        CHECK(wait(0) < 0 && errno == ECHILD);
        for (struct claim *it = claims; it < claims + 2 * AT_ONCE; it++) fprintf(file, "%ld %ld %ld\n", it->id, it->from, it->until);
        if (made % 200 == 0) printf("%ld\n", made), fflush(stdout);
    }
    return 0;
}
