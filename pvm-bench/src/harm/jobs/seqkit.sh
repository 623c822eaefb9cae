#!/bin/bash
# Job: three runs of seqkit, a Go program, each over many compressed files
# Needs: seqkit python3
set -euo pipefail
export SIZE=$((12 * ${N:-100} / 100))

if [ ! -e prepared ]; then
python3 -c "
import random
random.seed(1)
for i in range(4000):
    print('>r%d' % i, ''.join(random.choices('ACGT', k=150)), sep='\n')" | gzip -1 >reads.fa.gz
for i in $(seq "$SIZE"); do cp reads.fa.gz lane$i.fa.gz; done
touch prepared
fi
[ "${1:-}" != prepare ] || exit 0

motifs=(- ACGTACGTAC TTGACATTGA GGATCCGGAT)
pids=()
for i in 1 2 3; do
    seqkit locate -m 1 -p "${motifs[i]}" lane*.fa.gz >out$i &
    pids+=($!)
done
for pid in "${pids[@]}"; do wait "$pid"; done
sort out1 out2 out3 | md5sum
