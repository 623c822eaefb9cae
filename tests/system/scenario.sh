# The start of each scenario script. It runs as root on node1, in a directory that only node1 has.
set -euxo pipefail
user=(setpriv --reuid 4242 --regid 4242 --clear-groups)
stranger=(setpriv --reuid 4243 --regid 4243 --clear-groups)
chown 4242 .
here=$PWD
# Prints the numbers from 1 until SIGUSR1, then the last one again, and exits with 7.
counter='$| = 1; $SIG{USR1} = sub { $end = 1 }; until ($end) { print ++$n, "\n"; select undef, undef, undef, 0.01 } print "$n\n"; exit 7'

await() { until "$@"; do sleep 0.05; done 2>/dev/null; }
longer() { [ "$(wc -l <"$1")" -gt "$2" ]; }
grows() { await test -s "$1"; await longer "$1" "$(wc -l <"$1")"; }
counted() { cmp <(head -n -1 "$1") <(seq "$(tail -n 1 "$1")"); }
exits() { local status=0; "${@:2}" || status=$?; [ $status = "$1" ]; }
refused() { exits 1 "${@:2}" >"$here.said" 2>&1; cat "$here.said"; grep -q -- "$1" "$here.said"; }
# mosixctl itself repeats a move after transient failures.
move() { mosixctl --json migrate "$@" 2>&1 | tee "$here.said"; }
listed() { mosixctl jobs | grep -E "$1"; }

# Whether the process runs on this node.
runs_on() { mosixctl --json explain "$1" | grep "\"node\": \"$2\"" >/dev/null; }

# Starts a job of the user in the root directory. Its standard streams are pipes to processes of root.
piped() {
    exec 8> >(cat >"$here/$1.out") 9> >(cat >"$here/$1.err")
    "${user[@]}" env -C / "${@:2}" <&0 >&8 2>&9 8>&- 9>&- &
    exec 8>&- 9>&-
}

# Starts a job of the user here, with its output in a file.
filed() {
    "${user[@]}" sh -c 'exec "$@" >"$0" 2>&1' "$@" &
}

# Starts Python code of the user as $pid in a session of its own. It runs $1, waits for the file `go`, and runs $2. `step(NAME)` waits for a file.
python_job() {
    rm -rf ready go
    filed guest.out setsid python3 -c "
import os, signal, subprocess, time
def step(name):
    while not os.path.exists(name): time.sleep(0.01)
$1
os.mkdir('ready'), step('go')
$2" </dev/null
    pid=$!
    creates ready
}

# The same for code $1 that runs on node2, after the optional $2 at home.
guest() {
    python_job "${2-}" "$1"
    move $pid node2
    touch go
}

# Waits for a file that $pid creates.
creates() { until [ -e "$1" ]; do kill -0 $pid; sleep 0.05; done; }
