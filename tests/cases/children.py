#!/usr/bin/python3
"""A process signals and reaps a zombie and a living child, with which it shares a pipe and a file offset."""

import os
import time

log = os.open("log", os.O_RDWR | os.O_CREAT)
reader, writer = os.pipe()
if not (zombie := os.fork()):
    os._exit(3)
if not (child := os.fork()):
    os.write(log, os.read(reader, 100))
    os._exit(4)
os.waitid(os.P_PID, zombie, os.WEXITED | os.WNOWAIT)
os.write(log, b"before ")

os.mkdir("ready")
while not os.path.exists("go"):
    time.sleep(0.05)

os.kill(zombie, 15)
print([line for line in open(f"/proc/{zombie}/status") if line.startswith(("Uid", "Gid"))])
os.write(writer, b"child ")
print([os.waitpid(pid, 0)[1] for pid in (zombie, child)])
os.write(log, b"after")
print(os.pread(log, 100, 0))
