#!/bin/bash
# Job: three runs of xz; node2 has a build of liblzma of another size
# Needs: xz
# Changed on node2: /usr/lib/x86_64-linux-gnu/liblzma.so.5 longer
set -euo pipefail
export SIZE=$((200 * ${N:-100} / 100))

if [ ! -e prepared ]; then
for i in $(seq 3); do awk -v seed=$i -v lines=$((SIZE * 1000)) 'BEGIN { srand(seed); while (lines--) print int(rand() * 1e6), "sample", int(rand() * 100) }' >./table$i; done
touch prepared
fi
[ "${1:-}" != prepare ] || exit 0

pids=()
for i in 1 2 3; do
    xz -c table$i >out$i &
    pids+=($!)
done
for pid in "${pids[@]}"; do wait "$pid"; done
cat out1 out2 out3 | md5sum
