#!/bin/bash
# Job: three Python programs at once, each with a ProcessPoolExecutor(2), started by fork
# Needs: python3
# Workers: 6
set -euo pipefail
export SIZE=$((800 * ${N:-100} / 100))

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

pids=()
for i in 1 2 3; do
    WORKERS=2 python3 futures_sweep.py >out$i &
    pids+=($!)
done
for pid in "${pids[@]}"; do wait "$pid"; done
cat out1 out2 out3 | md5sum
