#!/usr/bin/python3
"""CPU clocks continue, a file keeps its identity, the mount table is home's, and a bad path is only an error."""

import ctypes
import os
import resource
import time


def clocks():
    return time.process_time(), time.thread_time(), sum(resource.getrusage(resource.RUSAGE_SELF)[:2]), sum(os.times()[:2])


def view():
    with open("/proc/mounts") as mounts:
        return [line.split()[2] for line in mounts if line.split()[1] == "/"]


while time.process_time() < 0.1:
    pass
before, identity, root = clocks(), os.stat(".")[1:3], view()

os.mkdir("ready")
while not os.path.exists("go"):
    time.sleep(0.05)

print([now >= then for now, then in zip(clocks(), before)], os.stat(".")[1:3] == identity)
libc = ctypes.CDLL(None, use_errno=True)
print([(call(ctypes.c_long(address), 0), ctypes.get_errno()) for call in (libc.open, libc.access) for address in (0, 1, 4096, -1)])
print(view() == root)
