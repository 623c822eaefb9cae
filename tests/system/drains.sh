# Drains. A function NAME_after runs after the reboot that follows NAME. `scenario.sh` has the helpers.

on_disk() {
    install -d -m 777 -o 4242 "$1/run"
    cd "$1/run"
    "$2"
}

until_end='until [ -e end ]; do sleep 0.2; done'
detached() { setsid -f "$@" </dev/null >/dev/null 2>&1; }
parked() { [ "$(mosixctl jobs | grep -cE ' parked +node1')" = "$1" ]; }
running() { [ "$(mosixctl jobs | grep -cE ' running +node1')" = "$1" ]; }
terminals() { "${user[@]}" tmux -S "$here/tmux" "$@" </dev/null; }
# Types lines into a new interactive shell.
typed() {
    terminals new -d -s "$1" "exec $2"
    for line in "${@:3}"; do terminals send -t "$1" "$line" Enter; done
}

# Drains twice, so that the jobs also resume within one boot, and are saved from their keepers.
drain_jobs() {
    mosixctl node drain --all
    parked "$1"
    mosixctl node open
    await running "$1"
    mosixctl node drain --all
    parked "$1"
}

finish() {
    await exits 1 listed '(parked|moving) +node1'
    touch end
    for name; do await test -e "$name.done"; done
    exits 1 cat ./*.failed
}

# Two users add to a number under a lock.
adders() {
    install -m 666 <(echo 0) sum
    detached "${user[@]}" flock lock sh -c "read n <sum; echo \$\$ >pid; $until_end; echo \$((n + 1)) >sum; touch first.done"
    await test -s pid
    detached "${stranger[@]}" flock lock sh -c 'read n <sum; echo $((n + 10)) >sum; touch second.done'
    await grep -- "-> .*:$(stat -c %i lock) " /proc/locks
}

locks() {
    adders
    refused 'waits for the lock' mosixctl park "$(cat pid)"
    # It has the name of a launcher, a parent that keeps its PID in use, and a temporary directory.
    cp /bin/dash screen
    filed log ./screen -c 'dir=$(mktemp -d "/tmp/été 1.XXXXXX"); echo "$dir" >name
        while kill -0 $(cat pid); do sleep 0.2; done; test -e first.done && rmdir "$dir" && touch waiter.done'
    await test -s name
    drain_jobs 3
    cp name temporary
}

locks_after() {
    finish first second waiter
    grep -x 11 sum
}

links() {
    for kind in tcp unix fifo; do
        # Root's process is a job only because of its connection.
        detached $([ $kind = tcp ] || echo "${user[@]}") python3 ../jobs.py reader $kind
        await test -e reader-$kind.listens
        detached "${user[@]}" python3 ../jobs.py writer $kind
        await test -e reader-$kind.up
    done
    refused 'network connection' mosixctl park "$(pgrep -f 'writer tcp')"
    drain_jobs 6
}

links_after() { finish {reader,writer}-{tcp,unix,fifo}; }

servers() {
    typed notebook 'bash --norc' 'python3 ../jobs.py notebook'
    for name in a b; do
        detached "${user[@]}" python3 ../jobs.py database $name
        await test -e database-$name.up
    done
    await test -e notebook.up
    refused 'shares the mapped file' mosixctl park "$(pgrep -f 'database a')"
    drain_jobs 3
    exits 1 listed 'bash --norc'
}

servers_after() { finish notebook database-a database-b; }

# Its named semaphores and the directory of its socket are deleted as by a boot.
pool() {
    detached setpriv --reuid 4246 --regid 4246 --clear-groups python3 ../jobs.py pool
    await test -e pool.up
    drain_jobs 1
    # Even with -ignore_readdir_race, find fails if another test removes a directory meanwhile.
    find /dev/shm /tmp -maxdepth 1 -user 4246 >temporary || true
    grep sem temporary
}

pool_after() { finish pool; }

shells() {
    echo "touch \$1.up; $until_end; echo \$1" >step
    typed idle 'bash --norc'
    typed loop 'bash --norc' 'for n in 1 2 3; do sh step $n; done >rounds; touch loop.done; (exit 7)'
    typed waits 'zsh -f' 'zsh -f' 'sh step waits & wait; touch waits.done'
    typed ahead 'bash --norc' 'sh step ahead'
    typed list dash 'sh step list && touch list.done'
    for name in 1 waits ahead list; do await test -e $name.up; done
    terminals send -t ahead 'touch ahead.done' Enter
    drain_jobs 4
}

shells_after() {
    finish loop waits ahead list
    cmp rounds <(seq 3)
    await running 0
    listed 'exit 7 .*sh step 1'
}

# Without a reboot the user goes on working in a saved shell, which its keeper checks once a second.
reopened() {
    typed shell 'bash --norc' "value=42; touch up; $until_end; touch loop.done"
    await test -e up
    mosixctl node drain --all
    mosixctl node open
    finish loop
    exits 124 timeout 3 mosixctl wait node1-1
    typed waiter 'bash --norc' 'mosixctl wait node1-1; true'
    await pgrep -f '^mosixctl wait'
    refused 'further commands' mosixctl node drain --all --dry-run
    terminals send -t shell 'exit $value' Enter
    exits 42 mosixctl wait node1-1
}

stuck() {
    adders
    detached setpriv --reuid 4244 --regid 4244 --clear-groups sh -c "touch other.up; $until_end; touch other.done"
    await test -e other.up
    filed input sleep 600
    await test -e input
    mosixctl node drain --all
    mv input elsewhere
    mosixctl node open
    await listed 'node1-3 .*running'
    await listed 'node1-2: it may depend on job node1-4'
    refused 'may depend on job node1-4' mosixctl resume node1-1
    mosixctl resume --force node1-1
    await parked 1
    mosixctl kill -s KILL node1-4
    finish first second other
    grep -x 11 sum
}

# The nodes share all directories, except for a disk that this function mounts.
writable() {
    # A drain gives its search up after a time that a cold disk cache exceeds. It skips read-only mounts.
    mount --rbind -o ro /usr /usr
    setpriv --reuid 4245 --regid 4245 --clear-groups find / -xdev -path /usr -prune -o -type d -perm -2 -prune 2>/dev/null >&2 || true
    mkdir ../disk
    mount -t tmpfs -o mode=755 scratch ../disk
    install -d -o 4245 ../disk/results
    detached setpriv --reuid 4245 --regid 4245 --clear-groups env -i -C / sleep 600
    await pgrep -u 4245 sleep
    mosixctl node drain --all | tee report
    grep 'is parked .*does not share .*disk/results' report
    mosixctl node open
    await running 1
    umount ../disk
    mosixctl node drain --all | tee report
    grep 'is handed over to node2' report
    mosixctl kill node1-1
    exits 143 mosixctl wait node1-1
}

# The test kills the daemon during the drain or the resumption, and creates `repaired` afterwards.
faulty() {
    rm -f ./*
    adders
    mosixctl node drain --all && mosixctl node open || true
    await test -e "$here/repaired"
    mosixctl node open
    finish first second
    grep -x 11 sum
    await exits 1 pgrep 'flock|mosix-keeper'
}

# The daemon is the last release's until the test creates `continue`.
across_releases() {
    filed out perl -e "$counter"
    grows out
    mosixctl node drain --all --park
    parked 1
    touch saved
    await test -e continue
    mosixctl node open
    await running 1
    mosixctl kill -USR1 node1-1
    exits 7 mosixctl wait node1-1
    counted out
}
