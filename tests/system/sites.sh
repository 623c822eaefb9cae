# `scenario.sh` has the helpers.
trap 'tail ./*.out' ERR
set -E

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

# $1 is the node's cgroup.
freezer() {
    mkdir "$1/job"
    filed job.out perl -e "$counter" </dev/null
    pid=$!
    echo $pid >"$1/job/cgroup.procs"
    grows job.out
    move $pid node2
    echo 1 >"$1/job/cgroup.freeze"
    stands_still() { local before=$(wc -l <job.out); sleep 2; ! longer job.out $before; }
    await stands_still
    refused 'is frozen' mosixctl migrate $pid node3
    grep 'is frozen' <(mosixctl explain $pid)
    echo 0 >"$1/job/cgroup.freeze"
    grows job.out
    move $pid home
    kill -USR1 $pid
    exits 7 wait $pid
    counted job.out
    await rmdir "$1/job"
}

# $1 is a cgroup with the controller `pids`.
limits() {
    python_job '' ''
    echo $pid >"$1/cgroup.procs"
    move $pid node2
    echo 50 >"$1/pids.max"
    await runs_on $pid node1
    await refused 'pids.max would not apply' mosixctl migrate $pid node2
    grep 'cannot move: .*pids.max' <(mosixctl explain $pid)
    touch go
    wait $pid

    # A guest at home has cgroups of its own.
    guest "
ends, children = os.openpty(), []
os.mkdir('opened')
try:
    while True:
        children.append(subprocess.Popen(['sleep', '1000']))
        time.sleep(0.1)
        if len(children) > 3: children[0].kill(), children.pop(0).wait()
except BlockingIOError:
    for child in children: child.kill(), child.wait()
os.mkdir('limited'), step('close'), list(map(os.close, ends)), os.mkdir('closed'), step('end')"
    creates opened
    move $pid home | grep 'pseudo-terminal'
    echo 3 >"$1/pids.max"
    echo $pid >"$1/cgroup.procs"
    creates limited
    echo 50 >"$1/pids.max"
    touch close
    creates closed
    await grep -P '^TracerPid:\t0' /proc/$pid/task/$pid/status
    grep -x $pid "$1/cgroup.procs"
    touch end
    wait $pid
}

packet_filter() {
    python_job "import socket; server = socket.create_server(('', 8888))" ''
    move $pid node2
    /usr/sbin/nft 'table inet site { chain in { type filter hook input priority 0; tcp dport 8888 drop; }; }'
    await runs_on $pid node1
    await refused 'bound to 0.0.0.0:8888' mosixctl migrate $pid node2
    touch go
    wait $pid
    local on_loopback="import socket; private = socket.create_server(('127.0.0.1', 0))"
    # A pseudo-terminal prevents a rebuild. The last socket is not bound before it listens.
    local tcp="socket.create_server(('', 8888))" udp="socket.socket(type=socket.SOCK_DGRAM); server.bind(('', 8888))"
    for call in "server = $tcp" "server = $udp" "os.openpty(); server = "{"$tcp","$udp","socket.socket(); server.listen()"}; do
        guest "$on_loopback; os.mkdir('private'), step('expose'); $call; print(os.fstat(server.fileno()).st_ino, flush=True), os.mkdir('exposed'), step('end')" "$on_loopback"
        creates private
        runs_on $pid node2
        move $pid node3
        touch expose
        creates exposed
        await runs_on $pid node1
        grep -E " 4242 +0 $(cat guest.out) " /proc/net/{tcp,udp}
        await refused 'bound to 0.0.0.0\|has a network socket' mosixctl migrate $pid node2
        touch end
        wait $pid
        rm -r private expose exposed end
    done
    /usr/sbin/nft 'table inet site { chain out { type filter hook output priority 0; tcp dport 25 drop; }; }'
    python_job "$on_loopback" ''
    refused 'outgoing packets' mosixctl migrate $pid node2
    touch go
    wait $pid
}

# $1 is nscd. Only it knows the user `cached`.
nscd() {
    mkdir -p /run/nscd
    printf 'enable-cache passwd yes\npersistent passwd no\nshared passwd yes\n' >nscd.conf
    cat /etc/passwd - >passwd <<<'cached:x:4300:4300::/:'
    unshare --mount sh -c 'mount --bind passwd /etc/passwd && exec "$0" --foreground --config-file nscd.conf' "$1" &
    local server=$! lookup="import pwd; assert pwd.getpwuid(4300).pw_name == 'cached'"
    await getent passwd cached
    for before in '' "$lookup; assert 'nscd/' in open('/proc/self/maps').read()"; do
        guest "$lookup; subprocess.check_call(['id', '-u', 'cached']), os.mkdir('found'), step('end'); $lookup" "$before"
        creates found
        runs_on $pid node2
        move $pid node3
        touch end
        wait $pid
        rm -r found end
    done
    kill $server
}

