"""Usage: write|read WAY MARKERS. The writer keeps changing data and then a marker. The reader fails if it finds a marker before its data."""

import itertools
import os
import sys
import time

role, way, markers = sys.argv[1], sys.argv[2], int(sys.argv[3])
WIDTH = 12
descriptors = {}


def with_file(name, flags, call):
    if way in ("open", "append") and name in ("data", "marker"):
        if name not in descriptors:
            descriptors[name] = os.open(name, flags)
        return call(descriptors[name])
    with open(os.open(name, flags), "rb", buffering=0) as file:
        return call(file.fileno())


def store(name, number, row=0):
    with_file("next" if way == "rename" else name, os.O_RDWR | os.O_CREAT, lambda fd: os.pwrite(fd, b"%*d" % (WIDTH, number), row * WIDTH))
    if way == "rename":
        os.rename("next", name)


def load(name, row=0):
    return int(with_file(name, os.O_RDONLY, lambda fd: os.pread(fd, WIDTH, row * WIDTH)) or 0)


def publish(number):
    store(f"data{number}" if way in ("create", "names") else "data", number, number if way == "append" else 0)
    store(f"marker{number}" if way in ("append", "names") else "marker", number)


def newest(last):
    if way in ("append", "names"):
        return last + os.path.exists(f"marker{last + 1}")
    return load("marker")


def has_data(number):
    if way in ("create", "names"):
        return os.path.exists(f"data{number}")
    return load("data", number if way == "append" else 0) >= number


if role == "write":
    for number in itertools.count(1):
        publish(number)
        while number == 1 and not os.path.exists("reading"):
            os.makedirs("written", exist_ok=True)
            time.sleep(0.01)
        time.sleep(0.003)

seen, early, number = set(), set(), 1
os.mkdir("reading")
while len(seen) < markers:
    # This puts the old state into the cache.
    has_data(number + 1)
    seen.add(number := newest(number))
    if not has_data(number):
        early.add(number)
    time.sleep(0.0002)
print(f"{way}: {len(early)} of {len(seen)} markers came before their data")
sys.exit(bool(early))
