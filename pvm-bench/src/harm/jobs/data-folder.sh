#!/bin/bash
# Job: three Python programs that work through files in a data folder that only home has, one file after the other
# Needs: python3
set -euo pipefail
export SIZE=$((2400 * ${N:-100} / 100))

if [ ! -e prepared ]; then
mkdir -p "$DATA/samples"
for i in $(seq 30); do echo $i >"$DATA/samples/$i"; done
cat >samples.py <<'END'
import os, pathlib, sys

def walk(seed, steps=int(os.environ['SIZE']) * 1000):
    x = seed
    for _ in range(steps):
        x = (x * 1103515245 + 12345) % 2147483648
    return x

for sample in range(int(sys.argv[1]), 31, 3):
    print(walk(int(pathlib.Path(sys.argv[2], str(sample)).read_text())))
END
touch prepared
fi
[ "${1:-}" != prepare ] || exit 0

pids=()
for i in 1 2 3; do
    python3 samples.py $i "$DATA/samples" >out$i &
    pids+=($!)
done
for pid in "${pids[@]}"; do wait "$pid"; done
cat out1 out2 out3 | md5sum
