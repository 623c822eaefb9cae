// Holds known values in a vector register, its signal mask and its alternate stack until it gets a byte or SIGUSR1. Exits with 0 if all are intact.
#include <signal.h>
#include <string.h>
#include <unistd.h>

static volatile sig_atomic_t is_done;
static char alternate[1 << 16];

static void finish(int signal) { is_done = signal; }

int main(int, char **arguments) {
    sigset_t mask;
    sigemptyset(&mask);
    sigaddset(&mask, SIGUSR2);
    sigprocmask(SIG_SETMASK, &mask, 0);
    stack_t stack = {.ss_sp = alternate, .ss_size = sizeof alternate};
    sigaltstack(&stack, 0);
    signal(SIGUSR1, finish);
    char before[32] = "all 32 bytes must stay in ymm15", after[32], byte;
    // Before the register is set: strcmp(3) for AVX2 clears its upper half.
    int has_avx = __builtin_cpu_supports("avx"), reads = !strcmp(arguments[1], "read");
    if (has_avx) __asm__ volatile("vmovdqu %0, %%ymm15" : : "m"(before));
    if (write(1, "\n", 1) != 1) return 1;
    if (reads && read(0, &byte, 1) != 1) return 2;
    while (!is_done) {}
    if (has_avx) __asm__ volatile("vmovdqu %%ymm15, %0" : "=m"(after));
    if (has_avx && memcmp(before, after, sizeof before)) return 3;
    sigprocmask(SIG_SETMASK, 0, &mask);
    if (!sigismember(&mask, SIGUSR2) || sigismember(&mask, SIGTERM)) return 4;
    sigaltstack(0, &stack);
    return stack.ss_sp == alternate && stack.ss_flags == 0 ? 0 : 5;
}
