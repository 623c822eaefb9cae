/* Asks the CPU for AVX2 whenever a step's file appears, and writes each answer to a line. Signals and registers must stay as they are. */
#define _GNU_SOURCE
#include <assert.h>
#include <cpuid.h>
#include <pthread.h>
#include <signal.h>
#include <stdio.h>
#include <sys/wait.h>
#include <unistd.h>

int has_avx2(void) {
    register long r8 __asm__("r8") = 8, r11 __asm__("r11") = 11;
    unsigned long a = 7 | 1ul << 40, b = -1, c = 0, d = -1;
    unsigned char carry;
    __asm__ volatile("stc; cpuid; setc %4" : "+a"(a), "+b"(b), "+c"(c), "+d"(d), "=q"(carry), "+r"(r8), "+r"(r11));
    assert(carry && r8 == 8 && r11 == 11 && (a | b | c | d) >> 32 == 0);
    /* Leaf 2 has the number of a 32-bit fork, and the extended leaves have negative ones. */
    __cpuid_count(2, 0, a, r8, c, d);
    assert(__get_cpuid_max(0x80000000, 0) > 0x80000000);
    return b >> 5 & 1;
}

static void handler(int signal) { _exit(signal); }

static void *ask_constantly(void *unused) {
    for (;;) has_avx2();
    return unused;
}

int main(int count, char **steps) {
    sigset_t all;
    pthread_t thread;
    signal(SIGSEGV, handler), signal(SIGTRAP, handler);
    sigfillset(&all), sigprocmask(SIG_BLOCK, &all, 0);
    setbuf(stdout, 0);
    if (count > 1) pthread_create(&thread, 0, ask_constantly, 0);
    for (char **step = steps + 1; *step; step++) {
        while (access(*step, F_OK)) usleep(10000);
        int status;
        if (!fork()) _exit(has_avx2());
        wait(&status);
        assert(WIFEXITED(status) && WEXITSTATUS(status) == has_avx2());
        printf("%s %d\n", *step, has_avx2());
    }
    sigprocmask(SIG_BLOCK, 0, &all);
    assert(sigismember(&all, SIGSEGV) && sigismember(&all, SIGTRAP) && signal(SIGSEGV, SIG_DFL) == handler);
    return count == 1 && has_avx2();
}
