#!/bin/bash
# Job: SciPy, three integrations of the Lorenz system
# Needs: ~/venv/bin/python
set -euo pipefail
export SIZE=$((15 * ${N:-100} / 100))

if [ ! -e prepared ]; then
cat >job.py <<'END'
import os, sys
from scipy.integrate import solve_ivp

def lorenz(_, p):
    return [10 * (p[1] - p[0]), p[0] * (28 - p[2]) - p[1], p[0] * p[1] - 8 / 3 * p[2]]

for run in range(int(os.environ['SIZE'])):
    print(solve_ivp(lorenz, (0, 30), [int(sys.argv[1]), run, 1], rtol=1e-9, atol=1e-9).y[:, -1])
END
touch prepared
fi
[ "${1:-}" != prepare ] || exit 0

pids=()
for i in 1 2 3; do
    ~/venv/bin/python job.py $i >out$i &
    pids+=($!)
done
for pid in "${pids[@]}"; do wait "$pid"; done
cat out1 out2 out3 | md5sum
