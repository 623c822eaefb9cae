"""The stressors of stress-ng that verify their results and are harmless to a shared machine."""

from pathlib import Path

import packages
from suite import FAILED, PASSED, SKIPPED, Suite

# The others that `stress-ng --verifiable` lists need root, exhaust a resource, change the system's state (clocks, mounts,
# modules, caches), or reach beyond their own processes (kill, klog, sysfs, raw sockets).
HARMLESS = """
    access affinity aio alarm bsearch cacheline chdir chmod chown context copy-file cpu crypt dekker dir dnotify dup
    eventfd exec exit-group fallocate fcntl fiemap fifo filename fork fp-error full futex getrandom hash hdd heapsort
    hrtimers hsearch inotify io-uring ioprio itimer judy kcmp l1cache landlock lease link list llc-affinity locka lockf
    lockofd longjmp lsearch malloc memcpy memfd mergesort mincore mknod mmap mq mremap msg msync mutex null pagemove
    personality peterson pidfd pipe poll pthread ptrace pty qsort radixsort readahead regs remap rename revio rlimit
    schedpolicy seal seccomp seek sem sem-sysv sendfile shellsort shm shm-sysv sigabrt sigfd sigfpe sigpending sigsegv
    skiplist sock sparsematrix spawn str switch symlink sync-file tee touch tree tsc tsearch urandom userfaultfd
    usersyscall utime vm vm-addr vm-rw vm-segv wait wcs xattr yield zero zlib zombie
""".split()

# Options that keep a stressor small, without the prefix `--STRESSOR-`.
LIMITS = {
    **dict.fromkeys("fallocate fiemap hdd memfd mmap mremap msync readahead revio shm shm-sysv".split(), "bytes 4M"),
    **dict.fromkeys("sync-file userfaultfd vm vm-rw".split(), "bytes 4M"),
    **dict.fromkeys("exec pthread pty zombie".split(), "max 8"),
    **dict.fromkeys("chdir dir".split(), "dirs 64"),
    "copy-file": "bytes 128M",
    "malloc": "max 256",
    "seek": "size 4M",
    "vm-segv": "ops 100",
}

# vm-segv fails if its time ends before its first operation, which waits for a recall.
SECONDS = {"vm-segv": 30}

NO_RESOURCE, NOT_IMPLEMENTED = 3, 4


class StressNg(Suite):
    name = "stress-ng"

    def prepare(self) -> list[str]:
        verifiable = packages.output_of("stress-ng", "--verifiable").split()
        return [stressor for stressor in HARMLESS if stressor in verifiable]

    def command(self, test: str, directory: Path) -> str:
        limit = f"--{test}-{LIMITS[test]}" if test in LIMITS else ""
        return f"stress-ng --verify --timeout {SECONDS.get(test, 1)} --metrics-brief --{test} 1 {limit}"

    def judge(self, status: int, output: str) -> tuple[str, list[str]]:
        # Some stressors report a failure, and still exit with 0.
        if "stress-ng: fail:" in output or status not in (0, NO_RESOURCE, NOT_IMPLEMENTED):
            return FAILED, []
        return SKIPPED if status or "skipping stressor" in output or "will be skipped" in output else PASSED, []
