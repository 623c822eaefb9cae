#!/bin/bash
# Job: LAMMPS on three ranks, by mpirun of Open MPI
# Needs: lmp mpirun.openmpi
set -euo pipefail
export SIZE=$((1400 * ${N:-100} / 100))

if [ ! -e prepared ]; then
cat >melt.in <<'END'
units lj
lattice fcc 0.8442
region box block 0 12 0 12 0 12
create_box 1 box
create_atoms 1 box
mass 1 1.0
velocity all create 3.0 ${seed} loop geom
pair_style lj/cut 2.5
pair_coeff 1 1 1.0 1.0 2.5
fix 1 all nve
thermo 100
run ${steps}
print "energy $(etotal:%.8f)"
END
touch prepared
fi
[ "${1:-}" != prepare ] || exit 0

mpirun.openmpi --oversubscribe -n 3 lmp -in melt.in -var seed 1 -var steps $SIZE >log
grep '^energy' log | md5sum
