#!/bin/bash
# Job: three Python programs, each typed into a shell in a window of tmux
# Needs: tmux python3
set -euo pipefail
export SIZE=$((24000 * ${N:-100} / 100))

if [ ! -e prepared ]; then
cat >walk.py <<'END'
import os, sys

def walk(seed, steps=int(os.environ['SIZE']) * 1000):
    x = seed
    for _ in range(steps):
        x = (x * 1103515245 + 12345) % 2147483648
    return x

print(walk(int(sys.argv[1])))
END
touch prepared
fi
[ "${1:-}" != prepare ] || exit 0

t() { tmux -L "job$$" "$@"; }
t new-session -d -s work bash
for i in 1 2 3; do
    t new-window -t work:$i bash
    t send-keys -t work:$i "python3 walk.py $i; touch done$i" Enter
done
until [ -e done1 ] && [ -e done2 ] && [ -e done3 ]; do sleep 0.5; done
sleep 0.2
for i in 1 2 3; do t capture-pane -p -t work:$i | grep -x '[0-9][0-9]*' || true; done >results
t kill-server
md5sum <results
