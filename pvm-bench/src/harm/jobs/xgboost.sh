#!/bin/bash
# Job: XGBoost, three trainings
# Needs: ~/venv/bin/python
set -euo pipefail
export SIZE=$((5 * ${N:-100} / 100))

if [ ! -e prepared ]; then
cat >job.py <<'END'
import os, sys
import numpy, xgboost

features = numpy.random.default_rng(int(sys.argv[1])).random((20000, 20))
data = xgboost.DMatrix(features, numpy.sin(9 * features).sum(axis=1))
for run in range(int(os.environ['SIZE'])):
    print(xgboost.train({'seed': run, 'subsample': 0.8, 'nthread': 1}, data, 50).predict(data).sum())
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
