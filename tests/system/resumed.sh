# Jobs that have resumed. `scenario.sh` has the helpers.

plans() { mosixctl --json checkpoint | grep "$@" >/dev/null; }
is_saved() { plans '"number"'; }

# Starts an orphan, which leaves no stand-in. Its PID is free on all nodes.
orphan() {
    echo 20000 >/proc/sys/kernel/ns_last_pid
    pid=$("${user[@]}" setsid env -C / sleep 600 </dev/null >/dev/null 2>&1 & echo $!)
    await grep -x sleep "/proc/$pid/comm"
}

protected() {
    orphan
    mosixctl checkpoint "$pid" "$1" --every 10min --keep 3 --restart --copy-to node2
    mosixctl park "$pid"
    exits 1 plans sleep
    mosixctl resume node1-1
    await is_saved

    mosixctl node drain --all --park
    touch drained
    await test -e restarted
    exits 1 plans sleep
    exits 1 pgrep -u 4242
    mosixctl node open
    await is_saved

    mosixctl handover node1-1 node2
    exits 1 plans sleep
    touch handed-over
    await test -e checked
    mosixctl park node1-1
    mosixctl handover node1-1 node1
    await is_saved
    for setting in '"keep": 3' '"restart": true' '"copy_to": "node2"' "$1.node1"; do plans -F "$setting"; done
    [ "$(pgrep -cu 4242)" = 1 ]
    mosixctl kill node1-1
}
