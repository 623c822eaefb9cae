#!/bin/bash
# Job: three Python programs that import pandas and requests, and then only compute
# Needs: ~/venv/bin/python
set -euo pipefail
export SIZE=$((20000 * ${N:-100} / 100))

if [ ! -e prepared ]; then
cat >analyse.py <<'END'
import os, sys
import pandas
import requests

def walk(seed, steps=int(os.environ['SIZE']) * 1000):
    x = seed
    for _ in range(steps):
        x = (x * 1103515245 + 12345) % 2147483648
    return x

print(walk(int(sys.argv[1])))
END
touch prepared
fi
[ "${1:-}" != prepare ] || exit 0

pids=()
for i in 1 2 3; do
    ~/venv/bin/python analyse.py $i >out$i &
    pids+=($!)
done
for pid in "${pids[@]}"; do wait "$pid"; done
cat out1 out2 out3 | md5sum
