# New processes and threads of guests. `scenario.sh` has the helpers. $1 is the program of `ids.c`.

# Starts that program as $pid, with its output in the file $1.
forker() {
    "${user[@]}" mkdir -p claims
    filed "$@" </dev/null
    pid=$!
    await test -s "$1"
}

made() { tail -qn 1 "$@" | awk '{ sum += $1 } END { print sum }'; }

# Waits until the program $1 has made $3 more, by its file $2.
makes() {
    local goal=$(($(made "$2") + $3))
    until [ "$(made "$2")" -ge $goal ]; do kill -0 "$1" || { cat "$2"; false; }; sleep 0.1; done
}

finish() {
    touch end
    for pid; do wait "$pid" || { tail -n 3 ./*.out; false; }; done
    sort -k 1,1n -k 2,2n claims/* | awk '$1 == id && $2 < until { print "in use twice: " id; exit 1 } { id = $1; until = $3 }'
    [ "$(cat claims/* | wc -l)" -ge "$(made ./*.out)" ]
}

clash() {
    echo 2000 >/proc/sys/kernel/pid_max
    local all=()
    for node in node2 node3; do
        forker $node.out "$1"
        move $pid $node
        all+=($pid)
    done
    forker home.out "$1"
    makes ${all[0]} node2.out 3000
    makes ${all[1]} node3.out 200
    makes $pid home.out $((100000 - $(made ./*.out)))
    runs_on ${all[0]} node2
    runs_on ${all[1]} node3
    finish ${all[@]} $pid
}

stolen() {
    forker job.out "$1"
    move $pid node2
    touch away
    await test -e alone
    makes $pid job.out 200
    runs_on $pid node2
    move $pid home
    grep '"rebuilt": true' "$here.said"
    finish $pid
}

beyond() {
    forker job.out "$1"
    move $pid node2
    touch away
    await test -e lowered
    echo 20000 >/proc/sys/kernel/ns_last_pid
    await runs_on $pid node1
    makes $pid job.out 200
    finish $pid
}

interrupted() {
    forker job.out "$1" 1000
    for node in node2 node3 node2 home node3 node2 home; do
        move $pid $node
        makes $pid job.out 200
    done
    finish $pid
}

kept() {
    guest '
threads = [first, start()]
child = os.fork() or os._exit(3)
os.waitid(os.P_PID, child, os.WEXITED | os.WNOWAIT)
print(child, *[thread.native_id for thread in threads], flush=True)
step("home")
assert os.wait() == (child, 3 << 8)
assert {int(tid) for tid in os.listdir("/proc/self/task")} == {os.getpid(), *[thread.native_id for thread in threads]}' '
import threading
def start(name="never"):
    thread = threading.Thread(target=step, args=[name], daemon=True)
    return thread.start() or thread
first, short = start(), start("go")'
    await test -s guest.out
    read -r child threads <guest.out
    has_threads() { [ "$(ls /proc/$pid/task | sort)" = "$(printf '%s\n' $pid $threads | sort)" ]; }
    await has_threads
    await grep -q '^State:.Z' /proc/$child/status
    move $pid node3
    move $pid home
    grep '"rebuilt": true' "$here.said"
    touch home
    wait $pid || { cat guest.out; false; }
}
