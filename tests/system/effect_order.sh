# The scenario of `effect_order.rs`. `scenario.sh` has the helpers.
trap 'cat order.out' ERR
set -E

pairs() {
    cp "$1" order.py
    filed order.out python3 order.py "$2" "$3" </dev/null
    pid=$!
    await test -s guest.pid
    move "$(cat guest.pid)" node2
    touch go
    creates done
    runs_on "$(cat guest.pid)" node2
    touch end
    wait $pid
}
