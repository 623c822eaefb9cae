#!/bin/bash
# Job: the system's Node.js, three worker processes by child_process.fork
# Needs: node
set -euo pipefail
export SIZE=$((170 * ${N:-100} / 100))

if [ ! -e prepared ]; then
cat >workers.js <<'END'
const { fork } = require('child_process');

if (process.send) {
    process.on('message', (seed) => {
        let x = seed;
        for (let i = 0, steps = process.env.SIZE * 1e5; i < steps; i++) x = (x * 16807 + 1) % 2147483647;
        process.send([seed, x]);
    });
} else {
    const results = [];
    let next = 0;
    for (let i = 0; i < 3; i++) {
        const worker = fork(__filename);
        const feed = () => (next < 30 ? worker.send(next++) : worker.disconnect());
        worker.on('message', ([seed, x]) => { results[seed] = x; feed(); });
        feed();
    }
    process.on('exit', () => console.log(results.join()));
}
END
touch prepared
fi
[ "${1:-}" != prepare ] || exit 0

node workers.js | md5sum
