#!/bin/bash
# Job: three Python programs, each in user and mount namespaces of its own, as under Apptainer
# Needs: bwrap python3
set -euo pipefail
export SIZE=$((24000 * ${N:-100} / 100))

if [ ! -e prepared ]; then
cat >walk.py <<'END'
import os, sys

def walk(seed, steps=int(os.environ['SIZE']) * 1000):
    x = seed
    for _ in range(steps):
        x = (x * 1103515245 + 12345) % 2147483648
    return x

print(walk(int(sys.argv[1])))
END
touch prepared
fi
[ "${1:-}" != prepare ] || exit 0

pids=()
for i in 1 2 3; do
    bwrap --dev-bind / / python3 walk.py $i >out$i &
    pids+=($!)
done
for pid in "${pids[@]}"; do wait "$pid"; done
cat out1 out2 out3 | md5sum
