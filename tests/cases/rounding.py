#!/usr/bin/python3
"""The floating-point rounding mode stays in effect."""
import ctypes, os, time

FE_UPWARD = 0x800
libm = ctypes.CDLL("libm.so.6")
libm.fesetround(FE_UPWARD)
divisor = 3.0
os.mkdir("ready")
while not os.path.exists("go"):
    time.sleep(0.05)
print((1 / divisor).hex(), libm.fegetround())
