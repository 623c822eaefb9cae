#!/bin/bash
# Job: three Python programs under `apptainer exec`, without root
# Needs: ~/apptainer/bin/apptainer python3
set -euo pipefail
export SIZE=$((20000 * ${N:-100} / 100))
PATH=$PATH:~/apptainer/bin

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
mkdir -p image/{usr,etc,tmp,proc,sys,dev,home,job,var/tmp}
for name in bin lib lib64; do ln -s usr/$name image/$name; done
touch image/etc/{passwd,group}
apptainer exec -B /usr image true
touch prepared
fi
[ "${1:-}" != prepare ] || exit 0

pids=()
for i in 1 2 3; do
    apptainer -s exec -B "/usr,$PWD:/job" image python3 /job/walk.py $i >out$i &
    pids+=($!)
done
for pid in "${pids[@]}"; do wait "$pid"; done
cat out1 out2 out3 | md5sum
