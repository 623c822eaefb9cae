#!/bin/bash
# Job: Python, multiprocessing.Pool(3), started by fork (the default up to 3.13)
# Needs: python3
set -euo pipefail
export SIZE=$((2400 * ${N:-100} / 100))

if [ ! -e prepared ]; then
cat >pool_fork.py <<'END'
import multiprocessing, os

def walk(seed, steps=int(os.environ['SIZE']) * 1000):
    x = seed
    for _ in range(steps):
        x = (x * 1103515245 + 12345) % 2147483648
    return x

if __name__ == '__main__':
    with multiprocessing.get_context('fork').Pool(3) as pool:
        print(pool.map(walk, range(30), 1))
END
touch prepared
fi
[ "${1:-}" != prepare ] || exit 0

python3 pool_fork.py | md5sum
