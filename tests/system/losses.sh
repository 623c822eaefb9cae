# Jobs whose holder the test unplugs. `scenario.sh` has the helpers.

# Writes a line to its standard error before its move, and one after it.
writer='$SIG{USR1} = sub { warn "away\n" }; warn "home\n"; sleep 1 while 1'

send_away() {
    await grep -x home "$2"
    move "$1" node2
    kill -USR1 "$1"
    await grep -x away "$2"
}

is_told() {
    exits 137 wait "$1"
    await grep "^mosix: perl (process $1 on node2) is lost, and its output may be incomplete" "$2"
    diff <(cut -d: -f1 "$2") <(printf '%s\n' home away mosix)
}

has_event() { mosixctl events | grep "process $1 is lost: perl of user .*4242.*node2"; }

losses() {
    piped pipe perl -e "$writer"
    local to_pipe=$!
    send_away $to_pipe pipe.err

    filed private perl -e "$writer"
    local to_private=$!
    send_away $to_private private

    exec 7>shared
    "${user[@]}" perl -e "$writer" 2>&7 7>&- &
    local to_shared=$!
    send_away $to_shared shared

    exec 6> >(await test -e read; cat >/dev/null)
    "${user[@]}" perl -e 'open F, ">started"; close F; print STDERR "x" x 4096 while 1' 2>&6 6>&- &
    local to_full_pipe=$!
    await test -e started
    move $to_full_pipe node2

    touch away
    is_told $to_pipe pipe.err
    is_told $to_private private
    is_told $to_shared shared
    echo next >&7
    [ "$(sed -n 4p shared)" = next ]
    exits 137 wait $to_full_pipe
    await has_event $to_full_pipe
    touch read
}
