#!/usr/bin/python3
"""A process that has renounced writable code with PR_SET_MDWE still cannot map any."""
import ctypes, mmap, os, time

PR_SET_MDWE, PR_GET_MDWE = 65, 66
prctl = ctypes.CDLL(None).prctl
prctl(PR_SET_MDWE, 1, 0, 0, 0)
os.mkdir("ready")
while not os.path.exists("go"):
    time.sleep(0.05)
print(prctl(PR_GET_MDWE, 0, 0, 0, 0))
try:
    mmap.mmap(-1, 4096, mmap.MAP_PRIVATE, mmap.PROT_WRITE | mmap.PROT_EXEC)
except OSError as error:
    print(error.strerror)
