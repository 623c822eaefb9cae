/* Blocked signals stay pending with their values, and their handler runs on the alternate stack. */
#include <signal.h>
#include <stdio.h>
#include <sys/stat.h>
#include <unistd.h>

static char stack[1 << 16];
static volatile sig_atomic_t value, is_on_stack;

static void handle(int number, siginfo_t *info, void *context) {
    stack_t now;
    sigaltstack(NULL, &now);
    is_on_stack = now.ss_flags == SS_ONSTACK;
    value += info->si_value.sival_int;
}

int main(void) {
    sigset_t blocked;
    sigemptyset(&blocked);
    sigaddset(&blocked, SIGRTMIN);
    sigaddset(&blocked, SIGUSR1);
    sigprocmask(SIG_BLOCK, &blocked, NULL);
    sigaltstack(&(stack_t){.ss_sp = stack, .ss_size = sizeof stack}, NULL);
    sigaction(SIGRTMIN, &(struct sigaction){.sa_sigaction = handle, .sa_flags = SA_SIGINFO | SA_ONSTACK}, NULL);
    sigaction(SIGUSR1, &(struct sigaction){.sa_sigaction = handle, .sa_flags = SA_SIGINFO | SA_ONSTACK}, NULL);
    sigqueue(getpid(), SIGUSR1, (union sigval){.sival_int = 1});
    for (int count = 0; count < 100; count++) sigqueue(getpid(), SIGRTMIN, (union sigval){.sival_int = 42});

    mkdir("ready", 0700);
    while (access("go", F_OK) != 0) usleep(50000);

    sigprocmask(SIG_UNBLOCK, &blocked, NULL);
    printf("value %d, on the alternate stack %d\n", value, is_on_stack);
}
