#!/usr/bin/python3
"""A pipe still belongs to the user, who can therefore open it again."""
import os, time

reader, writer = os.pipe()
os.mkdir("ready")
while not os.path.exists("go"):
    time.sleep(0.05)
open(f"/dev/fd/{reader}")
print(os.fstat(reader).st_uid)
