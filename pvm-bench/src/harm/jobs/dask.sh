#!/bin/bash
# Job: dask, a local cluster of three worker processes
# Needs: ~/venv/bin/dask
set -euo pipefail
export SIZE=$((2400 * ${N:-100} / 100))

if [ ! -e prepared ]; then
cat >sweep.py <<'END'
import os
from distributed import Client

def walk(seed, steps=int(os.environ['SIZE']) * 500):
    x = seed
    for _ in range(steps):
        x = (x * 1103515245 + 12345) % 2147483648
    return x

if __name__ == '__main__':
    with Client(n_workers=3, threads_per_worker=1, dashboard_address=None) as client:
        print(client.gather(client.map(walk, range(90))))
END
touch prepared
fi
[ "${1:-}" != prepare ] || exit 0

~/venv/bin/python sweep.py | md5sum
