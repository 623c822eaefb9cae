#!/usr/bin/python3
"""A descriptor of /proc/self/mem, which Julia keeps for its compiler, still leads to the memory of the process."""
import ctypes, os, time

memory, text = os.open("/proc/self/mem", os.O_RDWR), ctypes.create_string_buffer(b"old")
os.mkdir("ready")
while not os.path.exists("go"):
    time.sleep(0.05)
print(os.pwrite(memory, b"new", ctypes.addressof(text)), text.value)
