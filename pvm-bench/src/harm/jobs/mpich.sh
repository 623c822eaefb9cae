#!/bin/bash
# Job: a Monte Carlo program on three ranks that hardly talk, by mpirun of MPICH
# Needs: mpicc.mpich mpirun.mpich
set -euo pipefail
export SIZE=$((1500 * ${N:-100} / 100))

if [ ! -e prepared ]; then
cat >circle.c <<'END'
#include <mpi.h>
#include <stdio.h>
#include <stdlib.h>

int main(int argc, char **argv) {
    int rank;
    long hits = 0, all;
    MPI_Init(&argc, &argv);
    MPI_Comm_rank(MPI_COMM_WORLD, &rank);
    srand48(rank);
    for (long i = atol(getenv("SIZE")) * 100000; i > 0; i--) {
        double x = drand48(), y = drand48();
        hits += x * x + y * y < 1;
    }
    MPI_Reduce(&hits, &all, 1, MPI_LONG, MPI_SUM, 0, MPI_COMM_WORLD);
    if (rank == 0) printf("%ld\n", all);
    return MPI_Finalize();
}
END
mpicc.mpich -O2 circle.c -o circle
touch prepared
fi
[ "${1:-}" != prepare ] || exit 0

mpirun.mpich -n 3 ./circle | md5sum
