#!/usr/bin/python3
"""CPU clocks continue, a file and its file system keep their identities, the mount table is home's, and a bad path is only an error."""

import ctypes
import os
import resource
import time


def clocks():
    return time.process_time(), time.thread_time(), sum(resource.getrusage(resource.RUSAGE_SELF)[:2]), sum(os.times()[:2])


def identify():
    return os.stat(".")[1:3], os.statvfs(".").f_fsid, os.statvfs(".").f_flag


def view():
    with open("/proc/mounts") as mounts:
        return [line.split()[2] for line in mounts if line.split()[1] == "/"]


while time.process_time() < 0.1:
    pass
before, identity, root = clocks(), identify(), view()

os.mkdir("ready")
while not os.path.exists("go"):
    time.sleep(0.05)

print([now >= then for now, then in zip(clocks(), before)], identify() == identity)
libc = ctypes.CDLL(None, use_errno=True)
print([(call(ctypes.c_long(address), 0), ctypes.get_errno()) for call in (libc.open, libc.access) for address in (0, 1, 4096, -1)])
print(view() == root)
