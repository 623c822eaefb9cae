#!/bin/bash
# Job: GNU parallel -j 3: xz of six files
# Needs: parallel xz
set -euo pipefail
export SIZE=$((110 * ${N:-100} / 100))

if [ ! -e prepared ]; then
for i in $(seq 6); do awk -v seed=$i -v lines=$((SIZE * 1000)) 'BEGIN { srand(seed); while (lines--) print int(rand() * 1e6), "sample", int(rand() * 100) }' >./table$i; done
touch prepared
fi
[ "${1:-}" != prepare ] || exit 0

parallel --will-cite -j 3 -k xz -c ::: table? | md5sum
