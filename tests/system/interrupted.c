// For each line of input, makes calls that a guest's filter holds while a fast timer runs, and prints those that failed. "exec" starts it anew.
#define _GNU_SOURCE
#include <errno.h>
#include <execinfo.h>
#include <netinet/in.h>
#include <pthread.h>
#include <signal.h>
#include <stdio.h>
#include <string.h>
#include <sys/file.h>
#include <sys/mman.h>
#include <sys/time.h>
#include <unistd.h>

#define CHECK(condition) if (!(condition)) return #condition

static volatile int frames;

static void on_alarm(int signo) { (void)signo; }
static void count_frames(int signo) { frames = backtrace((void *[64]){0}, 64), (void)signo; }
static void *nothing(void *argument) { return argument; }

static const char *held_calls(int memory) {
    struct sockaddr_in address = {.sin_family = AF_INET, .sin_port = htons(9), .sin_addr.s_addr = htonl(INADDR_LOOPBACK)};
    for (int round = 0; round < 2000; round++) {
        void *mapping;
        pthread_t thread;
        int udp;
        CHECK((mapping = mmap(0, 4096, PROT_READ, MAP_SHARED, memory, 0)) != MAP_FAILED);
        CHECK(pthread_create(&thread, 0, nothing, 0) == 0);
        CHECK(flock(memory, LOCK_EX | LOCK_NB) == 0);
        CHECK((udp = socket(AF_INET, SOCK_DGRAM, 0)) >= 0);
        // Newer versions of glibc pass the number of a cancellable call in a register.
        CHECK(__GLIBC_PREREQ(2, 41) || connect(udp, &address, sizeof address) == 0);
        CHECK(round % 10 || kill(0, 0) == 0);
        munmap(mapping, 4096), pthread_join(thread, 0), flock(memory, LOCK_UN), close(udp);
    }
    // Calls that wait are still interrupted.
    int ends[2];
    CHECK(pipe(ends) == 0 && read(ends[0], &(char){0}, 1) == -1 && errno == EINTR);
    CHECK(pause() == -1 && errno == EINTR);
    // The unwinder still gets through the trampoline.
    CHECK(raise(SIGUSR1) == 0 && frames > 4);
    return "none";
}

int main(int, char **argv) {
    sigaction(SIGALRM, &(struct sigaction){.sa_handler = on_alarm}, 0);
    signal(SIGUSR1, count_frames);
    // With a socket it leaves with home's network.
    bind(socket(AF_INET, SOCK_DGRAM, 0), &(struct sockaddr_in){.sin_family = AF_INET}, sizeof(struct sockaddr_in));
    // With buffers of its own, stdio makes no fstat(2), which would recall a static program.
    static char buffers[2][BUFSIZ];
    setvbuf(stdin, buffers[0], _IOLBF, BUFSIZ), setvbuf(stdout, buffers[1], _IOLBF, BUFSIZ);
    puts("ready");
    for (char line[16]; fgets(line, sizeof line, stdin);) {
        if (strcmp(line, "exec\n") == 0) execv(argv[0], argv);
        int memory = memfd_create("mapped", 0);
        setitimer(ITIMER_REAL, &(struct itimerval){{0, 200}, {0, 200}}, 0);
        const char *failed = held_calls(memory);
        setitimer(ITIMER_REAL, &(struct itimerval){0}, 0);
        close(memory);
        puts(failed);
    }
}
