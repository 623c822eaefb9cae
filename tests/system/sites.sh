# `scenario.sh` has the helpers.

# $1 is the node's cgroup. Balancing would prefer the batch jobs, which are older than the other process.
batch() {
    local cgroup=$1/slurmstepd.scope/job_7 jobs=() pid
    mkdir -p "$cgroup"
    for number in 1 2; do
        filed job$number perl -e '$| = 1; print "busy\n"; 1 while 1'
        jobs+=($!)
        echo $! >"$cgroup/cgroup.procs"
        await test -s job$number
    done
    touch started
    filed other perl -e '1 while 1'
    await runs_on $! 'node[23]'
    for pid in "${jobs[@]}"; do
        runs_on $pid node1
        mosixctl explain $pid | grep 'batch system (Slurm)'
    done
    kill $! "${jobs[@]}"
    wait
    rmdir "$cgroup" "${cgroup%/*}"
}

# arch_prctl(ARCH_REQ_XCOMP_PERM, XFEATURE_XTILEDATA) has the same result as in a process that has never moved.
amx() {
    local request='print syscall(158, 0x1023, 18) ? "error: $!\n" : "granted\n"'
    filed job env -C / perl -e "\$| = 1; \$SIG{USR1} = sub { $request }; print qq(ready\n); sleep 1 while 1" </dev/null
    local pid=$!
    await test -s job
    move $pid node2
    kill -USR1 $pid
    await longer job 1
    diff <(tail -n 1 job) <(perl -e "$request")
    await runs_on $pid node1
    if grep -x granted job; then
        touch granted
        await refused 'enabled AMX' mosixctl migrate $pid node2
        refused 'enabled AMX' mosixctl park $pid
        refused 'enabled AMX' mosixctl checkpoint $pid "$here/saved"
        grep 'enabled AMX' <(mosixctl explain $pid)
    fi
    kill $pid
    exits 143 wait $pid
}

# The directory `tracing` of debugfs is an automount point that needs no daemon. The guest lists the parent of one such point first.
automount() {
    mkdir direct listed
    for directory in direct listed; do mount -t debugfs debugfs $directory; done
    if [ -e direct/tracing ]; then
        perl -e '$| = 1; $SIG{USR1} = sub { $away = 1 }; print "ready\n"; sleep 1 until $away;
            opendir D, "listed" or die; @names = readdir D; -d "$_/tracing/events" or die "$_: $!" for qw(direct listed)' >seen &
        await test -s seen
        move $! node2
        exits 1 grep "$here/.*/tracing" /proc/mounts
        kill -USR1 $!
        wait $!
    fi
    umount --lazy direct listed
}
