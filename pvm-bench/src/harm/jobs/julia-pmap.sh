#!/bin/bash
# Job: Julia, pmap over three workers of Distributed
# Needs: ~/julia/bin/julia
set -euo pipefail
export SIZE=$((40 * ${N:-100} / 100))

if [ ! -e prepared ]; then
cat >sweep.jl <<'END'
using Distributed
addprocs(3)
@everywhere function orbit(seed, steps = parse(Int, ENV["SIZE"]) * 400_000)
    x = seed / 100
    for _ in 1:steps
        x = sin(3x) + 0.1
    end
    x
end
println(pmap(orbit, 1:18))
END
touch prepared
fi
[ "${1:-}" != prepare ] || exit 0

~/julia/bin/julia sweep.jl | md5sum
