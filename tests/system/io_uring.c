/* Uses io_uring as libuv does, and otherwise. Reads one order per line, and answers with it if the result is right. */
#define _GNU_SOURCE
#include <fcntl.h>
#include <linux/io_uring.h>
#include <poll.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/eventfd.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <sys/wait.h>
#include <unistd.h>

#define CHECK(condition) ((condition) ? 0 : (printf("failed: %s\n", #condition), exit(1), 0))
#define NO_SQARRAY (1U << 16)

/* The counters are private copies, as in liburing, so the kernel's must fit them. */
struct ring {
    int fd, epoll;
    char *queues;
    struct io_uring_sqe *entries;
    struct io_uring_params params;
    unsigned submitted, completed;
};

static volatile unsigned *word(struct ring *ring, unsigned offset) { return (unsigned *)(ring->queues + offset); }

static void create(struct ring *ring, unsigned flags) {
    ring->epoll = epoll_create1(0);
    ring->params.flags = flags;
    ring->fd = syscall(SYS_io_uring_setup, 256, &ring->params);
    if (ring->fd < 0) ring->params.flags = 0, ring->fd = syscall(SYS_io_uring_setup, 256, &ring->params);
    ring->queues = mmap(0, 3 * 4096, PROT_READ | PROT_WRITE, MAP_SHARED, ring->fd, IORING_OFF_SQ_RING);
    ring->entries = mmap(0, 256 * 64, PROT_READ | PROT_WRITE, MAP_SHARED, ring->fd, IORING_OFF_SQES);
    CHECK(ring->queues != MAP_FAILED && ring->entries != MAP_FAILED);
    for (unsigned i = 0; i < 256 && !(ring->params.flags & NO_SQARRAY); i++) word(ring, ring->params.sq_off.array)[i] = i;
}

static void queue(struct ring *ring, struct io_uring_sqe entry) {
    entry.user_data = ring->submitted;
    ring->entries[ring->submitted++ % 256] = entry;
    *word(ring, ring->params.sq_off.tail) = ring->submitted;
}

static void enter(struct ring *ring, int submit, int wait) {
    CHECK(syscall(SYS_io_uring_enter, ring->fd, submit, wait, IORING_ENTER_GETEVENTS, 0, 0) == submit);
}

static int result(struct ring *ring) {
    struct io_uring_cqe done = ((struct io_uring_cqe *)(ring->queues + ring->params.cq_off.cqes))[ring->completed % 512];
    CHECK(*word(ring, ring->params.cq_off.tail) == ring->submitted && done.user_data == ring->completed);
    *word(ring, ring->params.cq_off.head) = ++ring->completed;
    return done.res;
}

static struct epoll_event readable = {EPOLLIN};
static int ready;

static void control(struct ring *ring, int operation, int flags) {
    queue(ring, (struct io_uring_sqe){.opcode = IORING_OP_EPOLL_CTL, .flags = flags, .fd = ring->epoll, .len = operation, .off = ready, .addr = (long)&readable});
}

static void batch(struct ring *ring, int flags) {
    struct epoll_event event;
    for (int add = 1; add >= 0; add--) {
        control(ring, add ? EPOLL_CTL_ADD : EPOLL_CTL_DEL, flags);
        enter(ring, 1, 1);
        CHECK(result(ring) == 0 && epoll_wait(ring->epoll, &event, 1, 0) == add);
    }
}

int main(void) {
    static struct ring plain, without_array;
    char order[32];
    int idle = eventfd(0, 0);
    ready = eventfd(1, 0);
    create(&plain, 0);
    create(&without_array, NO_SQARRAY);
    while (fgets(order, sizeof order, stdin)) {
        if (!strcmp(order, "one\n")) batch(&plain, 0);
        /* More than the queues hold. */
        if (!strcmp(order, "many\n")) for (int i = 0; i < 301; i++) batch(&plain, 0), batch(&without_array, 0);
        /* Leaves a worker thread of the kernel in the process. */
        if (!strcmp(order, "worker\n")) batch(&plain, IOSQE_ASYNC);
        /* The child continues with the rings, which its parent has, too. */
        if (!strcmp(order, "fork\n") && fork()) exit(wait(0) < 0);
        if (!strcmp(order, "begin\n")) control(&plain, EPOLL_CTL_ADD, 0), enter(&plain, 1, 1), control(&plain, EPOLL_CTL_DEL, 0);
        if (!strcmp(order, "end\n")) enter(&plain, 1, 2), CHECK(result(&plain) == 0 && result(&plain) == 0);
        if (!strcmp(order, "open\n")) {
            queue(&plain, (struct io_uring_sqe){.opcode = IORING_OP_OPENAT, .fd = AT_FDCWD, .addr = (long)"/dev/null"});
            enter(&plain, 1, 1);
            CHECK(close(result(&plain)) == 0);
        }
        if (!strcmp(order, "register\n")) CHECK(syscall(SYS_io_uring_register, plain.fd, IORING_REGISTER_FILES, &idle, 1) == 0);
        if (!strcmp(order, "unregister\n")) CHECK(syscall(SYS_io_uring_register, plain.fd, IORING_UNREGISTER_FILES, 0, 0) == 0);
        if (!strcmp(order, "poll\n")) queue(&plain, (struct io_uring_sqe){.opcode = IORING_OP_POLL_ADD, .fd = idle, .poll_events = POLLIN}), enter(&plain, 1, 0);
        if (!strcmp(order, "wake\n")) eventfd_write(idle, 1), enter(&plain, 0, 1), CHECK(result(&plain) == POLLIN);
        fputs(order, stdout);
        fflush(stdout);
    }
}
