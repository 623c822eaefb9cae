#!/bin/bash
# Job: GROMACS, three simulations of water
# Needs: gmx
set -euo pipefail
export SIZE=$((350 * ${N:-100} / 100))

if [ ! -e prepared ]; then
cat >water.top <<'END'
#include "oplsaa.ff/forcefield.itp"
#include "oplsaa.ff/spce.itp"
[ system ]
water
[ molecules ]
END
gmx -quiet solvate -cs spc216 -box 3.72412 3.72412 3.72412 -o water.gro -p water.top >/dev/null 2>&1
for i in 1 2 3; do
    printf '%s\n' "nsteps = $SIZE" 'dt = 0.002' 'coulombtype = PME' 'gen-vel = yes' "gen-seed = $i" >run$i.mdp
    gmx -quiet grompp -f run$i.mdp -c water.gro -p water.top -o run$i.tpr -maxwarn 2 >/dev/null 2>&1
done
touch prepared
fi
[ "${1:-}" != prepare ] || exit 0

pids=()
for i in 1 2 3; do
    gmx -quiet mdrun -nt 1 -reprod -deffnm run$i 2>out$i &
    pids+=($!)
done
for pid in "${pids[@]}"; do wait "$pid"; done
cat run[123].gro | md5sum
