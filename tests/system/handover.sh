# Parking, handover and drain. `scenario.sh` has the helpers.

handover() {
    piped job perl -e "warn qq(early\n); END { warn qq(late\n) } $counter"
    local pid=$!
    grows job.out
    mosixctl migrate $pid node3
    listed "^- .*node1 +node3 +$pid"
    refused 'belongs to user' "${stranger[@]}" mosixctl handover $pid
    refused 'no node' mosixctl handover $pid node9
    for node in node2 node3 node1 node2; do
        "${user[@]}" mosixctl handover $pid $node
        listed "^node1-1 .*running +$node"
        grows job.out
    done
    for verb in logs attach wait kill park; do refused 'no job' "${stranger[@]}" mosixctl $verb node1-1; done
    refused 'has not ended' mosixctl jobs --remove node1-1
    kill -USR1 $pid
    exits 7 wait $pid
    exits 7 "${user[@]}" mosixctl wait node1-1
    await counted job.out
    await grep -zPx 'early\nlate\n' job.err
    mosixctl logs node1-1 >logs.out 2>logs.err
    cmp logs.out <(tail -n "$(wc -l <logs.out)" job.out)
    grep -x late logs.err
    mosixctl jobs --remove node1-1
    refused 'no job' mosixctl wait node1-1
}

# More input and output than the bound of the log, through two handovers.
streams() {
    piped job perl -pe 'BEGIN { $| = 1; print "0\n" } select undef, undef, undef, 0.01 unless $. % 2000' < <(await test -e go; seq 500000; await test -e end)
    local pid=$!
    await test -s job.out
    mosixctl handover $pid node2
    touch go
    await longer job.out 1
    mosixctl handover $pid node3
    touch end
    wait $pid
    seq 0 500000 >expected
    await cmp job.out expected
}

pipeline() {
    set -m
    "${user[@]}" perl -e "$counter" 2>/dev/null </dev/null | "${user[@]}" sh -c 'trap "" USR1; cat >out' >/dev/null 2>&1 &
    set +m
    local pid=$!
    grows out
    for _ in 1 2; do
        mosixctl park $pid
        exits 1 pgrep -u 4242 'perl|cat'
        mosixctl resume $pid
        grows out
    done
    mosixctl kill -s usr1 node1-1
    mosixctl wait node1-1
    exits 7 wait $pid
    counted out
}

upgrade() {
    mkdir lib
    cp "$(ldd /usr/bin/perl | awk '/libm\./ { print $3 }')" /usr/bin/perl lib
    filed out env LD_LIBRARY_PATH=lib flock lock lib/perl -e "$counter"
    grows out
    mosixctl park $!
    refused 'is parked' mosixctl kill node1-1
    for file in lib/*; do rm "$file"; cp /bin/true "$file"; done
    refused 'has locked' flock lock mosixctl resume node1-1
    touch out
    refused 'has changed' mosixctl resume node1-1
    mosixctl resume --force node1-1
    refused 'not parked' mosixctl resume node1-1
    grows out
    mosixctl park node1-1
    mosixctl resume node1-1
    exits 1 flock -n lock true
    pkill -USR1 -u 4242 perl
    exits 7 wait $!
    counted out
}

take() {
    echo old >notes
    filed out perl -e "$counter"
    grows out
    refused 'does not share' mosixctl handover $!
    grows out
    "${user[@]}" mosixctl handover $! node2 --take .
    "${user[@]}" mosixctl handover $! node3
    refused 'has not ended' mosixctl fetch node1-1
    echo new >notes
    kill -USR1 $!
    exits 7 wait $!
    counted out
    "${user[@]}" mosixctl fetch node1-1
    grep new notes
    echo edited >out
    refused 'out has changed' mosixctl fetch node1-1
    mosixctl fetch node1-1 --to copy
    counted copy/*/out
}

ends_away() {
    filed out perl -e "$counter"
    grows out
    mosixctl handover $! node2 --take .
    kill -USR1 $!
    exits 7 wait $!
}

