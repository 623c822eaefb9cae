#!/bin/bash
# Job: three Python programs that compress by libzstd; node2 has a file of the same size with other code, as after a security update
# Needs: python3
# Changed on node2: /usr/lib/x86_64-linux-gnu/libzstd.so.1 updated
set -euo pipefail
export SIZE=$((10 * ${N:-100} / 100))

if [ ! -e prepared ]; then
cat >pack.py <<'END'
import ctypes, os, random, sys, zlib

zstd = ctypes.CDLL('libzstd.so.1')
random.seed(sys.argv[1])
text = ' '.join(str(random.randrange(10 ** 4)) for _ in range(100000)).encode()
packed = ctypes.create_string_buffer(len(text))
for _ in range(int(os.environ['SIZE'])):
    length = zstd.ZSTD_compress(packed, len(text), text, len(text), 19)
    print(zlib.crc32(packed.raw[:length]))
END
touch prepared
fi
[ "${1:-}" != prepare ] || exit 0

pids=()
for i in 1 2 3; do
    LD_PRELOAD=libzstd.so.1 python3 pack.py $i >out$i &
    pids+=($!)
done
for pid in "${pids[@]}"; do wait "$pid"; done
cat out1 out2 out3 | md5sum
