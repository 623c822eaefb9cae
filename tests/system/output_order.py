"""Usage: WAY ROUNDS. Two of these take turns under a lock, and print the number of each turn while they hold it."""

import fcntl
import os
import subprocess
import sys
import time

way, rounds = sys.argv[1], int(sys.argv[2])
take = fcntl.flock if way.startswith("flock") else lambda file, how: fcntl.lockf(file, how, 1)
counter, lock, last = os.open("counter", os.O_RDWR), None, None
if way.startswith("served"):
    # A file that is locked at the move stays a served descriptor.
    fcntl.lockf(lock := os.open("lock", os.O_RDWR), fcntl.LOCK_SH, 1, 1)
os.mkdir(f"{os.getpid()}.ready")
while not os.path.exists("go"):
    time.sleep(0.01)
while rounds:
    lock = lock or os.open("lock", os.O_RDWR)
    if way == "shell":
        # Its exit closes a descriptor that is not the last one.
        subprocess.run(["flock", "0"], stdin=lock, check=True)
    else:
        take(lock, fcntl.LOCK_EX)
    if (number := int(os.pread(counter, 20, 0))) != last:
        last, rounds = number + 1, rounds - 1
        os.pwrite(counter, b"%d" % last, 0)
        os.fsync(counter)
        os.write(1, b"%d\n" % last)
    if way.endswith(("close", "shell")):
        lock = os.close(lock)
    else:
        take(lock, fcntl.LOCK_UN)
    time.sleep(0.001)
os.mkdir(f"{os.getpid()}.done")
while not os.path.exists("end"):
    time.sleep(0.01)
