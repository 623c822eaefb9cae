# Processes that grow after a move. `scenario.sh` has the helpers.

# Waits until the process $1 has written the line $3 to the file $2. Fails if it exits.
says() { until grep -qx "$3" "$2"; do kill -0 "$1"; sleep 0.05; done; }

# $1 is the program of `growth.c`.
memory() {
    piped job "$1"
    local pid=$! round=1
    grow() { kill -"$1" $pid; says $pid job.out $((++round)); }
    says $pid job.out 1
    # First with a small stack: a large one is copied in another way.
    move $pid node2
    grow USR2
    await runs_on $pid node1
    for node in node2 node3 home; do
        move $pid $node
        grow USR1
    done
    grep '"rebuilt": true' "$here.said"
    mosixctl park $pid
    mosixctl resume $pid
    grow USR1
    kill $pid
    exits 143 wait $pid
}

# At the first SIGUSR1 it exceeds the limits for leaving home. At SIGUSR2 it needs home. At the second SIGUSR1 it checks its children and files.
pool='
import os, resource, signal, socket, sys
def wait(line):
    print(line, flush=True)
    return signal.sigwait(orders)
orders = [signal.SIGUSR1, signal.SIGUSR2]
signal.pthread_sigmask(signal.SIG_BLOCK, orders)
resource.setrlimit(resource.RLIMIT_NOFILE, (4096, 4096))
wait("small")
children = [os.posix_spawn("/bin/sleep", ["sleep", "infinity"], {}) for _ in range(int(sys.argv[1]))]
files = [os.open("/dev/null", os.O_RDONLY) for _ in range(1100)]
if wait("large") == signal.SIGUSR2:
    socket.socket(socket.AF_UNIX).bind("")
    wait("recalled")
for file in files: os.close(file)
for child in children: os.kill(child, signal.SIGTERM)
assert all(os.waitpid(child, 0)[1] == signal.SIGTERM for child in children)
'

# Starts a pool, which gets $1 children on node2, and sets $pid.
large_guest() {
    filed "pool$1" env -C / /usr/bin/python3 -Sc "$pool" "$1" </dev/null
    pid=$!
    says $pid "pool$1" small
    move $pid node2
    kill -USR1 $pid
    says $pid "pool$1" large
}

is_too_large() { mosixctl explain $pid | grep 'cannot move: .* more than 1024 open files'; }
has_children() { [ "$(pgrep -cP $pid)" = "$1" ]; }
finish() { kill -USR1 $pid; wait $pid; }

# The test evicts the guests of node2.
children() {
    large_guest 66
    kill -USR2 $pid
    says $pid pool66 recalled
    await runs_on $pid node1
    await is_too_large
    finish

    large_guest 64
    # A child whose PID another fork has taken gets its stub later, and parking needs them all.
    await has_children 64
    mosixctl park $pid
    exits 1 pgrep -u 4242 sleep
    mosixctl resume node1-1
    mosixctl kill -s USR1 node1-1
    mosixctl wait node1-1

    large_guest 65
    touch evict
    await runs_on $pid node1
    mosixctl checkpoint $pid "$here/saved"
    finish
}
