# Users who start jobs and leave. `scenario.sh` has the helpers.
as() { "${user[@]}" env HOME="$here" TMPDIR="$here" "$@"; }
pid_of() { mosixctl --json jobs "$1" | sed -n 's/.*"pid": \([0-9]*\).*/\1/p'; }

detached() {
    local job=$(umask 027; ulimit -n 77; as env GREETING=$'a b\xff' nice -n 3 setsid mosixctl run --detach -- \
        sh -c 'echo "$GREETING" $(id -u) $(id -G) $(umask) $(ulimit -n) $(nice) $PWD; echo warned >/dev/stderr; exec perl -e "$0"' "$counter")
    await eval "as mosixctl logs $job | grep -x 3"
    [ "$(as mosixctl logs $job | head -n 1)" = $'a b\xff'" 4242 4242 0027 77 3 $here" ]
    as mosixctl migrate $job node2
    refused 'belongs to user 4242' "${stranger[@]}" mosixctl kill $job
    as mosixctl park $job
    "${stranger[@]}" mosixctl jobs --all >all
    grep -E "^ *$job +4242 +parked .* sh *$" all
    "${stranger[@]}" mosixctl top --once | grep -E "4242 +sh \(job $job\).* parked"
    as mosixctl resume $job
    as mosixctl kill -s USR1 $job
    exits 7 as mosixctl wait $job
    as mosixctl logs $job 2>err | tail -n +2 >out
    counted out
    grep -x warned err

    refused 'cannot start absent in' as mosixctl run --detach absent
    refused 'sandbox' as setpriv --no-new-privs mosixctl run --detach true
    as mosixctl wait "$(as mosixctl run -d --retry 3 sh -c 'echo >>runs')"
    exits 137 as mosixctl wait "$(as mosixctl run -d --retry 3 sh -c 'echo >>runs; kill -9 $$')"
    [ "$(wc -l <runs)" = 2 ] && [ "$(as mosixctl jobs | grep -c node1-)" = 3 ]
}

# The script would ignore the loss of its child.
retried() {
    local script='echo begun; perl -e "open F, q(>>), q($0); print F qq(\$\$\n); close F; sleep 1 until -e q(end)"; echo "ended with $?"'
    local again=$(as mosixctl run --detach --retry 1 sh -c "$script" again) once=$(as mosixctl run --detach sh -c "$script" once)
    await test -s again -a -s once
    move "$(cat again)" node2
    move "$(cat once)" node2
    touch away
    await longer again 1
    as mosixctl wait $once
    as mosixctl logs $once | grep -x 'ended with 137'
    touch end
    as mosixctl wait $again
    [ "$(as mosixctl logs $again 2>err | tr '\n' ,)" = 'begun,begun,ended with 0,' ]
    grep 'starts again; retries left: 0' err
}

# The first six jobs compute until node2 is unplugged with one of them.
gnu_parallel() {
    echo 'my $n = shift; $| = 1; print "job $n"; until ($n > 6 or -e "away") { $x++ for 1..200000 } print " gives ", $n * $n, "\n"' >job.pl
    seq 500 >numbers
    as parallel -j 6 --retries 3 --keep-order --joblog log perl job.pl :::: numbers >results &
    local queue=$!
    await eval 'mosixctl ps | grep -E "perl +node2 +running"'
    # Stopped, it cannot end before the link is down.
    kill -STOP $(mosixctl ps | awk '$3 == "perl" && $4 == "node2" { print $1; exit }')
    touch away
    wait $queue
    diff results <(awk '{ print "job " $1 " gives " $1 * $1 }' numbers)
    mosixctl events --lines 10000 | grep 'is lost: perl'
}

task_spooler() {
    as tsp -S 3
    for number in 1 2 3 4 5 6; do
        as tsp perl -e 'until (-e "end") { $x++ for 1..200000 } print 2 * shift' $number
    done
    await eval 'mosixctl ps >places; grep -q node2 places && grep -q node3 places'
    touch end
    for id in 0 1 2 3 4 5; do
        as tsp -w $id
        [ "$(as tsp -c $id)" = $((2 * id + 2)) ]
    done
    as tsp -K
}
