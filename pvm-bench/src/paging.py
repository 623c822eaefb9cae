"""paging.py MIB [FILE]: works on one array, in memory or mapped from FILE, checks it, and prints its figures as a JSON list."""
import json
import sys
import time

import numpy as np

mib, step = int(sys.argv[1]), 1 << 17
array = np.memmap(sys.argv[2], np.uint64, "w+", shape=mib * step).view(np.ndarray) if sys.argv[2:] else np.empty(mib * step, np.uint64)
random, total = np.random.default_rng(1), 0


def timed(work):
    begin = time.perf_counter()
    work()
    return time.perf_counter() - begin


def fill():
    global total
    for start in range(0, len(array), step):
        array[start : start + step] = part = random.integers(0, 1 << 32, step, np.uint64)
        total += int(part.sum())


def read():
    assert int(array.sum()) == total


def update():
    global total
    np.add(array, 1, out=array)
    total += len(array)


fill_s = timed(fill)
# The first sweep also writes what the fill has left in memory.
read()
read_s = timed(read)
# After a sweep, the beginning of the array is the coldest part.
accesses = [timed(lambda: array[512 * page]) for page in random.permutation(len(array) // 512 // 4)[:1000]]
update_s, sort_s = timed(update), timed(array.sort)
read()
parts = (array[start : start + step + 1] for start in range(0, len(array), step))
assert all((part[:-1] <= part[1:]).all() for part in parts)
print(json.dumps([mib / fill_s, mib / read_s, mib / update_s, 1e6 * np.median(accesses), sort_s]))
