// The job in the samples: prints the numbers from 1 until SIGUSR1, then the last one again, and exits with 7.
// It has no C library, so that its images are small and need no CPU feature.
#include <asm/signal.h>
#include <asm/unistd.h>

static long call(long number, long a, long b, long c, long d) {
    register long r10 __asm__("r10") = d;
    __asm__ volatile("syscall" : "+a"(number) : "D"(a), "S"(b), "d"(c), "r"(r10) : "rcx", "r11", "memory");
    return number;
}

static void print(long number) {
    char line[24], *end = line + sizeof line, *start = end;
    for (*--start = '\n'; number; number /= 10) *--start = '0' + number % 10;
    call(__NR_write, 1, (long)start, end - start, 0);
}

void _start(void) {
    long usr1 = 1L << (SIGUSR1 - 1), pause[] = {0, 50 * 1000 * 1000}, number = 0;
    call(__NR_rt_sigprocmask, SIG_BLOCK, (long)&usr1, 0, sizeof usr1);
    do print(++number);
    while (call(__NR_rt_sigtimedwait, (long)&usr1, 0, (long)pause, sizeof usr1) != SIGUSR1);
    print(number);
    call(__NR_exit_group, 7, 0, 0, 0);
}
