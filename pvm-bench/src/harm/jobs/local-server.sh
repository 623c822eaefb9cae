#!/bin/bash
# Job: three Python programs that compute, then report to a server on localhost (as to a database or to MLflow)
# Needs: python3
set -euo pipefail
export SIZE=$((24000 * ${N:-100} / 100))

if [ ! -e prepared ]; then
cat >collector.py <<'END'
import pathlib, socket

server = socket.create_server(('127.0.0.1', 0))
pathlib.Path('port').write_text(str(server.getsockname()[1]))
print(sorted(server.accept()[0].recv(100) for _ in range(3)))
END
cat >report.py <<'END'
import os, pathlib, socket, sys

def walk(seed, steps=int(os.environ['SIZE']) * 1000):
    x = seed
    for _ in range(steps):
        x = (x * 1103515245 + 12345) % 2147483648
    return x

value = walk(int(sys.argv[1]))
socket.create_connection(('127.0.0.1', int(pathlib.Path('port').read_text()))).sendall(b'%d' % value)
END
touch prepared
fi
[ "${1:-}" != prepare ] || exit 0

python3 collector.py >results &
server=$!
trap 'kill $server 2>/dev/null || true' EXIT
until [ -s port ]; do sleep 0.1; done
pids=()
for i in 1 2 3; do
    python3 report.py $i &
    pids+=($!)
done
for pid in "${pids[@]}"; do wait "$pid"; done
wait $server
md5sum <results
