#!/bin/bash
# Job: BWA, three alignments of reads to a genome
# Needs: bwa python3
set -euo pipefail
export SIZE=$((8 * ${N:-100} / 100))

if [ ! -e prepared ]; then
python3 - <<'END'
import os, random
random.seed(1)
genome = ''.join(random.choices('ACGT', k=2000000))
print('>genome', genome, sep='\n', file=open('genome.fa', 'w'))
for lane in 1, 2, 3:
    with open(f'reads{lane}.fa', 'w') as file:
        for number in range(int(os.environ['SIZE']) * 1000):
            start = random.randrange(len(genome) - 250)
            read = list(genome[start:start + 250])
            for at in random.sample(range(len(read)), 8):
                read[at] = random.choice('ACGT')
            print(f'>r{number}', ''.join(read), sep='\n', file=file)
END
bwa index genome.fa 2>/dev/null
touch prepared
fi
[ "${1:-}" != prepare ] || exit 0

pids=()
for i in 1 2 3; do
    bwa mem -v 1 genome.fa reads$i.fa >out$i &
    pids+=($!)
done
for pid in "${pids[@]}"; do wait "$pid"; done
cat out1 out2 out3 | md5sum
