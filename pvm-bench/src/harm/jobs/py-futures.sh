#!/bin/bash
# Job: Python, ProcessPoolExecutor(3)
# Needs: python3
set -euo pipefail
export SIZE=$((2400 * ${N:-100} / 100))

if [ ! -e prepared ]; then
cat >futures_sweep.py <<'END'
import os
from concurrent.futures import ProcessPoolExecutor

def walk(seed, steps=int(os.environ['SIZE']) * 1000):
    x = seed
    for _ in range(steps):
        x = (x * 1103515245 + 12345) % 2147483648
    return x

if __name__ == '__main__':
    with ProcessPoolExecutor(int(os.environ.get('WORKERS', 3))) as pool:
        print(list(pool.map(walk, range(30))))
END
touch prepared
fi
[ "${1:-}" != prepare ] || exit 0

python3 futures_sweep.py | md5sum
