#!/bin/bash
# Job: xargs -P 3: 200 runs of gzip of 0.05 s each
# Needs: gzip
set -euo pipefail
export SIZE=$((10 * ${N:-100} / 100))

if [ ! -e prepared ]; then
for i in $(seq 1); do awk -v seed=$i -v lines=$((SIZE * 1000)) 'BEGIN { srand(seed); while (lines--) print int(rand() * 1e6), "sample", int(rand() * 100) }' >./table$i; done
touch prepared
fi
[ "${1:-}" != prepare ] || exit 0

seq 200 | xargs -P 3 -I {} sh -c 'gzip -9n <table1 >packed{}'
cat packed* | md5sum
