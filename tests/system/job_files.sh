# Taken directories. `scenario.sh` has the helpers.

ctl() { "${user[@]}" "${mosixctl:-mosixctl}" "$@"; }
mine() { "${user[@]}" sh -ec "$1"; }
identity() { stat -c '%n %i %u:%g %a %h %y %z' "$@"; }

# Starts a job that runs these commands at SIGUSR1, and sets $pid. It is an orphan, so no stand-in fetches for it.
launch() {
    pid=$(setsid "${user[@]}" perl -e '$SIG{USR1} = sub { $go = 1 }; print $$; open STDOUT, ">/dev/null";
        sleep 1 until $go; exec "sh", "-ec", @ARGV' "$1" </dev/null 2>/dev/null &)
}
hand_over() { job=$(ctl handover $pid node2 --take . "$@" | grep -o 'node1-[0-9]*'); }
conclude() { ctl kill -s USR1 $job; ctl wait $job; }
run_away() { launch "$1"; hand_over; conclude; }
# A keeper exits a moment after its job.
remove() {
    until ctl jobs --remove $job "$@" 2>&1 | tee "$here.removal"; do grep -q 'has not ended' "$here.removal" || return 1; done
}

differences() {
    mine 'mkdir -p queue/task finished mutex sealed; touch queue/task/data stale sealed/input neighbour; echo 1 >sum; ln sum alias; chmod -R a-w sealed'
    echo foreign >foreign
    local before=$(identity foreign neighbour sealed sealed/input)
    run_away 'mv queue/task finished; rmdir mutex; echo 2 >>sum; ln -s sum latest'
    rm stale
    refused 'sum: process .* has it open for writing' mine "exec 6>>sum; mosixctl fetch $job"
    mine "exec 6>>neighbour; mosixctl fetch $job"
    [ "$(identity foreign neighbour sealed sealed/input)" = "$before" ]
    [ "$(LC_ALL=C ls -A | xargs)" = "alias deleted-by-$job.tar finished foreign latest neighbour queue sealed sum" ]
    [ "$(find finished queue | xargs)" = 'finished finished/task finished/task/data queue' ]
    [ "$(xargs <alias)" = '1 2' ]
    [ alias -ef latest ]
}

# The user reaches the directory only through a supplementary group, and root fetches.
project_group() {
    user=(setpriv --reuid 4242 --regid 4242 --groups 4300)
    install -d -g 4300 -m 770 team
    cd team
    mine 'mkdir work; echo 1 >work/table; chgrp 4300 work/table; chmod 660 work/table'
    cd work
    run_away '[ $(stat -c %g table) = 4300 ]; echo 2 >>table; touch new'
    mosixctl fetch $job
    [ "$(stat -c '%u:%g %a %s' table)" = '4242:4300 660 4' ]
    [ "$(stat -c %u:%g new)" = 4242:4242 ]
}

no_room_there() {
    mine 'seq 400000 >input'
    launch 'touch ended'
    refused 'input: No space left' ctl handover $pid node2 --take .
    kill -USR1 $pid
    await test -e ended
    seq 400000 | cmp - input
}

no_room_here() {
    mount -t tmpfs -o size=1m,uid=4242,mode=755 tiny "$here"
    cd "$here"
    mine 'echo old >result'
    run_away 'seq 400000 >result'
    refused 'result: No space left' ctl fetch $job
    [ "$(ls -A) $(cat result)" = 'result old' ]
    refused 'unfetched results' remove
    mount -o remount,size=8m "$here"
    ctl fetch $job
    seq 400000 | cmp - result
    umount -l "$here"
}

# The kernel kills mosixctl as soon as it creates a file here: SIGIO from F_NOTIFY with DN_CREATE.
killed() {
    mine 'echo old >result'
    run_away 'echo new >result'
    exits 157 "${user[@]}" perl -e '$^F = 99; open D, "."; fcntl D, 1026, 4 or die; exec @ARGV' mosixctl fetch $job
    ls .mosix-copy-*
    grep old result
    ctl fetch $job
    [ "$(ls -A) $(cat result)" = 'result new' ]
}

unfetched() {
    run_away 'echo 1 >result'
    refused "unfetched results in $here on node2" remove
}

fetched() {
    run_away 'echo 1 >result'
    ctl fetch $job
}

next_run() {
    unfetched
    local first=$job
    launch 'echo 2 >>result'
    refused "job $first has unfetched results" ctl handover $pid node2 --take .
    ctl fetch $first
    hand_over
    conclude
    refused 'has been removed' ctl fetch $first
    job=$first remove
    ctl fetch $job
    [ "$(xargs <result)" = '1 2' ]
    remove
}

forced() {
    unfetched
    remove --force
    grep "stay in $here on node2" "$here.removal"
    refused 'no job' ctl fetch $job
}

round_trips() {
    mine 'echo 1 >input; touch stale notes'
    local before=$(identity input)
    launch 'cat input notes >result'
    hand_over
    rm stale
    echo 2 >notes
    for node in node1 node2 node1; do ctl handover $job $node; done
    conclude
    ctl fetch $job
    remove
    [ "$(ls -A | xargs) $(xargs <result)" = 'input notes result 1 2' ]
    [ "$(identity input)" = "$before" ]
}

# The job has nothing open in its directory in /tmp, which is deleted as by a boot.
parked() {
    local dir=$("${user[@]}" mktemp -d -p /tmp)
    mine "echo 1 >$dir/result"
    launch true
    hand_over --take "$dir"
    ctl handover $job node1
    ctl park $job
    rm -r "$dir"
    ctl resume --force $job
    conclude
    grep 1 "$dir/result"
    rm -r "$dir"
}

# For `releases.rs`, with the node's own mosixctl. The test may upgrade nodes between `saved` and `continue`.
across_releases() {
    local scratch=$("${user[@]}" mktemp -d -p /tmp)
    mosixctl=$1
    cd "$scratch"
    mine 'echo 1 >state'
    launch 'grep 1 state'
    local parked=$(ctl park $pid | cut -d ' ' -f 2)
    cd "$here"
    rm -r "$scratch"

    mine 'mkdir work; cd work; seq 1000 >input; truncate -s 1M input; ln input alias; touch journal notes; echo 1 >log'
    cd work
    launch '[ input -ef alias ]; cksum input >result; rm journal; echo 2 >>log'
    hand_over
    touch ../saved
    await test -e ../continue
    echo edited >notes
    conclude
    ctl fetch $job
    cksum input | cmp - result
    [ "$(cat log notes | xargs) $(tar -tf deleted-by-$job.tar)" = '1 2 edited ./journal' ]
    exits 1 test -e journal
    remove

    ctl resume --force $parked
    job=$parked conclude
    rm -r "$scratch"
}
