# Runs one case of tests/cases/. `scenario.sh` has the helpers.
# Each function by_WAY takes the process $pid through that way, and fails unless it has gone there.

by_nothing() { true; }

by_move() {
    move $pid node2
    await runs_on $pid node2
}

by_hop() {
    by_move
    move $pid node3
    await runs_on $pid node3
}

by_rebuild() {
    by_move
    move $pid home
    grep '"rebuilt": true' "$here.said"
}

by_park() {
    mosixctl park $pid
    listed 'parked +node1'
    mosixctl resume $pid
}

by_checkpoint() {
    mosixctl checkpoint $pid "$here/saved"
    kill -KILL -- -$pid
    exits 137 wait $pid
    await exits 1 pgrep -u 4242
    mosixctl restore --own-pids "$here/saved" &
    pid=$!
}

# Leaves the output and the exit status of a run by the way $1 in the file $1.
run() {
    install -d -o 4242 work
    cd work
    filed "$here/$1" setsid "$here/program" </dev/null
    local pid=$! status=0
    until [ -e ready ]; do
        kill -0 $pid || { cat "$here/$1"; false; }
        sleep 0.05
    done
    "by_$1"
    touch go
    wait $pid || status=$?
    cd "$here"
    rm -r work
    echo "exit status $status" >>"$1"
}

compare() {
    if [[ $1 = *.c ]]; then gcc -O1 -pthread -o program "$1"; else install "$1" program; fi
    run nothing
    cat nothing
    # A case that fails by itself, or prints nothing, proves nothing.
    grep -x 'exit status 0' nothing
    longer nothing 1
    run "$2"
    diff nothing "$2"
}
