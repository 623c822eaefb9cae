#!/usr/bin/python3
"""A process loses the permission to search a directory as soon as its chmod(2) or change of the access list returns.
A file loses its set-user-ID bit by any chown(2)."""

import os
import struct
import time

os.mkdir("ready")
while not os.path.exists("go"):
    time.sleep(0.05)

os.makedirs("outer/inner")
for mode in [0o700, 0o600] * 10 + [0o700]:
    os.chmod("outer", mode)
    print(os.path.isdir("outer/inner"))
for owner in [6, 7] * 10:
    entries = [struct.pack("<HHi", tag, bits, -1) for tag, bits in [(1, owner), (4, 0), (32, 0)]]
    try:
        os.setxattr("outer", "system.posix_acl_access", struct.pack("<I", 2) + b"".join(entries))
    except OSError as error:
        print(error.strerror)
    print(os.path.isdir("outer/inner"))
os.close(os.open("program", os.O_CREAT, 0o4700))
for _ in range(2):
    print(oct(os.stat("program").st_mode))
    os.chown("program", -1, -1)
