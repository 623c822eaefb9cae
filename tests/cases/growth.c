/* A process grows its stack and heap, joins an old and a new thread, loads a library, and forks. */
#include <dlfcn.h>
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/wait.h>
#include <unistd.h>

static __thread long own;
static pthread_mutex_t gate = PTHREAD_MUTEX_INITIALIZER;

static long descend(int depth) {
    volatile char page[4096] = {1};
    return depth ? descend(depth - 1) + page[0] : 0;
}

static void *pass(void *value) {
    own = (long)value;
    pthread_mutex_lock(&gate);
    pthread_mutex_unlock(&gate);
    return (void *)(own + descend(10));
}

int main(void) {
    pthread_t threads[2];
    char *large = memset(malloc(1 << 20), 7, 1 << 20);
    pthread_mutex_lock(&gate);
    pthread_create(&threads[0], NULL, pass, (void *)100);

    mkdir("ready", 0700);
    while (access("go", F_OK) != 0) usleep(50000);

    printf("stack %ld\n", descend(1500));
    for (int piece = 0; piece < 4000; piece++) *(volatile char *)malloc(1000) = 1;
    large = realloc(large, 32 << 20);
    printf("heap %d, break %d\n", large[(1 << 20) - 1], sbrk(1 << 20) != (void *)-1);
    pthread_create(&threads[1], NULL, pass, (void *)200);
    pthread_mutex_unlock(&gate);
    for (int index = 0; index < 2; index++) {
        void *result;
        pthread_join(threads[index], &result);
        printf("thread %ld\n", (long)result);
    }
#ifdef __GLIBC__
    /* A musl program that calls this stays at home: no patch would reach the library. */
    printf("library %d\n", dlopen("libm.so.6", RTLD_NOW) != NULL);
#endif
    int status;
    if (fork() == 0) _exit(descend(1800) / 100);
    wait(&status);
    printf("child %d\n", status);
}