# Reads a directory until SIGUSR2, and then deletes a file at SIGUSR1.
deletes() {
    echo undo >journal
    install -d -o 4242 before
    echo old >before/data
    echo old >'kept é'
    filed out perl -e '$| = 1; opendir D, "."; readdir D; $SIG{USR2} = sub { closedir D; print "closed\n" };
        $SIG{USR1} = sub { exit 7 * unlink "journal" }; print "up\n"; sleep 1 while 1'
    await grep up out
    refused 'is reading the directory' mosixctl handover $! node2 --take .
    kill -USR2 $!
    await grep closed out
    mosixctl handover $! node2 --take .
    echo new >added
    mv before renamed
    kill -USR1 $!
    exits 7 wait $!
    mosixctl fetch node1-2
    cat added renamed/data 'kept é'
    exits 1 test -e journal
    [ "$(tar -xOf deleted-by-node1-2.tar)" = undo ]
}

# A loop of short commands, whose temporary directory is deleted.
temporary() {
    piped job bash -c 'dir=$(mktemp -d); echo 7 >$dir/code; echo $dir; until [ -e $dir/end ]; do now=$(date); done; read code <$dir/code; rm -r $dir; exit $code'
    await test -s job.out
    refused "does not share $(cat job.out)" mosixctl handover $!
    mosixctl park $!
    rm -r "$(cat job.out)"
    mosixctl resume --force $!
    touch "$(cat job.out)/end"
    exits 7 wait $!
}

# The shell would write at its old offset, over the job's later output.
offset() {
    exec 7>out
    chown 4242 out
    "${user[@]}" perl -e "$counter" >&7 2>&1 7>&- &
    grows out
    refused 'shares its offset in .*out with bash' mosixctl park $!
    exec 7>&-
    mosixctl park $!
    mosixctl resume $!
    grows out
    kill -USR1 $!
    exits 7 wait $!
    counted out
}

# While the job is parked, another user takes the name of its directory, and its own user links that to a hidden one.
substituted() {
    piped job bash -c 'cd $(mktemp -d); pwd; until [ -e end ]; do sleep 0.1; done; rm -r $PWD; exit 7'
    await test -s job.out
    local dir=$(cat job.out) first=$!
    mosixctl park $first
    rm -r "$dir"
    "${stranger[@]}" mkdir -m 777 "$dir"
    refused 'user 4243 has taken its name' mosixctl resume $first
    rmdir "$dir"
    mosixctl resume --force $first
    touch "$dir/end"
    exits 7 wait $first

    local top=$(mktemp -d -p /var/tmp)
    chmod 755 "$top"
    mkdir -p "$top/work" "$top/hidden/open"
    chmod 700 "$top/hidden"
    piped linked env -C "$top/work" perl -e "$counter"
    grows linked.out
    mosixctl park $!
    rmdir "$top/work"
    ln -s hidden/open "$top/work"
    refused 'hidden/open is not accessible' mosixctl resume $!
    rm "$top/work"
    mkdir "$top/work"
    mosixctl resume $!
    kill -USR1 $!
    exits 7 wait $!
    rm -r "$top"
}

terminal() {
    shown() { await grep -a -- "$1" screen; }
    mkfifo keys
    "${user[@]}" env --default-signal -C / script -qfc 'exec bash --norc -i' /dev/null <keys >screen &
    exec 7>keys
    echo "stty rows 31 cols 97; perl -e 'print 6 * 7, qq(ready\n); print uc, qx(stty size) while <STDIN>'" >&7
    shown 42ready
    mosixctl handover "$(pgrep -u 4242 perl)" node2
    echo first >&7
    shown FIRST
    shown '31 97'
    printf '\032' >&7
    shown Stopped
    mosixctl park node1-1
    mosixctl resume node1-1
    echo 'echo $((6 * 7))again; fg' >&7
    shown 42again
    echo second >&7
    shown SECOND
    printf '\003' >&7
    exits 130 mosixctl wait node1-1
    await exits 1 pgrep -u 4242 mosixctl
    echo 'echo status $?; exit' >&7
    shown 'status 130'
}

