#!/bin/bash
# Job: three programs at once, each with three workers of joblib that write their rows into one numpy.memmap
# Needs: ~/venv/bin/python
# Workers: 9
set -euo pipefail
export SIZE=$((2200 * ${N:-100} / 100))

if [ ! -e prepared ]; then
cat >rows.py <<'END'
import os, sys
import joblib, numpy

def walk(seed, steps=int(os.environ['SIZE']) * 1000):
    x = seed
    for _ in range(steps):
        x = (x * 1103515245 + 12345) % 2147483648
    return x

def fill(result, row):
    result[row] = numpy.arange(1000) + walk(row)

result = numpy.memmap(f'result{sys.argv[1]}.bin', dtype='int64', mode='w+', shape=(30, 1000))
joblib.Parallel(n_jobs=3)(joblib.delayed(fill)(result, row) for row in range(30))
print(result.sum(axis=1))
END
touch prepared
fi
[ "${1:-}" != prepare ] || exit 0

pids=()
for i in 1 2 3; do
    ~/venv/bin/python rows.py $i >out$i &
    pids+=($!)
done
for pid in "${pids[@]}"; do wait "$pid"; done
cat out1 out2 out3 | md5sum
