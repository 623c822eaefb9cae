#!/bin/bash
# Job: Matplotlib, three programs that write the frames of a film as PNG files
# Needs: ~/venv/bin/python
set -euo pipefail
export SIZE=$((18 * ${N:-100} / 100))

if [ ! -e prepared ]; then
cat >job.py <<'END'
import hashlib, os, sys
import matplotlib.pyplot as pyplot
import numpy

x, y = numpy.meshgrid(*[numpy.linspace(-3, 3, 200)] * 2)
for frame in range(int(os.environ['SIZE'])):
    figure, axes = pyplot.subplots()
    figure.colorbar(axes.contourf(x, y, numpy.sin(x * y + frame / 10) * int(sys.argv[1]), 30))
    name = f'frame{sys.argv[1]}-{frame}.png'
    figure.savefig(name)
    pyplot.close(figure)
    print(hashlib.md5(open(name, 'rb').read()).hexdigest())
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
