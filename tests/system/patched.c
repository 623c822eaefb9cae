/* Needs each patch of the C library, before and after it starts itself again. Its argument is a path in /proc that only home has. */
#define _GNU_SOURCE
#include <assert.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/resource.h>
#include <sys/stat.h>
#include <sys/time.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

static void step(const char *reached, const char *allowed) {
    mkdir(reached, 0700);
    while (access(allowed, F_OK) != 0) usleep(20000);
}

static long device(void) {
    struct stat found;
    assert(stat(".", &found) == 0);
    return found.st_dev;
}

static void ignore(int number) {}

static void make_held_calls(void) {
    int memory = memfd_create("memory", MFD_CLOEXEC);
    sigaction(SIGALRM, &(struct sigaction){.sa_handler = ignore}, NULL);
    setitimer(ITIMER_REAL, &(struct itimerval){{0, 300}, {0, 300}}, NULL);
    for (int count = 0; count < 1000; count++) assert(munmap(mmap(NULL, 1, PROT_READ, MAP_SHARED, memory, 0), 1) == 0);
    setitimer(ITIMER_REAL, &(struct itimerval){0}, NULL);
    close(memory);
}

int main(int count, char **arguments) {
    if (count == 2) {
        char first[32];
        sprintf(first, "%ld", device());
        while (clock() < CLOCKS_PER_SEC / 5) {}
        if (fork() == 0) {
            while (clock() < CLOCKS_PER_SEC / 4) {}
            step("ready", "go");
            return 0;
        }
        struct rusage usage;
        assert(wait3(NULL, 0, &usage) > 0);
        timeradd(&usage.ru_utime, &usage.ru_stime, &usage.ru_utime);
        assert(usage.ru_utime.tv_sec > 0 || usage.ru_utime.tv_usec >= 200000);
        assert(clock() >= CLOCKS_PER_SEC / 5 && device() == atol(first));
        make_held_calls();
        return execl(arguments[0], arguments[0], arguments[1], first, NULL);
    }
    assert(device() == atol(arguments[2]));
    make_held_calls();
    step("started", "look");
    assert(fopen(arguments[1], "r") && device() == atol(arguments[2]));
}
