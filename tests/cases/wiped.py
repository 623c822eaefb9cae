#!/usr/bin/python3
"""A child still finds zeros in memory that is wiped on fork. Random number generators keep their state there."""
import contextlib, mmap, os, time

MADV_WIPEONFORK, MAP_DROPPABLE = 18, 8
mappings = [mmap.mmap(-1, 4096, mmap.MAP_PRIVATE)]
mappings[0].madvise(MADV_WIPEONFORK)
# It needs Linux 6.11.
with contextlib.suppress(OSError):
    mappings.append(mmap.mmap(-1, 4096, MAP_DROPPABLE))
os.mkdir("ready")
while not os.path.exists("go"):
    time.sleep(0.05)
for mapping in mappings:
    mapping[0] = 1
if os.fork():
    os.wait()
else:
    print([mapping[0] for mapping in mappings])
