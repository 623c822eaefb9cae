# `save_FORMAT` makes a release store something, and `open_FORMAT` checks it with today's programs. `scenario.sh` has the helpers.
# The working directory is the node's disk. All on it goes into the sample, except `scratch`, which a boot empties.

ctl() { "${user[@]}" mosixctl "$@"; }
mine() { "${user[@]}" sh -ec "$1"; }
# `remember NAME COMMAND...` keeps the JSON of a command, and `recall NAME FIELD...` finds all of it but the fields on standard input.
remember() { mosixctl --json "${@:2}" >"answers/$1.json"; }
recall() { python3 "$sources/samples.py" "answers/$1.json" "${@:2}"; }
is_up() { mosixctl status | grep -E "^\W*$1\b.* up\b"; }
gone() { [ ! -e /proc/$1 ]; }

# Starts the counter as an orphan of the user, in a new directory and with its output in `out` there. Sets $pid.
launch() {
    install -d -o 4242 -g 4242 "$1"
    install -o 4242 -g 4242 counter "$1"
    pid=$(setsid "${user[@]}" env -i -C "$1" /bin/sh -c 'echo $$; exec ./counter >out 2>/dev/null </dev/null' &)
    grows "$1/out"
}
name_of_job() { grep -o 'node1-[0-9]*' | sort -u >"answers/$1.job"; }
conclude() { ctl kill -s USR1 "$1"; exits 7 ctl wait "$1"; }

# The steps of a node's life.

install_node() {
    mkdir -p answers lib shared "$common/shared"
    mount --bind "$common/shared" shared
    cp -r "$common/$1" cluster
    cat >mosixd.toml <<END
name = "$1"
cluster_dir = "$here/cluster"
state_dir = "/run/mosix"
control_socket = "/run/mosix/control.sock"
log = "info"

[timing]
period_ms = 200
lease_ms = 4000
stop_ms = 1000

[measuring]
ipc = "windows"

[moving]
precopy = true
track = "auto"

[policy]
balance = false
objective = "time"

[automatic]
exclude_more = ["counter"]
min_age_ms = 200
$(if [[ $FORMATS = *parked* ]]; then printf '\n[jobs]\nkeep_days = 36500\n'; fi)

[node]
speed = 1.0
cpus = 1
END
    # No boot of the machine that opens the sample has this ID.
    cat /proc/sys/kernel/random/uuid >/run/boot_id
    mount --bind /run/boot_id /proc/sys/kernel/random/boot_id
}

# The tables for this machine follow the stored `[node]`. The variables are those of a service.
start() {
    mkdir -p scratch
    mount -t tmpfs -o mode=755 scratch scratch
    printf 'freezer_root = "%s"\n[programs]\ncriu = "%s"\n' "$1" "$(command -v criu)" | cat mosixd.toml - >/run/mosixd.toml
    mosixd --config /run/mosixd.toml --check-config
    STATE_DIRECTORY=$here/lib NOTIFY_SOCKET=/run/notify setsid mosixd --config /run/mosixd.toml >>"$common/$(hostname).log" 2>&1 </dev/null &
    echo $! >/run/mosixd.pid
    await mosixctl status
}

stop() {
    kill "$(</run/mosixd.pid)"
    await gone "$(</run/mosixd.pid)"
    tar -czf "$common/$(hostname).tar.gz" --format posix --pax-option delete=atime,delete=ctime --numeric-owner --exclude ./scratch .
}

unpack() { tar -xzf "$common/$(hostname).tar.gz" --numeric-owner; }

# The formats.

found() {
    mosixctl cluster init "$common/node1"
    for n in 1 2; do mosixctl cluster add "$common/node1" node$n 10.77.0.$n:7660; done
    mosixctl cluster bundle "$common/node1" node2 "$common/node2"
    cc -static -nostdlib -O1 -s -fno-stack-protector -o counter "$sources/samples.c"
}
save_cluster() { await is_up node2; }
open_cluster() {
    await is_up node2
    launch scratch/moved
    move $pid node2
    grows scratch/moved/out
    kill -USR1 $pid
    await gone $pid
    counted scratch/moved/out
}

# Balancing moves one of two busy processes, which also gives `usage` something to show.
save_decisions() {
    local busy=()
    date -d '1 second ago' +%FT%T >answers/start
    for _ in 1 2; do "${user[@]}" env -i -C / setsid /usr/bin/awk 'BEGIN { while (1) n++ }' >/dev/null 2>&1 </dev/null & busy+=($!); done
    mosixctl balance on
    has_moved() { for pid in "${busy[@]}"; do runs_on $pid node2 && remember decisions explain $pid && return; done; }
    await has_moved
    mosixctl balance off
    sleep 1
    kill "${busy[@]}"
    wait "${busy[@]}" || true
}
# Today's policy may decide otherwise.
open_decisions() {
    local cases=$(python3 -c 'import json; print(len(json.load(open("answers/decisions.json"))["cases"]))')
    [ "$cases" -gt 0 ]
    [ "$(pvm-bench sim --replay answers/decisions.json | grep -c '^at ')" = "$cases" ]
}

save_rules() {
    ctl avoid 'ffmpeg*' node2
    mosixctl stay 'backup*'
    mosixctl guests --max 40 --memory-mib 8000
    remember rules rules
}
open_rules() { mosixctl --json rules | recall rules; }

