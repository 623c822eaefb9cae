//! Ordinary jobs. Each takes about a second of a CPU for `$N` = 100, and has a folder of its own.

/// One kind of job.
#[derive(Debug, Clone, Copy)]
pub struct Kind {
    /// Its name on the command line.
    pub name: &'static str,
    /// Programs that must be installed.
    pub needs: &'static [&'static str],
    /// A line of the shell that makes what the job needs. Not timed.
    pub prepare: &'static str,
    /// What is timed.
    pub run: &'static str,
    /// A server that all jobs of this kind use, in a folder beside theirs. It is stopped at the end.
    pub server: &'static str,
}

const fn kind(name: &'static str, needs: &'static [&'static str], prepare: &'static str, run: &'static str) -> Kind {
    Kind { name, needs, prepare, run, server: "" }
}

/// Jobs of 200 MiB, for slow links; they take three times as long. The first reads its memory, the second keeps rewriting it.
pub(super) const LARGE_KINDS: [Kind; 2] = [
    kind("large", &["python3"], LARGE_JOB, "exec $PYTHON job.py read"),
    kind("large-writes", &["python3"], LARGE_JOB, "exec $PYTHON job.py write"),
];

const LARGE_JOB: &str = "cat >job.py <<'END'
import os, sys
memory, writes = bytearray(os.urandom(1 << 20)) * 200, sys.argv[1] == 'write'
for round in range(int(os.environ['N']) * 3):
    for at in range(0, len(memory), 4096):
        memory[at if writes else 0] = (memory[at] + 1) % 256
END";

/// The basic ones.
pub const KINDS: [Kind; 14] = [
    kind("loop", &["awk"], "", "exec awk -v n=$((N * 170000)) 'BEGIN { for (i = 0; i < n; i++) s += i % 7 }'"),
    kind(
        "progress",
        &["awk"],
        "",
        "awk -v n=$((N * 20)) 'BEGIN { for (i = 1; i <= n; i++) { for (k = 0; k < 8000; k++) s += k % 7; print i \" of \" n; fflush() } }' | cat >progress",
    ),
    kind(
        "log",
        &["awk"],
        "",
        "exec awk -v n=$((N * 400)) 'BEGIN { for (i = 1; i <= n; i++) { for (k = 0; k < 500; k++) s += k % 7; print \"step\", i, s; fflush() } }' >>log",
    ),
    kind(
        "pipeline",
        &["awk", "sort", "gzip"],
        "awk -v n=$((N * 8000)) 'BEGIN { srand(1); for (i = 0; i < n; i++) print int(rand() * 1e9), int(rand() * 1e9), \"some words\" }' >data",
        "LC_ALL=C sort data | gzip >sorted.gz",
    ),
    kind(
        "pool",
        &["python3"],
        "cat >job.py <<'END'
import os
from multiprocessing import Pool

def work(n):
    return sum(i * i % 7 for i in range(n))

if __name__ == '__main__':
    with Pool(2) as pool:
        print(sum(pool.map(work, [100000] * int(os.environ['N']))))
END",
        "exec $PYTHON job.py",
    ),
    kind(
        "read",
        &["python3"],
        "mkdir files; i=0; while [ $i -lt 1000 ]; do printf '%04000d' $i >files/$i; i=$((i + 1)); done
cat >job.py <<'END'
import hashlib, os
for round in range(int(os.environ['N']) // 5):
    for name in os.listdir('files'):
        with open('files/' + name, 'rb') as file:
            hashlib.sha256(file.read() * 6).hexdigest()
END",
        "exec $PYTHON job.py",
    ),
    kind(
        "write",
        &["python3"],
        "mkdir files; cat >job.py <<'END'
import hashlib, os
for number in range(int(os.environ['N']) * 40):
    digest = hashlib.sha256(b'%d' % number * 40000).hexdigest()
    with open('files/%d' % number, 'w') as file:
        file.write(digest * 64)
END",
        "exec $PYTHON job.py",
    ),
    kind(
        "sqlite",
        &["python3"],
        "cat >fill.py <<'END'
import sqlite3
db = sqlite3.connect('jobs.db')
db.execute('create table jobs (number integer, text text)')
db.executemany('insert into jobs values (?, ?)', ((i * 7919 % 100003, 'x' * 50) for i in range(20000)))
db.commit()
END
cat >job.py <<'END'
import os, sqlite3
db = sqlite3.connect('jobs.db', isolation_level=None)
db.execute('pragma cache_size = 10')
db.execute('begin immediate')
for i in range(int(os.environ['N']) * 3):
    db.execute('select sum(number * number % 7) from jobs where text like ?', ('%%%d' % i,)).fetchone()
    db.execute('update jobs set number = number + 1 where rowid = ?', (i + 1,))
db.execute('commit')
END
$PYTHON fill.py",
        "exec $PYTHON job.py",
    ),
    kind(
        "git",
        &["git"],
        "git init -q . && git config user.name job && git config user.email job@localhost",
        "i=0; while [ $i -lt $((N * 3 / 4)) ]; do echo $i >file$i; git add file$i; git commit -qm $i; i=$((i + 1)); done",
    ),
    kind(
        "untar",
        &["tar", "xz", "awk"],
        "mkdir tree; awk -v n=$((N * 10)) 'BEGIN { srand(1); for (i = 0; i < n; i++) { for (k = 0; k < 4000; k++) printf \"%d \", rand() * 1e6 >(\"tree/\" i); close(\"tree/\" i) } }'
tar -cf - tree | xz -0 >tree.txz; rm -r tree",
        "exec tar -xJf tree.txz",
    ),
    Kind {
        server: "exec redis-server --port 7901 --save '' --appendonly no",
        ..kind("redis", &["redis-server", "redis-benchmark"], "", "exec redis-benchmark -p 7901 -c 1 -t set -n $((N * 200))")
    },
    kind(
        "socket",
        &["python3"],
        "cat >job.py <<'END'
import os, socket
ours, theirs = socket.socketpair()
count = int(os.environ['N']) * 300
if os.fork():
    for _ in range(count):
        ours.send(b'x' * 64)
        ours.recv(64)
        sum(range(400))
    os.wait()
else:
    for _ in range(count):
        theirs.recv(64)
        sum(range(400))
        theirs.send(b'y' * 64)
    os._exit(0)
END",
        "exec $PYTHON job.py",
    ),
    kind("shell", &["expr"], "", "i=0; while [ $i -lt $((N * 4)) ]; do /bin/true; expr $i + 1 >/dev/null; i=$((i + 1)); done"),
    kind(
        "compile",
        &["gcc", "awk"],
        "awk -v n=$((N * 3 / 2)) 'BEGIN { for (i = 0; i < n; i++) printf \"int f%d(int *a, int n) { int s = 0; for (int i = 0; i < n; i++) { s += a[i] * %d; if (s > %d) s ^= a[(i * %d) %% n]; } return s; }\\n\", i, i + 3, i * 100, i + 1 }' >job.c",
        "exec gcc -O2 -c job.c -o job.o",
    ),
];
