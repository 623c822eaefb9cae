#!/bin/bash
# Job: xargs -P 3: six Python programs
# Needs: python3
set -euo pipefail
export SIZE=$((12000 * ${N:-100} / 100))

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

seq 6 | xargs -P 3 -I {} sh -c 'python3 walk.py {} >out{}'
cat out? | md5sum
