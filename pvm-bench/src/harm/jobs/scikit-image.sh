#!/bin/bash
# Job: scikit-image, three programs that denoise and segment images
# Needs: ~/venv/bin/python
set -euo pipefail
export SIZE=$((12 * ${N:-100} / 100))

if [ ! -e prepared ]; then
cat >job.py <<'END'
import os, sys
import numpy
from skimage import data, filters, measure, restoration

for run in range(int(os.environ['SIZE'])):
    seed = 1000 * int(sys.argv[1]) + run
    image = data.binary_blobs(512, rng=seed) + numpy.random.default_rng(seed).normal(0, 0.4, (512, 512))
    smooth = restoration.denoise_tv_chambolle(image, weight=0.5)
    print(len(measure.regionprops(measure.label(smooth > filters.threshold_otsu(smooth)))))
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
