#!/bin/bash
# Job: scikit-learn, cross_val_score(n_jobs=3): workers of loky, the data as a memmap in /dev/shm
# Needs: ~/venv/bin/python
set -euo pipefail
export SIZE=$((10 * ${N:-100} / 100))

if [ ! -e prepared ]; then
cat >validate.py <<'END'
import os
from sklearn.datasets import make_classification
from sklearn.ensemble import RandomForestClassifier
from sklearn.model_selection import cross_val_score

X, y = make_classification(n_samples=6000, n_features=30, random_state=1)
print(cross_val_score(RandomForestClassifier(int(os.environ['SIZE']), random_state=1), X, y, cv=6, n_jobs=3))
END
touch prepared
fi
[ "${1:-}" != prepare ] || exit 0

~/venv/bin/python validate.py | tee results | md5sum
