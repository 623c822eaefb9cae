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

# A signal to the frozen job makes its commit fail.
uncommitted() {
    filed out env -C / perl -e '$| = 1; $SIG{USR1} = sub {}; print "ready\n"; sleep while 1'
    pid=$!
    await test -s out
    mosixctl checkpoint $pid --every 10min
    touch saved
    await test -e armed
    { await test -e frozen; kill -USR1 $pid; touch signalled; } &
    refused 'got a signal' mosixctl park $pid
    await is_saved
    plans "\"pid\": $pid"
    kill $pid
}

# The counter, which fails if its PID changes.
checked_counter='$pid = syscall 39; END { $? = 1 if $pid != syscall 39 } '$counter

# Parks and resumes the job with the stand-in $inner. Sets its name, and its PID on the node.
isolate() {
    job=$(mosixctl --json park "$inner" | grep -oP '"job": "\K[^"]+')
    mosixctl resume "$job"
    outer=$(mosixctl --json jobs | grep -oP '"pid": \K\d+')
    grep -P "^NSpid:\t$outer\t$inner$" "/proc/$outer/status"
}

isolated() {
    filed out "$@"
    inner=$!
    await test -s out
    isolate
}

runs_on() { mosixctl ps --all | grep -E "^ *$outer .*$1"; }
logged() { mosixctl events | grep "$1"; }

finish() {
    mosixctl kill -s usr1 "$job"
    exits 7 wait "$inner"
}

travels() {
    piped job perl -e "$checked_counter"
    inner=$!
    grows job.out
    isolate
    await runs_on node1
    for node in node2 node3 node1 node2; do
        move "$outer" $node | grep "\"pid\": $outer"
        await runs_on $node
        grows job.out
    done
    mosixctl renew
    await listed "^$job .*node1 +node2 +$outer"
    isolate
    move "$outer" node3
    finish
    await counted job.out
    exits 1 logged lost
}

# A child that is born elsewhere gets a stub in the namespace, and moves without its parent.
forks() {
    isolated perl -e '$| = 1; print "ready\n"; select undef, undef, undef, 0.05 until -e "fork";
        if ($child = fork) { close STDOUT; close STDERR; $SIG{USR1} = "IGNORE"; exit(wait == $child ? $? >> 8 : 1) } eval shift' "$checked_counter"
    move "$outer" node2
    touch fork
    outer=$(await pgrep -P "$outer")
    await runs_on node2
    grows out
    move "$outer" node3
    grows out
    finish
}

listens() {
    isolated perl -MIO::Socket::INET -e '$| = 1; $SIG{USR1} = sub { exit 7 };
        $server = IO::Socket::INET->new(Listen => 1, LocalAddr => "127.0.0.1:7000") or die; print "ready\n";
        $client = $server->accept; print $client syscall(39), "\n" while <$client>'
    exec 7<>/dev/tcp/127.0.0.1/7000
    answers() { echo >&7; [ "$(head -n 1 <&7)" = "$inner" ]; }
    answers
    for node in node2 node1 node3; do
        move "$outer" $node
        answers
    done
    finish
}

shares() {
    isolated perl -e "$checked_counter"
    refused 'outside the PID namespace' mosixctl migrate "$outer" node2 7>>out
    move "$outer" node2 7<out
    finish
    counted out
}

# More workers than the node has CPUs.
balanced() {
    isolated perl -e '$| = 1; $SIG{USR1} = sub { 1 while wait > 0; exit 7 }; print "ready\n";
        select undef, undef, undef, 0.05 until -e "work"; for (1 .. 3) { next if fork; 1 while 1 } sleep'
    mosixctl balance on
    touch work
    await listed '^- .*node1 +node[23]'
    finish
}

ends() {
    isolated perl -e "$checked_counter"
    mosixctl checkpoint "$outer" ../saved
    refused 'in a resumed job' mosixctl restore --own-pids ../saved
    mosixctl checkpoint "$outer" --every 1s --restart --copy-to node2
    isolate
    await plans '"number": [2-9]'
    plans '"error": null'
    move "$outer" node2
    finish
    await exits 1 plans perl
    exits 1 logged lost
    counted out
}

restarts() {
    isolated perl -e "$checked_counter"
    move "$outer" node2
    mosixctl checkpoint "$outer" --every 10min --restart --cut-files
    touch away
    exits 137 wait "$inner"
    await plans "\"pid\": $inner"
    grows out
    kill -USR1 "$inner"
    await counted out
}
