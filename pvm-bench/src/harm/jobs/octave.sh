#!/bin/bash
# Job: GNU Octave, three scripts that iterate a map
# Needs: octave-cli
set -euo pipefail
export SIZE=$((9 * ${N:-100} / 100))

if [ ! -e prepared ]; then
cat >orbit.m <<'END'
x = str2double(argv(){1}) / 10;
for step = 1:str2double(getenv('SIZE')) * 100000
  x = sin(3 * x) + 0.1;
end
printf('%.15g\n', x);
END
touch prepared
fi
[ "${1:-}" != prepare ] || exit 0

pids=()
for i in 1 2 3; do
    octave-cli --no-history orbit.m $i >out$i &
    pids+=($!)
done
for pid in "${pids[@]}"; do wait "$pid"; done
cat out1 out2 out3 | md5sum
