#!/bin/bash
# Job: three numpy programs from a conda environment in the home folder; they import more when they save
# Needs: ~/conda/bin/python
set -euo pipefail
export SIZE=$((400 * ${N:-100} / 100))

if [ ! -e prepared ]; then
cat >conda_matrices.py <<'END'
import os, sys
import numpy as np

a = np.random.default_rng(int(sys.argv[1])).random((500, 500))
for _ in range(int(os.environ['SIZE'])):
    a = np.sin(a @ a.T / 500) + 0.5
np.savez_compressed('result' + sys.argv[1], a=a)
import sqlite3, decimal, xml.dom.minidom
print('%.6f' % np.abs(np.fft.fft2(np.load('result%s.npz' % sys.argv[1])['a'])).sum())
END
touch prepared
fi
[ "${1:-}" != prepare ] || exit 0

pids=()
for i in 1 2 3; do
    ~/conda/bin/python conda_matrices.py $i >out$i &
    pids+=($!)
done
for pid in "${pids[@]}"; do wait "$pid"; done
cat out1 out2 out3 | md5sum
