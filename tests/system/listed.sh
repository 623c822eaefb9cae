# The scenarios of listed.rs.

same() {
    # Prints the results of one round for each node.
    rounds() {
        rm -rf work && install -d -o 4242 work && cd work
        filed ../results setsid "$program" $# </dev/null
        pid=$!
        local round=0 last=node1
        for node; do
            [ $node = $last ] || move $pid $node
            [ $node = $last -o $node != node1 ] || grep '"rebuilt": true' "$here.said"
            touch go-$round
            creates done-$round
            [ $((++round)) = $# ] || runs_on $pid $node || { mosixctl events; false; }
            last=$node
        done
        cd ..
        wait $pid
    }
    program=$1
    rounds node1 node1 node1 node1 node1 node1 node1
    mv results expected
    rounds node1 node2 node3 node1 node2 node2 node1
    diff expected results
}

prelude='
import ctypes, fcntl, mmap, socket, termios
libc, parent, tcp = ctypes.CDLL(None), os.getppid(), socket.socket()
libc.mmap.restype = ctypes.c_void_p
page = ctypes.c_void_p(libc.mmap(None, 4096, 3, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS, -1, 0))
file = open("file", "w+b", 0)
file.write(bytes(4096))'

questions() {
    trap 'cat guest.out' ERR
    set -E
    # The reader never reads.
    exec 8> >(sleep 1000)
    for question in 'fcntl.fcntl(8, fcntl.F_GETPIPE_SZ)' 'fcntl.ioctl(file, 2, bytes(4))' 'fcntl.ioctl(8, termios.FIONREAD, bytes(4))' \
        'os.getpriority(os.PRIO_PROCESS, parent)' 'os.getsid(1)' 'os.readlink("/proc/self/ns/pid")' 'tcp.getsockopt(6, socket.TCP_SYNCNT)' \
        'socket.socket(socket.AF_UNIX).connect_ex("/etc/passwd")'; do
        guest "assert ($question) == answer; os.mkdir('asked'), step('end')" "$prelude
os.write(8, b'unread')
answer = $question"
        creates asked
        runs_on $pid node1
        touch end
        wait $pid
        rm -r asked end
    done
    pkill -f 'sleep 1000'
}

states() {
    trap 'cat guest.out' ERR
    set -E
    # The code $2 brings a guest home, which then stays for the reason $1.
    stays() {
        guest "$2; os.mkdir('set'), step('end')" "$prelude"
        creates set
        runs_on $pid node1
        refused "$1" mosixctl migrate $pid node2
        touch end
        wait $pid
        rm -r set end
    }
    stays TCP_SYNCNT 'tcp.setsockopt(6, socket.TCP_SYNCNT, 2)'
    stays MCL_FUTURE 'assert libc.mlockall(2) == 0'
    stays MLOCK_ONFAULT 'assert libc.mlock2(page, 4096, 1) == 0'
    stays PR_MCE_KILL 'assert libc.prctl(33, 1, 1, 0, 0) == 0'
    stays 'file in memory' 'assert libc.mlock(ctypes.c_void_p(libc.mmap(None, 4096, 3, mmap.MAP_SHARED, file.fileno(), 0)), 4096) == 0'
    stays 'periodic POSIX timer' \
        'timer = ctypes.c_void_p(); libc.timer_create(1, None, ctypes.byref(timer)), libc.timer_settime(timer, 0, (ctypes.c_long * 4)(999, 0, 999, 0), None)'
    if python3 -c 'import ctypes; exit(ctypes.CDLL(None).syscall(462, 0, 0, 0))'; then stays mseal 'assert libc.syscall(462, page, 4096, 0) == 0'; fi
}

changes() {
    # The flags of a large process are copied before the stop.
    for mib in 1 160; do
        filed job.out "$1" "$2" $mib </dev/null
        pid=$!
        await test -s job.out
        local moved=0
        for node in node2 home node2 node3 home node3 home; do
            # mosixctl gives up if the process has changed something at each of its attempts.
            if move $pid $node; then moved=$((moved + 1)); else grep -e 'try again' -e already "$here.said" || { cat job.out; false; }; fi
        done
        kill -TERM $pid
        wait $pid || { cat job.out; false; }
        [ $moved -ge 4 ]
    done
}
