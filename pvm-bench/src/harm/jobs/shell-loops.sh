#!/bin/bash
# Job: three shell loops over samples; each step is a pipeline of about 0.1 s
# Needs: awk gzip
set -euo pipefail
export SIZE=$((60 * ${N:-100} / 100))

if [ ! -e prepared ]; then
cat >sample.sh <<'END'
for step in $(seq "$SIZE"); do
    seq "$1" 40000 | awk -v k="$step" '{ print $1 * k * 7919 % 10007 }' | sort -n | uniq -c | gzip | md5sum
done
END
touch prepared
fi
[ "${1:-}" != prepare ] || exit 0

pids=()
for i in 1 2 3; do
    bash sample.sh $i >out$i &
    pids+=($!)
done
for pid in "${pids[@]}"; do wait "$pid"; done
cat out1 out2 out3 | md5sum
