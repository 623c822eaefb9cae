#!/bin/bash
# Job: Python, three multiprocessing.Process that answer by a Manager().dict()
# Needs: python3
set -euo pipefail
export SIZE=$((24000 * ${N:-100} / 100))

if [ ! -e prepared ]; then
cat >manager_walk.py <<'END'
import os
from multiprocessing import Manager, Process

def walk(seed, steps=int(os.environ['SIZE']) * 1000):
    x = seed
    for _ in range(steps):
        x = (x * 1103515245 + 12345) % 2147483648
    return x

def worker(seed, results):
    results[seed] = walk(seed)

if __name__ == '__main__':
    with Manager() as manager:
        results = manager.dict()
        workers = [Process(target=worker, args=(seed, results)) for seed in range(3)]
        for one in workers:
            one.start()
        for one in workers:
            one.join()
        print(sorted(results.items()))
END
touch prepared
fi
[ "${1:-}" != prepare ] || exit 0

python3 manager_walk.py | tee results | md5sum
