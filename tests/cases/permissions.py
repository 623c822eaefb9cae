#!/usr/bin/python3
"""A process loses the permission to search a directory as soon as its chmod(2) returns."""

import os
import time

os.mkdir("ready")
while not os.path.exists("go"):
    time.sleep(0.05)

os.makedirs("outer/inner")
for mode in [0o700, 0o600] * 10 + [0o700]:
    os.chmod("outer", mode)
    print(os.path.isdir("outer/inner"))
