#!/bin/bash
# Job: three Python programs that compute, and after each step call ruff, a static musl program
# Needs: ~/musl/bin/ruff python3
set -euo pipefail
export SIZE=$((2400 * ${N:-100} / 100))

if [ ! -e prepared ]; then
cat >generate.py <<'END'
import os, subprocess, sys

def walk(seed, steps=int(os.environ['SIZE']) * 1000):
    x = seed
    for _ in range(steps):
        x = (x * 1103515245 + 12345) % 2147483648
    return x

for step in range(int(sys.argv[1]), 31, 3):
    code = 'value=( %d )' % walk(step)
    print(subprocess.check_output([os.path.expanduser('~/musl/bin/ruff'), 'format', '-'], input=code, text=True))
END
touch prepared
fi
[ "${1:-}" != prepare ] || exit 0

pids=()
for i in 1 2 3; do
    python3 generate.py $i >out$i &
    pids+=($!)
done
for pid in "${pids[@]}"; do wait "$pid"; done
cat out1 out2 out3 | md5sum
