#!/bin/bash
# Job: Python, ProcessPoolExecutor(3) started by spawn, in a script that imports large libraries
# Needs: ~/venv/bin/python
set -euo pipefail
export SIZE=$((1000 * ${N:-100} / 100))

if [ ! -e prepared ]; then
cat >spawn_sweep.py <<'END'
import multiprocessing, os
from concurrent.futures import ProcessPoolExecutor
import scipy.stats, sklearn.ensemble

def walk(seed, steps=int(os.environ['SIZE']) * 1000):
    x = seed
    for _ in range(steps):
        x = (x * 1103515245 + 12345) % 2147483648
    return x

if __name__ == '__main__':
    with ProcessPoolExecutor(3, multiprocessing.get_context('spawn')) as pool:
        print(list(pool.map(walk, range(30))))
END
touch prepared
fi
[ "${1:-}" != prepare ] || exit 0

~/venv/bin/python spawn_sweep.py | md5sum
