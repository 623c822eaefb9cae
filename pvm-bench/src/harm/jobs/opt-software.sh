#!/bin/bash
# Job: three runs of a program that is installed under /opt, on home alone
# Needs: xz
set -euo pipefail
export SIZE=$((200 * ${N:-100} / 100))

if [ ! -e prepared ]; then
mkdir -p "$OPT"/bin && cp /usr/bin/xz "$OPT"/bin/pack
for i in $(seq 3); do awk -v seed=$i -v lines=$((SIZE * 1000)) 'BEGIN { srand(seed); while (lines--) print int(rand() * 1e6), "sample", int(rand() * 100) }' >./table$i; done
touch prepared
fi
[ "${1:-}" != prepare ] || exit 0

pids=()
for i in 1 2 3; do
    "$OPT"/bin/pack -c table$i >out$i &
    pids+=($!)
done
for pid in "${pids[@]}"; do wait "$pid"; done
cat out1 out2 out3 | md5sum
