// Grows its stack, its heap and a mapping at each SIGUSR1, and then prints the number of the round. SIGUSR2 first causes a recall.
#define _GNU_SOURCE
#include <assert.h>
#include <signal.h>
#include <stdio.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/socket.h>
#include <unistd.h>

enum { PAGE = 4096, STEP = 512 << 10 };

static void use_stack(size_t bytes) {
    volatile char frame[bytes];
    for (size_t left = bytes; left > 0; left -= PAGE) frame[left - 1] = 1;
    assert(frame[bytes - 1] == 1);
}

int main(void) {
    sigset_t orders;
    sigemptyset(&orders);
    sigaddset(&orders, SIGUSR1);
    sigaddset(&orders, SIGUSR2);
    sigprocmask(SIG_BLOCK, &orders, NULL);
    setbuf(stdout, NULL);
    char *heap = sbrk(STEP);
    char *mapping = mmap(NULL, STEP, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    for (int round = 1;; round++) {
        size_t old = (size_t)round * STEP;
        assert(sbrk(STEP) == heap + old);
        mapping = mremap(mapping, old, old + STEP, MREMAP_MAYMOVE);
        assert(mapping != MAP_FAILED);
        assert(heap[old - 1] == round - 1 && mapping[old - 1] == round - 1);
        assert(heap[old] == 0 && mapping[old] == 0);
        memset(heap + old, round, STEP);
        memset(mapping + old, round, STEP);
        printf("%d\n", round);
        int order;
        sigwait(&orders, &order);
        if (order == SIGUSR2) close(socket(AF_INET, SOCK_RAW, 0));
        use_stack(old);
    }
}
