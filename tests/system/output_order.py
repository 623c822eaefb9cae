"""Usage: WAY ROUNDS. Two of these take turns under a lock, and print the number of each turn while they hold it."""

import fcntl
import glob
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
if way == "downgrade":
    # The first of the two prints the odd numbers under an exclusive lock, and then shares that with the other.
    lock, is_first = os.open("lock", os.O_RDWR), min(glob.glob("*.ready")) == f"{os.getpid()}.ready"
    for number in range(2 - is_first, 2 * rounds + 1, 2):
        while not is_first and not os.path.exists(f"{number - 1}.locked") or is_first and int(os.pread(counter, 20, 0)) < number - 1:
            time.sleep(0.001)
        take(lock, fcntl.LOCK_EX if is_first else fcntl.LOCK_SH)
        if is_first:
            os.mkdir(f"{number}.locked"), time.sleep(0.01)
        os.write(1, b"%d\n" % number)
        if is_first:
            take(lock, fcntl.LOCK_SH)
        else:
            take(lock, fcntl.LOCK_UN), os.pwrite(counter, b"%d" % number, 0)
    rounds = 0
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
