#!/bin/bash
# Job: SymPy, three programs that integrate
# Needs: ~/venv/bin/python
set -euo pipefail
export SIZE=$((14 * ${N:-100} / 100))

if [ ! -e prepared ]; then
cat >job.py <<'END'
import os, sys
import sympy

x = sympy.Symbol('x')
for run in range(int(os.environ['SIZE'])):
    print(sympy.integrate(x ** 2 * sympy.exp(int(sys.argv[1]) * x) * sympy.sin((run + 1) * x), x))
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
