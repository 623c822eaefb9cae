#!/bin/bash
# Job: three runs of LAMMPS with one rank each, without mpirun
# Needs: lmp
set -euo pipefail
export SIZE=$((650 * ${N:-100} / 100))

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

pids=()
for i in 1 2 3; do
    # Open MPI 4.1 fails if two processes create its session directory at the same moment.
    mkdir -p tmp$i
    TMPDIR=$PWD/tmp$i lmp -in melt.in -log log$i -var seed $i -var steps $SIZE >out$i &
    pids+=($!)
done
for pid in "${pids[@]}"; do wait "$pid"; done
grep -h '^energy' out[123] | md5sum
