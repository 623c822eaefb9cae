#!/bin/bash
# Job: three encodings to H.264 in MP4 by ffmpeg
# Needs: ffmpeg
set -euo pipefail
export SIZE=$((8 * ${N:-100} / 100))

if [ ! -e prepared ]; then
ffmpeg -nostdin -v error -f lavfi -i testsrc2=s=640x360:d=$SIZE -c:v mpeg4 -q:v 3 source.avi
touch prepared
fi
[ "${1:-}" != prepare ] || exit 0

pids=()
for i in 1 2 3; do
    ffmpeg -nostdin -y -v error -i source.avi -c:v libx264 -threads 2 -crf 2$i out$i.mp4 &
    pids+=($!)
done
for pid in "${pids[@]}"; do wait "$pid"; done
cat out[123].mp4 | md5sum
