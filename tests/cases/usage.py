#!/usr/bin/python3
"""A process keeps its peak memory and its page faults, and gets the whole usage of a child once it has reaped it."""

import mmap
import os
import resource
import time

MIB = 1 << 20
FAULTS = 50_000


def work(peak_bytes):
    b"x" * peak_bytes
    with mmap.mmap(-1, 1, mmap.MAP_PRIVATE) as page:
        for _ in range(FAULTS):
            page[0] = 1
            page.madvise(mmap.MADV_DONTNEED)
    while time.process_time() < 0.5:
        pass


def wait_for(name):
    while not os.path.exists(name):
        time.sleep(0.05)


if not (child := os.fork()):
    work(80 * MIB)
    os.mkdir("worked")
    wait_for("go")
    with open("used", "w") as used:
        print(time.process_time(), file=used)
    os._exit(0)
work(50 * MIB)
wait_for("worked")
faults = resource.getrusage(resource.RUSAGE_SELF).ru_minflt

os.mkdir("ready")
wait_for("go")

before = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
usage = os.wait4(child, 0)[2]
with open("used") as used:
    own = float(used.read())
for total in sum(usage[:2]), sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) - before, sum(os.times()[2:4]) - before:
    print(0.7 < total / own < 1.5)
print(usage.ru_maxrss > 80 << 10, resource.getrusage(resource.RUSAGE_SELF).ru_maxrss > 50 << 10)
print(FAULTS < usage.ru_minflt < 2 * FAULTS, 0 <= resource.getrusage(resource.RUSAGE_SELF).ru_minflt - faults < FAULTS)
