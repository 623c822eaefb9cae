# Roles, with node1 as the authority. `scenario.sh` has the helpers. The arguments are the cluster directories of node1 and node2.
own=$2 second=$3

# Daemons and shims look at the list once a second.
role() { mosixctl cluster role --dir "$own" "$@"; await cmp -s "$own/members.toml" "$second/members.toml"; sleep 1.5; }
start() { filed "$1" "${@:2}" perl -e "$counter" </dev/null; pid=$!; grows "$1"; }
ends() { kill -USR1 $pid; exits 7 wait $pid; counted "$1"; }
# The process runs on where it was.
stays() { refused "$1" "${@:4}"; runs_on $pid "$2"; grows "$3"; }

at_home() {
    start out
    role node2 --holds 1000-1999
    stays 'role of node2 does not allow it to hold processes of user 4242' node1 out mosixctl migrate $pid node2
    stays 'role of node2 does not allow it to hold' node1 out mosixctl handover $pid node2 --take "$here"
    move $pid node3
    stays 'role of node2 does not allow it to hold' node3 out mosixctl migrate $pid node2
    [ "$("${user[@]}" mosixctl nproc --json | grep -c 'a role forbids it')" = 1 ]
    role node1 --sends none
    move $pid home
    stays 'role of node1 does not allow it to send processes of user 4242' node1 out mosixctl migrate $pid node3
    refused 'role of node1 does not allow it to send processes of user 0' mosixctl jobs
    mosixctl jobs --all
    mosixctl usage
    role node1 --reset
    role node2 --holds 4242
    move $pid node2
    ends out
    mosixctl cluster roles --dir "$own" | grep -E 'node2 +all +4242'
}

# Home ignores the roles: only node2 has them.
at_holder() {
    start out
    cp "$second/members.toml" plain
    local_role() { { cat plain; printf '[access.roles.%s]\n%s\n' "$@"; } >"$second/new"; mv "$second/new" "$second/members.toml"; sleep 2; }
    local_role node1 'sends = "1000-1999"'
    stays 'node2: the role of node1 does not allow it to send' node1 out mosixctl migrate $pid node2
    stays 'role of node1 does not allow it to send' node1 out mosixctl handover $pid node2 --take "$here"
    local_role node2 'holds = "none"'
    stays 'node2: the role of node2 does not allow it to hold' node1 out mosixctl migrate $pid node2
    ends out
}

privileges() {
    role --default --sends 1000-9999
    try() {
        (exec setpriv --reuid 4242 --regid 4242 "${@:2}" sh -c 'exec perl -e "$0" >out 2>&1' "$counter" </dev/null) &
        pid=$!
        grows out
        stays "$1" node1 out mosixctl migrate $pid node2
        stays "$1" node1 out mosixctl handover $pid node2 --take "$here"
        ends out
        rm out
    }
    try 'has group 6, which its user lacks' --groups 6
    try 'has capabilities' --clear-groups --inh-caps +chown --ambient-caps +chown

    python3 -c '
import os, time
os.setgroups([]), os.setgid(4242), os.setresuid(4242, 4242, 4243)
import ctypes; ctypes.CDLL(None).prctl(4, 1)
out = open("two", "w", 1)
while True: print(file=out), time.sleep(0.01)' </dev/null >/dev/null 2>&1 &
    pid=$!
    grows two
    stays 'has user ID 4243' node1 two mosixctl migrate $pid node2
    kill $pid

    piped plain perl -e "$counter" </dev/null
    pid=$!
    grows plain.out
    move $pid node2
    move $pid node3
    move $pid home
    mosixctl handover $pid node2
    "${user[@]}" mosixctl kill -s USR1 $pid
    exits 7 wait $pid
}

returning() {
    role node2 --holds 4242
    guest 'kept = open("kept", "w"); os.mkdir("opened"); step("end"); print("still", file=kept, flush=True)'
    creates opened
    chown 0 kept && chmod 600 kept
    refused 'kept is not accessible to user 4242' mosixctl migrate $pid home
    runs_on $pid node2
    chown 4242 kept
    move $pid home
    touch end
    wait $pid
    grep still kept
}
