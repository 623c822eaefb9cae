#!/bin/bash
# Job: NetworkX, three programs that rank the nodes of random graphs
# Needs: ~/venv/bin/python
set -euo pipefail
export SIZE=$((10 * ${N:-100} / 100))

if [ ! -e prepared ]; then
cat >job.py <<'END'
import os, sys
import networkx

for run in range(int(os.environ['SIZE'])):
    graph = networkx.barabasi_albert_graph(400, 3, seed=1000 * int(sys.argv[1]) + run)
    print(max(networkx.betweenness_centrality(graph).items(), key=lambda item: item[1]))
END
touch prepared
fi
[ "${1:-}" != prepare ] || exit 0

pids=()
for i in 1 2 3; do
    ~/venv/bin/python job.py $i >out$i &
    pids+=($!)
done
for pid in "${pids[@]}"; do wait "$pid"; done
cat out1 out2 out3 | md5sum
