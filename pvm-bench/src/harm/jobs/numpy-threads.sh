#!/bin/bash
# Job: three numpy programs with two OpenBLAS threads each, from a venv in the home folder
# Needs: ~/venv/bin/python
set -euo pipefail
export SIZE=$((120 * ${N:-100} / 100))

if [ ! -e prepared ]; then
cat >matrices.py <<'END'
import os, sys
import numpy as np
from threadpoolctl import threadpool_limits

threadpool_limits(2)
a = np.random.default_rng(int(sys.argv[1])).random((500, 500))
for _ in range(int(os.environ['SIZE'])):
    a = np.sin(a @ a.T / 500) + 0.5
print('%.6f' % a.sum())
END
touch prepared
fi
[ "${1:-}" != prepare ] || exit 0

pids=()
for i in 1 2 3; do
    ~/venv/bin/python matrices.py $i >out$i &
    pids+=($!)
done
for pid in "${pids[@]}"; do wait "$pid"; done
cat out1 out2 out3 | md5sum
