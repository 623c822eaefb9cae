#!/bin/bash
# Job: BLAST, three searches by tblastx
# Needs: tblastx makeblastdb python3
set -euo pipefail
export SIZE=$((25 * ${N:-100} / 100))

if [ ! -e prepared ]; then
python3 - <<'END'
import os, random
random.seed(1)
genome = ''.join(random.choices('ACGT', k=500000))
print('>genome', genome, sep='\n', file=open('genome.fa', 'w'))
for lane in 1, 2, 3:
    with open(f'reads{lane}.fa', 'w') as file:
        for number in range(int(os.environ['SIZE']) * 10):
            start = random.randrange(len(genome) - 600)
            read = list(genome[start:start + 600])
            for at in random.sample(range(len(read)), 8):
                read[at] = random.choice('ACGT')
            print(f'>r{number}', ''.join(read), sep='\n', file=file)
END
makeblastdb -in genome.fa -dbtype nucl >/dev/null
touch prepared
fi
[ "${1:-}" != prepare ] || exit 0

pids=()
for i in 1 2 3; do
    BLAST_USAGE_REPORT=false tblastx -db genome.fa -query reads$i.fa -outfmt 6 -evalue 1e-9 >out$i &
    pids+=($!)
done
for pid in "${pids[@]}"; do wait "$pid"; done
cat out1 out2 out3 | md5sum
