/* Rewrites all its memory, and checks it. Answers one order a line. Creates the file argv[1] if a page is wrong. */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <poll.h>
#include <pthread.h>
#include <semaphore.h>
#include <signal.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>

enum { PAGE = 4096, WORDS = PAGE / 8, PAGES = 8192, BYTES = PAGES * PAGE, CHUNKS = 16, CHUNK = BYTES / CHUNKS };

static uint64_t (*pages)[WORDS];
/* In a page that changes like the others, and that nobody reads when its owner exits. */
static struct { uint64_t generation; pthread_mutex_t mutex; } *lock;
/* In another such page. A thread waits for it all the time. */
static pthread_mutex_t *inheriting;
static char *gathered;
static pthread_barrier_t together;
static uint64_t generation;
/* These pages are zeros. */
static size_t dropped_from, dropped_to;
static volatile sig_atomic_t is_writing;
static sem_t is_locked, may_exit;
static const char *alarm_file;

static void say(const char *line)
{
	if (write(1, line, strlen(line)) < 0)
		_exit(2);
}

static uint64_t expected(size_t page, size_t word)
{
	uint64_t x = (page * WORDS + word) * 0x9e3779b97f4a7c15;

	if (page >= dropped_from && page < dropped_to)
		return 0;
	return word ? (x ^ x >> 29) * 0xbf58476d1ce4e5b9 : generation;
}

static void expect(int is_right)
{
	if (!is_right) {
		creat(alarm_file, 0644);
		say("wrong\n");
		_exit(1);
	}
}

static void sweep(void)
{
	for (size_t page = 0; page < PAGES; page++) {
		expect(pages[page][0] == expected(page, 0));
		pages[page][0] += pages[page][0] != 0;
	}
	lock->generation = ((uint64_t *)inheriting)[WORDS - 1] = ++generation;
}

/* Backwards, against the pager's order. The kernel reads some pages first. */
static void check(void)
{
	uint64_t copy[WORDS];
	int ends[2];

	expect(!pipe(ends));
	for (size_t page = PAGES; page--;) {
		const uint64_t *words = pages[page];

		if (page % 16 == 15) {
			expect(write(ends[1], words, PAGE) == PAGE && read(ends[0], copy, PAGE) == PAGE);
			words = copy;
		}
		for (size_t word = 0; word < WORDS; word++)
			expect(words[word] == expected(page, word));
	}
	close(ends[0]);
	close(ends[1]);
}

/* With inaccessible neighbours, so that it is a mapping of its own. */
static void *map(size_t bytes)
{
	char *room = mmap(NULL, bytes + 2 * PAGE, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);

	expect(room != MAP_FAILED && !mprotect(room + PAGE, bytes, PROT_READ | PROT_WRITE));
	return room + PAGE;
}

static void *hold_lock(void *unused)
{
	pthread_mutex_lock(&lock->mutex);
	sem_post(&is_locked);
	while (sem_wait(&may_exit)) {}
	return unused;
}

static pthread_t start_holder(void)
{
	pthread_t thread;

	expect(!pthread_create(&thread, NULL, hold_lock, NULL));
	while (sem_wait(&is_locked)) {}
	return thread;
}

/* Grows every other chunk until it has moved several times, as realloc does. The kernel reuses the ranges that the other thread frees. */
static void *scatter(void *first)
{
	for (size_t chunk = (size_t)first; chunk < CHUNKS; chunk += 2) {
		char *place = (char *)pages + chunk * CHUNK;
		size_t bytes = CHUNK;

		for (int turn = 0; turn < 8; turn++, bytes += CHUNK / 4) {
			pthread_barrier_wait(&together);
			place = mremap(place, bytes, bytes + CHUNK / 4, MREMAP_MAYMOVE);
			expect(place != MAP_FAILED && !place[bytes]);
		}
		expect(mremap(place, bytes, CHUNK, MREMAP_MAYMOVE | MREMAP_FIXED, gathered + chunk * CHUNK) != MAP_FAILED);
	}
	return NULL;
}

static void remap(void)
{
	pthread_t other;

	gathered = map(BYTES);
	pthread_barrier_init(&together, NULL, 2);
	expect(!pthread_create(&other, NULL, scatter, (void *)1));
	scatter(NULL);
	pthread_join(other, NULL);
	pages = (void *)gathered;
}

static void *wait_for_lock(void *unused)
{
	expect(!pthread_mutex_lock(inheriting));
	return unused;
}

static void on_signal(int signal)
{
	if (signal == SIGUSR2)
		is_writing = 0;
	else
		say("signal\n");
}

int main(int argc, char **argv)
{
	struct pollfd input = { .fd = 0, .events = POLLIN };
	pthread_mutexattr_t robust, inherit;
	pthread_t holder, waiter;
	char order[32];

	alarm_file = argv[argc - 1];
	signal(SIGUSR1, on_signal);
	signal(SIGUSR2, on_signal);
	signal(SIGCHLD, SIG_IGN);
	pages = map(BYTES + 2 * PAGE);
	lock = (void *)pages[PAGES];
	inheriting = (void *)pages[PAGES + 1];
	generation = 1;
	for (size_t page = 0; page < PAGES; page++)
		for (size_t word = 0; word < WORDS; word++)
			pages[page][word] = expected(page, word);
	pthread_mutexattr_init(&robust);
	pthread_mutexattr_setrobust(&robust, PTHREAD_MUTEX_ROBUST);
	pthread_mutex_init(&lock->mutex, &robust);
	pthread_mutexattr_init(&inherit);
	pthread_mutexattr_setprotocol(&inherit, PTHREAD_PRIO_INHERIT);
	pthread_mutex_init(inheriting, &inherit);
	pthread_mutex_lock(inheriting);
	expect(!pthread_create(&waiter, NULL, wait_for_lock, NULL));
	sem_init(&is_locked, 0, 0);
	sem_init(&may_exit, 0, 0);
	holder = start_holder();
	dprintf(1, "%d\n", getpid());
	for (;;) {
		while (is_writing && poll(&input, 1, 0) <= 0)
			sweep();
		if (!fgets(order, sizeof(order), stdin))
			return 0;
		if (!strcmp(order, "write\n")) {
			is_writing = 1;
		} else if (!strcmp(order, "check\n")) {
			check();
		} else if (!strcmp(order, "owner-exits\n")) {
			sem_post(&may_exit);
			pthread_join(holder, NULL);
			expect(pthread_mutex_trylock(&lock->mutex) == EOWNERDEAD);
			pthread_mutex_consistent(&lock->mutex);
			pthread_mutex_unlock(&lock->mutex);
			holder = start_holder();
		} else if (!strcmp(order, "remap\n")) {
			remap();
		} else if (!strcmp(order, "drop\n")) {
			dropped_from = PAGES / 2;
			dropped_to = dropped_from + 100;
			expect(!madvise(pages[dropped_from], 100 * PAGE, MADV_DONTNEED));
		} else if (!strcmp(order, "fork\n")) {
			if (!fork()) {
				check();
				say("child\n");
				_exit(0);
			}
		} else if (!strcmp(order, "exit\n")) {
			return 7;
		}
		say("done\n");
	}
}