save_tokens() {
    mosixctl cluster token --dir cluster --uses 2 --valid-for 25000d | grep -o 'mosix1_\S*' >answers/token
    remember tokens cluster tokens --dir cluster
}
open_tokens() {
    mosixctl --json cluster tokens --dir cluster | recall tokens
    mosixctl --socket scratch/none join 10.77.0.1 --token "$(<answers/token)" \
        --name node3 --address 10.77.0.1 --port 7661 --dir scratch/node3 --config scratch/node3.toml
    await eval 'mosixctl status | grep node3'
    mosixctl cluster remove cluster node3
    await eval '! mosixctl status | grep node3'
}

save_roles() {
    mosixctl cluster role --dir cluster --default --sends 1000-59999 --holds 1000-59999
    mosixctl cluster role --dir cluster node1 --sends all --holds all
    mosixctl cluster weight --dir cluster 4242 2
    remember roles cluster roles --dir cluster
}
open_roles() { mosixctl --json cluster roles --dir cluster | recall roles; }

save_usage() {
    await eval 'mosixctl usage | grep 4242'
    remember usage usage
}
# The process of `open_cluster` may add a little.
open_usage() {
    mosixctl --json usage --since "$(date -d "$(<answers/start) 2 days ago" +%FT%T)" | tee scratch/usage.json | recall usage since_ms cpu_s lent_s borrowed_s
    python3 -c '
import json
old, new = (sum(loan["cpu_s"] for loan in json.load(open(path))["loans"]) for path in ["answers/usage.json", "scratch/usage.json"])
assert new >= old > 0, (old, new)'
}

save_events() { remember events events --all --since "$(<answers/start)" -n 10000; }
open_events() { mosixctl --json events --all --since "$(<answers/start)" -n 10000 | recall events; }

shows_guest() { mosixctl top --replay --dir lib/replay --once "$@" | grep 'counter .*node2'; }
save_top() {
    launch shared/shown
    move $pid node2
    await shows_guest
    sleep 1
    date +%FT%T >answers/shown
    kill $pid
}
open_top() { await shows_guest --since "$(<answers/shown)"; }

# Saves a process that has the directory $1 and runs on the node $2.
checkpoint() {
    launch $1/$2
    [ $2 = node1 ] || move $pid $2
    mosixctl checkpoint $pid "$here/$1/$2.saved"
    kill -9 $pid
    await gone $pid
    remember $1-$2 inspect $1/$2.saved
}
restore() {
    mosixctl --json inspect $1/$2.saved | recall $1-$2
    local known=$(wc -l <$1/$2/out)
    mosixctl restore --cut-files --own-pids $1/$2.saved &
    await longer $1/$2/out "$known"
    kill -USR1 $!
    exits 7 wait $!
    counted $1/$2/out
}

save_checkpoints() { checkpoint own node1; checkpoint shared node2; }
open_checkpoints() { restore own node1; restore shared node2; }

save_served_checkpoint() { checkpoint own node2; }
open_served_checkpoint() { restore own node2; }

# The job runs until its node goes down, and restarts by itself.
save_periodic_checkpoints() {
    launch own/periodic
    ctl checkpoint $pid --every 1h --restart --cut-files
    await eval 'mosixctl --json checkpoint | grep \"number\"'
    kill -STOP $pid
    wc -l <own/periodic/out >answers/periodic
}
open_periodic_checkpoints() {
    await longer own/periodic/out "$(<answers/periodic)"
    pid=$(pgrep -x counter)
    kill -USR1 $pid
    await gone $pid
    counted own/periodic/out
}

# Its directory is saved in an archive.
save_parked() {
    launch scratch/parked
    ctl park $pid | name_of_job parked
    remember parked jobs
}
open_parked() {
    mosixctl --json jobs | recall parked note
    ctl resume "$(<answers/parked.job)"
    grows scratch/parked/out
    conclude "$(<answers/parked.job)"
    counted scratch/parked/out
}

hand_over() {
    launch $1
    mine "cd $1; seq 1000 >input; ln input alias; ln -s input link"
    ctl handover $pid node2 --take "$here/$1" | name_of_job $1
    ctl park "$(<answers/$1.job)"
}
fetch_results() {
    local job=$(<answers/$1.job)
    ctl resume $job
    conclude $job
    ctl fetch $job
    counted $1/out
    seq 1000 | cmp - $1/link
    [ $1/input -ef $1/alias ]
}

save_handed_over() { hand_over taken; }
# Without a manifest, `fetch` knows an unchanged file by its ctime, which tar cannot restore.
open_handed_over() { rm taken/out; fetch_results taken; }

save_archives() { hand_over archived; }
open_archives() { fetch_results archived; }

# One has ended, and one is parked.
save_detached() {
    "${user[@]}" env -i -C / "$(command -v mosixctl)" run --detach /bin/sh -c 'echo result; exit 3' | name_of_job ended
    exits 3 ctl wait "$(<answers/ended.job)"
    "${user[@]}" env -i -C / "$(command -v mosixctl)" run --detach --retry 1 "$here/counter" | name_of_job detached
    await eval '[ -n "$(ctl logs "$(<answers/detached.job)")" ]'
    ctl park "$(<answers/detached.job)"
}
open_detached() {
    [ "$(ctl logs "$(<answers/ended.job)")" = result ]
    exits 3 ctl wait "$(<answers/ended.job)"
    ctl resume "$(<answers/detached.job)"
    conclude "$(<answers/detached.job)"
    ctl logs "$(<answers/detached.job)" >scratch/detached
    counted scratch/detached
}
