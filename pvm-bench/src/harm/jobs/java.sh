#!/bin/bash
# Job: three Java programs
# Needs: java javac
set -euo pipefail
export SIZE=$((20 * ${N:-100} / 100))

if [ ! -e prepared ]; then
cat >Sorts.java <<'END'
import java.util.*;

public class Sorts {
    public static void main(String[] args) {
        Random random = new Random(Long.parseLong(args[0]));
        long sum = 0;
        for (int round = 0; round < Integer.parseInt(System.getenv("SIZE")); round++) {
            TreeMap<Integer, String> map = new TreeMap<>();
            for (int i = 0; i < 100000; i++) map.put(random.nextInt(), "v" + i);
            sum = sum * 31 + map.firstKey() + map.lastEntry().getValue().hashCode();
        }
        System.out.println(sum);
    }
}
END
javac Sorts.java
touch prepared
fi
[ "${1:-}" != prepare ] || exit 0

pids=()
for i in 1 2 3; do
    java Sorts $i >out$i &
    pids+=($!)
done
for pid in "${pids[@]}"; do wait "$pid"; done
cat out1 out2 out3 | md5sum