# The client of SSSD keeps its connection, and its server checks the peer's user.
name_connection() {
    mkdir -p /run/nslcd
    python3 -c "
import os, socket
os.umask(0)
client = socket.create_server('/run/nslcd/socket', family=socket.AF_UNIX).accept()[0]
while client.recv(1): client.send(client.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12)[4:8])" &
    local server=$!
    await test -e /run/nslcd/socket
    guest "
import socket
server = socket.socket(socket.AF_UNIX)
server.connect('/run/nslcd/socket')
for node in 'node2', 'node3', 'node1':
    assert server.send(b'?') and int.from_bytes(server.recv(4), 'little') == 4242
    os.mkdir('asked-' + node), step('left-' + node)"
    for hop in node2:node3 node3:home node1:node2; do
        creates asked-${hop%:*}
        runs_on $pid ${hop%:*}
        move $pid ${hop#*:}
        touch left-${hop%:*}
    done
    wait $pid
    wait $server
}

# Capabilities do not apply to files whose group an ID-mapped mount lacks, so root is refused as with root_squash.
root_squash() {
    # The other nodes see this file, as the file server would.
    install -D /usr/bin/perl export/private/program
    mount -t tmpfs tmpfs export
    install -d -m 700 -o 4242 -g 5000 export/private
    install -d -o 4242 export/private/work
    install -m 700 -o 4242 -g 5000 /usr/bin/perl export/private/program
    python3 - <<'END' || { umount export; return; }
import ctypes, os, struct, subprocess
libc, OPEN_TREE, MOVE_MOUNT, MOUNT_SETATTR = ctypes.CDLL(None), 428, 429, 442
with subprocess.Popen(['unshare', '--user', 'sh', '-c', 'echo; read end'], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
    child.stdout.read(1)
    for name in 'uid_map', 'gid_map': open(f'/proc/{child.pid}/{name}', 'w').write('0 0 5000')
    attributes = struct.pack('4Q', 0x100000, 0, 0, os.open(f'/proc/{child.pid}/ns/user', os.O_RDONLY))
tree = libc.syscall(OPEN_TREE, -100, b'export', 1)
exit(libc.syscall(MOUNT_SETATTR, tree, b'', 0x1000, attributes, 32) or libc.syscall(MOVE_MOUNT, tree, b'', -100, b'export', 4))
END
    exits 2 ls export/private
    touch squashed
    filed job.out env -C export/private/work ../program -e "open LOG, '>log' or die; $counter" </dev/null
    pid=$!
    grows job.out
    for node in node2 node3 home; do move $pid $node; grows job.out; done
    grep '"rebuilt": true' "$here.said"
    mosixctl park $pid
    mosixctl resume node1-1
    grows job.out
    mosixctl kill -s USR1 node1-1
    exits 7 mosixctl wait node1-1
    counted job.out
    umount --lazy export export
}

# The test gives this node a guest.
suspend() {
    guest "step('end')"
    mosixctl node suspend
    runs_on $pid node1
    [ "$(mosixctl --json guests)" = '[]' ]
    mosixctl status | grep 'node1.*closed'
    mosixctl node wake
    mosixctl status | grep 'node1.* up'
    exits 1 grep -w stay <(mosixctl --json rules)
    touch end
    wait $pid
}

# node3 lacks FUSE.
subvolume() {
    truncate -s 128M image
    /sbin/mkfs.btrfs -q image
    mkdir top
    mount -o loop image top || return 0
    btrfs subvolume create top/home
    printf old >top/home/file
    guest "
assert open('top/home/file').read() == 'old'
os.mkdir('first'), step('again')
for _ in range(5000): os.stat('top/home/file')
os.mkdir('read')
while open('top/home/file').read() != 'new' or not os.path.exists('top/home/end'): time.sleep(0.01)"
    segments() { awk '/^Tcp: [0-9]/ { print $12 }' /proc/net/snmp; }
    creates first
    local before=$(segments)
    touch again
    creates read
    [ $(($(segments) - before)) -lt 2500 ]
    runs_on $pid node2
    printf new >top/home/file
    touch top/home/end
    wait $pid
    umount -l top
}

test_moves() {
    is_closed() { mosixctl status | grep 'node3.*closed'; }
    await is_closed
    "${user[@]}" "$(install "$(command -v mosixctl)" . && echo ./mosixctl)" --json doctor --move >doctor.out || true
    grep 'node2: a test process ran there and came back' doctor.out
    grep 'node3: takes no guests' doctor.out
}

# The pseudo-terminal prevents a rebuild.
late_filter() {
    guest "os.openpty(), os.mkdir('opened'), step('expose'); server = socket.create_server(('', 8888)); os.mkdir('exposed'), step('end')" "
import socket
private = socket.create_server(('127.0.0.1', 0))"
    creates opened
    /usr/sbin/nft 'table inet site { chain in { type filter hook input priority 0; tcp dport 8888 drop; }; }'
    await runs_on $pid node1
    await refused 'new rules of the packet filter' mosixctl migrate $pid node2
    grep 'comes home for the new rules' <(mosixctl events)
    touch expose
    creates exposed
    grep -E ':22B8 0+:0000 0A .* 4242 ' /proc/net/tcp
    touch end
    wait $pid
}
