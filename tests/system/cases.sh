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
    # Any fork at home can take the ID that a thread needs, and keep it for a while. No other refusal is repeated.
    until grep '"rebuilt": true' "$here.said"; do
        mosixctl explain $pid | cat - "$here.said" | grep 'cannot recreate its thread.*File exists'
        sleep 1
        move $pid home
    done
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
    await exits 1 pgrep -s $pid
    mosixctl --json restore --own-pids "$here/saved" >"$here/restored" &
    pid=$!
    until [ -s "$here/restored" ]; do kill -0 $pid; sleep 0.05; done
}

fail() {
    { set +x; } 2>/dev/null
    echo "the case $*"
    exit 1
}

# Waits until all siblings are ready.
meet() {
    touch "$here/met"
    for copy in $(seq $copies); do await test -e "$top/$copy/met"; done
}

# Leaves the output of a run by the way $1 in the file $1.
run() {
    install -d -o 4242 work
    cd work
    filed "$here/$1" setsid "$top/program" </dev/null
    local pid=$! deadline=$((SECONDS + 40))
    until [ -e ready ]; do
        kill -0 $pid || fail "exited before it created ready: $(tail -n 3 "$here/$1")"
        ((SECONDS < deadline)) || fail "does not create ready: $(tail -n 3 "$here/$1")"
        sleep 0.05
    done
    [ "$1" = nothing ] || meet
    "by_$1"
    touch go
    wait $pid || fail "exited with $? after $1: $(tail -n 3 "$here/$1")"
    cd "$here"
    # A sibling that resumes meanwhile would put back what is missing in their common directory.
    [ "$1" != nothing ] || rm -r work
}

build() {
    case $2:$1 in
        glibc:*.c) gcc -O1 -pthread -o program "$1" -lm ;;
        static:*) gcc -O1 -pthread -static -o program "$1" -lm ;;
        musl:*) musl-gcc -O1 -pthread -o program "$1" -lm ;;
        go:*) GOCACHE=$top/../go-cache CGO_ENABLED=0 go build -o program "$1" ;;
        *)
            [[ $(head -n 1 "$1") = '#!'*[!$'\r'] ]] || fail 'needs a first line with #!, and Unix line ends'
            install "$1" program
            ;;
    esac
}

# compare CASE WAY BUILD COPIES
compare() {
    local top=$here copies=$4 siblings=()
    build "$1" "$3"
    run nothing
    mv nothing expected
    [ -s expected ] || fail 'prints nothing, so it proves nothing'
    for copy in $(seq $copies); do
        install -d -o 4242 $copy
        (cd $copy; here=$PWD; run "$2") &
        siblings+=($!)
    done
    for sibling in "${siblings[@]}"; do wait $sibling; done
    for copy in $(seq $copies); do
        if ! cmp expected "$copy/$2"; then
            run nothing
            diff expected nothing || fail 'differs between two unmoved runs'
            diff expected "$copy/$2" || fail "notices the $2"
        fi
    done
}
