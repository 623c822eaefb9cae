# Commands for saved jobs. `scenario.sh` has the helpers.

# Prints six lines at SIGUSR2, and exits with 7 at SIGUSR1.
sleeper='$| = 1; $SIG{USR1} = sub { exit 7 }; $SIG{USR2} = sub { print "$_\n" for 1 .. 6 }; print "up\n"; sleep 1 while 1'

says() { "${@:2}" >"$here.said" && grep -E -- "$1" "$here.said"; }
# Runs `park` or `handover`, and prints the names of the jobs.
save() { mosixctl --json "$@" | grep -oP '"job": "\K[^"]+'; }
start() { piped "$1" perl -e "${2:-}" -e "$sleeper"; await test -s "$1.out"; }
watched() { await pgrep -f -- "--watchdog=$1 "; }
unwatched() { await exits 1 pgrep -f -- --watchdog=; }
jobs_dir() { echo "${1%.toml}.disk/jobs/node1"; }

spellings() {
    start one
    local first=$!
    start two 'fork or sleep 600;'
    local names=($(save park $first $! $(pgrep -P $!)))
    [ ${#names[@]} = 2 ]
    local one=${names[0]} two=${names[1]}
    kill $!
    exits 143 wait $!
    refused 'is parked' mosixctl explain $one
    refused 'no job node1-99' mosixctl resume ${one^^} node1-99 $two
    says "$two .*running" mosixctl jobs $two
    exits 1 grep $one "$here.said"
    says 'stay .*perl' mosixctl stay $two gcc-14
    mosixctl rules remove --all
    mosixctl handover $one node2
    says 'perl.* runs on node2' "${user[@]}" mosixctl explain $one
    says 'perl.* runs on node2' mosixctl explain $first
    refused 'no job' "${stranger[@]}" mosixctl migrate $one node3
    refused 'home is node2' mosixctl checkpoint $one saved
    mosixctl kill -SIGUSR2 $one
    await grep 6 one.out
    [ "$(mosixctl logs -n 2 $one)" = $'5\n6' ]
    mosixctl kill -0 $one,$two
    mosixctl kill -usr1 $one
    mosixctl kill -9 $two
    exits 7 mosixctl wait $one $two
    exits 137 mosixctl wait $two $one
    refused 'has ended' mosixctl kill -0 $one
    says '^setenv' mosixctl env --shell /usr/bin/tcsh
}

guest() {
    start job
    mosixctl handover $! node2
}

evicted() {
    start job
    local job=$(save handover $! node2)
    mosixctl node evict node1
    mosixctl node evict node2 2>warned
    grep "$job stays" warned
    mosixctl node open node1
    says "$job runs on node1" mosixctl node evict node2
    mosixctl node open node2
    says 'no guests' mosixctl guests
    kill -USR1 $!
    exits 7 wait $!
}

# The job reads one file through an ACL, and one through a group that only its process has.
permissions() {
    # A directory in /tmp would be saved with the job.
    here=$(mktemp -d -p /var/tmp)
    trap 'rm -rf "$here" "$here.said"' EXIT
    chmod 755 "$here"
    cd "$here"
    install -m 600 /dev/null by-acl
    install -m 640 -g 4300 /dev/null by-group
    python3 - <<'END' || { echo "skipped: no ACLs here"; return; }
import os, struct
OWNER, USER, GROUP, MASK, OTHER = 0x01, 0x02, 0x04, 0x10, 0x20
entries = [(OWNER, 6, 0), (USER, 4, 4242), (GROUP, 0, 0), (MASK, 4, 0), (OTHER, 0, 0)]
os.setxattr("by-acl", "system.posix_acl_access", b"\2\0\0\0" + b"".join(struct.pack("<HHI", *entry) for entry in entries))
END
    local user=(setpriv --reuid 4242 --regid 4242 --groups 4300)
    start job "open A, q($here/by-acl) and open G, q($here/by-group) or die;"
    mosixctl park $!
    # CRIU runs in the group of root.
    chgrp 0 by-group
    refused 'by-group is not accessible' mosixctl resume --force $!
    chgrp 4300 by-group
    mosixctl resume --force $!
    chmod g-r by-acl
    refused 'by-acl is not accessible' mosixctl park $!
    kill -USR1 $!
    exits 7 wait $!
}

announced() {
    mkfifo keys
    "${user[@]}" env --default-signal -C / script -qfc 'exec bash --norc -i' /dev/null <keys >screen &
    exec 7>keys
    echo 'stty tostop; sleep 600 &>/dev/null </dev/null &' >&7
    local pid=$(await pgrep -u 4242 -x sleep)
    local job=$(save park $pid)
    await grep -a "job $job is parked on node1" screen
    exits 1 mosixctl kill $job
    echo 'kill -9 %1' >&7
    exits 137 mosixctl wait $job
    [ "$(grep -ac 'is parked' screen)" = 1 ]
    echo exit >&7
}

killed() {
    start job 'fork or sleep 600;'
    local job=$(save handover $! node2)
    watched $!
    kill -9 $!
    exits 137 mosixctl wait $job
    await says '"pid": null' mosixctl --json jobs $job
}

spared() {
    local signal job
    for signal in TERM HUP ALRM; do
        start $signal
        mosixctl park $!
        watched $!
        kill -$signal $!
    done

    (start logout; echo $! >pid; wait) &
    await test -s pid
    mosixctl park "$(<pid)"
    watched "$(<pid)"
    kill -9 "$(<pid)" $!
    unwatched

    start drained
    mosixctl park $!
    watched $!
    mosixctl node drain
    kill -9 $!
    unwatched
    [ "$(listed 'parked +node1' | wc -l)" = 5 ]
}

stuck() {
    diagnosed() { grep -E "^jobs +missing .*$1" <<<"$(mosixctl doctor)"; }
    filed out perl -e "$sleeper"
    await test -s out
    local job=$(save park $!) dir=$(jobs_dir "$1")
    kill $!
    says "parked jobs: $job" mosixctl status
    exits 1 diagnosed $job
    touch out
    refused 'has changed' mosixctl resume $job
    says "^parked jobs that cannot resume: $job" mosixctl status
    diagnosed $job
    for file in progress.json job.json; do
        echo '{' >"$dir/$job/$file"
        says "^  $job: .*damaged.*$file" "${user[@]}" mosixctl jobs
        says "damaged files: $job" mosixctl status
        says 'no job' "${stranger[@]}" mosixctl jobs
    done
}

disk_full() {
    start job
    local job=$(save handover $! node2) dir=$(jobs_dir "$1")
    mount -t tmpfs -o size=1g,mode=700 jobs "$dir"
    mosixctl handover $job node1
    mount -o remount,size=1m "$dir"
    exits 1 cp /dev/zero "$dir/filler"
    mosixctl kill -USR2 $job
    listed "^$job .*waiting"
    says "is full: $job" mosixctl status
    rm "$dir/filler"
    await grep 6 job.out
    listed "^$job .*running"
    kill -USR1 $!
    exits 7 wait $!
    umount -l "$dir"
}

leaves() {
    start job
    local job=$(save park $!)
    refused "$job .*is parked here" mosixctl leave
    mosixctl resume $job
    refused "$job .*runs here" mosixctl leave
    mosixctl handover $job node2
    refused "$job .*has a parent here" mosixctl leave
    kill $!

    install -d -o 4242 data
    piped taker env -C "$here/data" perl -e 'END { open F, ">result" }' -e "$sleeper"
    await test -s taker.out
    job=$(save handover $! node2 --take data)
    kill $!
    exits 143 wait $!
    mosixctl kill -USR1 $job
    exits 7 mosixctl wait $job
    refused "$job .*has $here/data on node2" mosixctl leave
    mosixctl fetch $job
    test -e data/result
    mosixctl leave
}
