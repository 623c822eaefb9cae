# User 4242 works, and user 4243 looks on. `scenario.sh` has the helpers.
as() { "${user[@]}" "$@"; }

all_kinds_of_work() {
    guest "subprocess.run(['sleep', '0.1']); step('listed')"
    local parked=$(as mosixctl run --detach sleep 600) running=$(as mosixctl run --detach --retry 1 sleep 600)
    as mosixctl park $parked
    "${user[@]}" setsid sleep 600 </dev/null >/dev/null 2>&1 &
    await as mosixctl checkpoint --every 1h $!
    await eval 'ls /run/mosix/replay/*.jsonl'
    touch busy
    wait $pid
    kill $!
    as mosixctl kill $running
}

# Prints the mode and the path of what the stranger can read or write, and our sockets that have no file.
reachable() {
    "${stranger[@]}" find -L /run/mosix /var/lib/mosix \( -readable -o -writable \) -printf '%M %p\n' | sed -E 's/[0-9]+/N/g' || true
    ss -Hlpx | awk '/"(mosix|criu)/ && $5 ~ /^@/ { sub(/\/.*/, "", $5); print "abstract", $5 }'
    ss -Hlnptu | awk '/"(mosix|criu)/ { sub(/.*:/, "", $5); print $1, $5 }'
}

occupied() {
    guest "step('end')"
    local first=$pid job=$(as mosixctl run --detach perl -e "$counter")
    "${stranger[@]}" python3 -c "
import fcntl, os, resource, socket, sys, time
resource.setrlimit(resource.RLIMIT_NOFILE, 2 * resource.getrlimit(resource.RLIMIT_NOFILE)[1:])
kept = []
def keep(path):
    try:
        kept.append(os.open(path, os.O_RDONLY | os.O_NONBLOCK))
        fcntl.flock(kept[-1], fcntl.LOCK_EX | fcntl.LOCK_NB)
        fcntl.lockf(kept[-1], fcntl.LOCK_SH | fcntl.LOCK_NB)
    except OSError: pass
keep('/proc/sys/kernel/ns_last_pid')
for top in sys.argv[1:]:
    for directory, _, names in os.walk(top):
        for name in ['.'] + names: keep(os.path.join(directory, name))
for family, address in [(socket.AF_UNIX, '/run/mosix/control.sock'), (socket.AF_INET, ('127.0.0.1', 7660))]:
    for _ in range(1100):
        kept.append(socket.socket(family))
        kept[-1].settimeout(0.01), kept[-1].connect_ex(address)
print('occupied', flush=True)
time.sleep(600)" /run/mosix $(sed -n 's/^freezer_root = "\(.*\)"/\1 \1-home \1-home-jobs/p' "$(config_of_daemon)") >stranger.out &
    local occupier=$!
    await test -s stranger.out
    guest "subprocess.run(['sleep', '0.1']); step('end')"
    as mosixctl park $job
    as mosixctl resume $job
    as mosixctl kill -s USR1 $job
    exits 7 as mosixctl wait $job
    move $first home
    touch end
    wait $first
    wait $pid
    kill $occupier
}

config_of_daemon() { tr '\0' '\n' <"/proc/$(pgrep -ox mosixd)/cmdline" | grep '\.toml$'; }

unseen() {
    chmod 700 .
    as sh -c 'mkfifo secret-fifo; echo >secret-input; mkdir "secret dir"; cp /bin/sleep "secret dir/run"'
    guest "os.open('secret-fifo', os.O_RDWR); os.mkdir('opened'); step('end')"
    creates opened
    local spaced=$(as mosixctl run --detach "$here/secret dir/run" 600) job=$(as mosixctl run --detach sh -c 'exec sleep 600 3<secret-input')
    await pgrep -u 4242 -x sleep
    as mosixctl park $job
    rm secret-input
    refused secret-input as mosixctl resume $job
    await eval 'as mosixctl events | grep secret-input'
    await eval 'as mosixctl events --all | grep secret-fifo'
    cd /
    local page="python3 -c 'import http.client as h, sys; c = h.HTTPConnection(\"localhost:9660\"); c.request(\"GET\", sys.argv[1]); print(c.getresponse().read())'"
    for command in 'mosixctl events --all' 'mosixctl --json events --all' 'mosixctl --json jobs --all' 'mosixctl --json status' \
        'mosixctl --json ps' 'mosixctl top --once' 'mosixctl --json doctor; true' "$page /state" "$page /metrics"; do
        "${stranger[@]}" sh -c "$command" >"$here/shown"
        test -s "$here/shown"
        exits 1 grep secret "$here/shown"
    done
    exits 1 grep secret <("${stranger[@]}" sh -c "mosixctl --json explain $pid; grep -rah secret /run/mosix /var/lib/mosix" 2>&1)
    as mosixctl kill $spaced
    touch "$here/end"
    wait $pid
}
