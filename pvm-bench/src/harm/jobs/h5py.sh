#!/bin/bash
# Job: three simulations that each keep an HDF5 file open, and so locked, and add to it
# Needs: ~/venv/bin/python
set -euo pipefail
export SIZE=$((70 * ${N:-100} / 100))

if [ ! -e prepared ]; then
cat >simulate_h5.py <<'END'
import os, sys
import h5py
import numpy as np

a = np.random.default_rng(int(sys.argv[1])).random(100000)
with h5py.File('run%s.h5' % sys.argv[1], 'w') as file:
    for step in range(int(os.environ['SIZE'])):
        for _ in range(20):
            a = np.sin(np.roll(a, 1) + 2 * a)
        file['step%d' % step] = a[:5000]
        file.flush()
with h5py.File('run%s.h5' % sys.argv[1]) as file:
    print(len(file), sum(file[name][:].sum() for name in file))
END
touch prepared
fi
[ "${1:-}" != prepare ] || exit 0

pids=()
for i in 1 2 3; do
    ~/venv/bin/python simulate_h5.py $i >out$i &
    pids+=($!)
done
for pid in "${pids[@]}"; do wait "$pid"; done
cat out1 out2 out3 | md5sum
