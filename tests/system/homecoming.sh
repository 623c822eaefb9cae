# Processes that come home. `scenario.sh` has the helpers.

home() { move "$1" home | grep '"rebuilt": true' >/dev/null; }

# All that the kernel shows of a process, except for addresses and counters.
portrait() {
    grep -E '^(Name|Umask|PPid|TracerPid|[UG]id|NS|Threads|Sig(Ign|Cgt)|Cap|NoNewPrivs|Seccomp|Cpus)' /proc/$1/status
    cat /proc/$1/{cgroup,limits,cmdline,oom_score_adj,task/$1/children}
    ls /proc/$1/task
    grep -c -- "---p 00000000 00:00" /proc/$1/maps
    readlink /proc/$1/{exe,cwd,ns/*,fd/*}
    grep -h ^lock /proc/$1/fdinfo/*
}

# It has a thread, a zombie and a lock. The test kills the daemons and shims at the end.
ordinary() {
    piped job perl -Mthreads -e "open L, '>$here/lock'; flock L, 2 or die; fork or syscall 60, 3; END { warn 'child ', wait > 0 && \$? >> 8, qq(\n); \$? = 7 }
        async { sleep }->detach; $counter"
    local pid=$!
    grows job.out
    await exits 1 grep -q 'State:.R' /proc/$pid/task/*/status
    portrait $pid >before
    for _ in $(seq "${1:-3}"); do
        move $pid node2
        home $pid
        portrait $pid | diff -a before -
    done
    [ "$(pgrep -u 4242 -r R,S,D,T,t)" = $pid ]
    # PTRACE_SEIZE, as by gdb and strace.
    perl -e "exit syscall 101, 0x4206, $pid, 0, 0"
    touch home
    await test -e killed
    grows job.out
    kill -USR1 $pid
    exits 7 wait $pid
    await counted job.out
    await grep -x 'child 3' job.err
}

# The sleep has been stopped once, so it continues by restart_syscall(2) when the refused rebuild thaws it.
fallback() {
    piped job perl -e '$| = 1; $SIG{USR1} = sub { close M }; $SIG{USR2} = sub { $away = 1 }; print "up\n"; sleep 1 until $away;
        open M, "+</dev/ptmx" or die; print "open\n"; sleep 999; print "woken\n"; sleep'
    local pid=$!
    await test -s job.out
    mosixctl migrate $pid node2
    kill -USR2 $pid
    await grep open job.out
    kill -STOP $pid
    await pgrep -u 4242 -r T,t
    sleep 0.2
    kill -CONT $pid
    sleep 0.2
    exits 1 home $pid
    mosixctl explain $pid | grep 'pseudo-terminal'
    exits 1 grep woken job.out
    kill -USR1 $pid
    await grep woken job.out
    home $pid
    kill $pid
    exits 143 wait $pid
}

# Its own filter fails getsid(2) with EDOM.
seccomp() {
    piped job perl -e '$| = 1; $code = pack "(SCCL)*", 0x20,0,0,0, 0x15,0,1,124, 6,0,0,0x50021, 6,0,0,0x7fff0000;
        syscall 157, 38, 1, 0, 0, 0; syscall(157, 22, 2, pack "Qp", 4, $code) == 0 or die;
        $SIG{USR1} = sub { syscall 124, 0; exit $! }; print "set\n"; sleep 999'
    local pid=$!
    await test -s job.out
    for node in node2 node3; do move $pid $node; done
    home $pid
    kill -USR1 $pid
    exits 33 wait $pid
}
