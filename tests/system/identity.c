/* For each line of input, prints the device, inode number and block size of the files in its arguments, asked for in the way that the line names. */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <signal.h>
#include <stdio.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/sysmacros.h>
#include <unistd.h>

/* As Go makes a call. */
static long direct(long number, long first, long second)
{
    __asm__ volatile("syscall" : "+a"(number) : "D"(first), "S"(second) : "rcx", "r11", "memory");
    return number;
}

static void ignore(int signal) {}

static int ask(const char *way, const char *path)
{
    struct stat found = {0};
    struct statx extended = {0};
    int fd = open(path, O_RDONLY), failed = 1;
    if (!strcmp(way, "fstat"))
        failed = fstat(fd, &found) || fstat(999, &found) != -1 || errno != EBADF;
    if (!strcmp(way, "stat"))
        failed = stat(path, &found);
    if (!strcmp(way, "direct_fstat"))
        failed = direct(SYS_fstat, fd, (long)&found) || direct(SYS_fstat, fd, 0) != -EFAULT;
    if (!strcmp(way, "direct_lstat"))
        failed = direct(SYS_lstat, (long)path, (long)&found);
    if (!strcmp(way, "statx_of_fd"))
        failed = syscall(SYS_statx, fd, "", AT_EMPTY_PATH, STATX_BASIC_STATS, &extended);
    if (!strcmp(way, "statx"))
        failed = syscall(SYS_statx, AT_FDCWD, path, 0, STATX_BASIC_STATS, &extended);
    if (extended.stx_mask) {
        found.st_dev = makedev(extended.stx_dev_major, extended.stx_dev_minor);
        found.st_ino = extended.stx_ino;
        found.st_blksize = extended.stx_blksize;
    }
    printf("%lu:%lu:%ld ", found.st_dev, found.st_ino, found.st_blksize);
    close(fd);
    return failed;
}

int main(int count, char **arguments)
{
    char line[64];
    setvbuf(stdin, NULL, _IONBF, 0);
    while (fgets(line, sizeof line, stdin)) {
        line[strcspn(line, "\n")] = 0;
        if (!strcmp(line, "exec"))
            execv(arguments[0], arguments);
        else if (!strcmp(line, "catch"))
            sigaction(SIGALRM, &(struct sigaction){.sa_handler = ignore}, NULL);
        else {
            for (int index = 1; index < count; index++)
                if (ask(line, arguments[index]))
                    printf("failed ");
            puts("");
            fflush(stdout);
        }
    }
}