# As in tmux, the job leads the session of its terminal. Its child must keep that as /dev/tty.
leader() {
    local child='$SIG{USR1} = sub { open T, q(>/dev/tty) or die; print T qq(mine\n); exit }; print qq(ready\n); sleep 1 while 1'
    mkfifo keys
    exec 7<>keys
    env -C / script -qefc "exec ${user[*]} perl -e 'fork and wait and exit 7; $child'" /dev/null <keys >screen 7>&- &
    await grep ready screen
    if [ "$1" = move ]; then
        mosixctl migrate "$(pgrep -o -u 4242 perl)" node2
    else
        mosixctl handover "$(pgrep -n -u 4242 perl)" node2
        mosixctl handover node1-1 node1
    fi
    pkill -USR1 -n -u 4242 perl
    exits 7 wait $!
    grep mine screen
}

drain() {
    piped free perl -e "$counter"
    local free=$!
    filed bound perl -e "$counter"
    local bound=$!
    filed stuck perl -MIO::Socket -e '$l = IO::Socket::INET->new(Listen => 1); $c = IO::Socket::INET->new("127.0.0.1:" . $l->sockport);' -e "$counter"
    local stuck=$!
    for file in free.out bound stuck; do grows $file; done
    mosixctl migrate $bound node2
    mosixctl node drain --all node2
    exits 1 listed node2
    mosixctl node open node2
    mosixctl node evict | grep 'would still end 3 jobs'
    refused 'only root' "${user[@]}" mosixctl node drain --all node2
    refused "process $free .* would be parked" mosixctl node drain --all --dry-run
    exits 1 listed node1-
    refused "process $stuck .*connection" mosixctl node drain --all
    exits 1 listed node1-
    grows bound
    refused "process $stuck .*connection" mosixctl node drain --all --force
    [ "$(listed 'parked +node1' | wc -l)" = 2 ]
    grows stuck
    (await grep -q waiting progress; kill $stuck) &
    mosixctl node drain --all --wait 2>progress
    mosixctl node open
    grows bound
    await exits 1 listed moving
    kill -USR1 $free $bound
    exits 7 wait $free
    exits 7 wait $bound
    counted bound
    await counted free.out
}

# The only copy of an ended job's results is in /tmp, and is deleted as by a boot. The argument is the configuration file of node1.
results() {
    local dir=$("${user[@]}" mktemp -d -p /tmp)
    piped job env -C "$dir" perl -e 'END { open F, ">result"; print F 42 }' -e "$counter"
    grows job.out
    mosixctl handover $! node2 --take "$dir"
    kill $!
    rm -r "$dir"
    mosixctl handover node1-1 node1
    mosixctl kill -s usr1 node1-1
    exits 7 mosixctl wait node1-1
    await exits 1 pgrep mosix-keeper
    mosixctl node drain --all >drained
    grep 'node1-1.* is kept with the directories' drained
    rm -r "$dir"
    sed -i 's/"boot":"/&earlier /' "${1%.toml}.disk/jobs/node1/node1-1/results/index.json"
    mosixctl node open
    await grep -x 42 "$dir/result"
    rm -r "$dir"
}

# The test injects a fault while the command in the arguments runs, and creates `repaired` afterwards.
faulty() {
    piped job perl -e "$counter"
    local pid=$!
    grows job.out
    mosixctl "$1" $pid || true
    await test -e repaired
    await exits 1 listed moving
    if listed 'parked +node'; then mosixctl resume $pid || true; fi
    await exits 1 listed 'moving|parked +node'
    grows job.out
    touch runs
    await test -e checked
    kill -USR1 $pid
    exits 7 wait $pid
    await counted job.out
}
