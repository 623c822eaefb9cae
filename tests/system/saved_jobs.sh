# `scenario.sh` has the helpers.
as() { "${user[@]}" "$@"; }
pid_of() { mosixctl --json jobs "$1" | sed -n 's/.*"pid": \([0-9]*\).*/\1/p'; }

# A power cut has lost the end of the output.
short_output() {
    filed out setsid perl -e "$counter" </dev/null
    pid=$!
    grows out
    mkdir -m 700 saved
    mosixctl checkpoint $pid saved/1
    grows out
    local kept=$(stat -c %s out)
    grows out
    mosixctl checkpoint $pid saved/2
    kill -KILL $pid
    exits 137 wait $pid
    truncate -s $kept out
    refused 'is missing from .*/out' mosixctl restore --cut-files saved/2
    [ "$(stat -c %s out)" = $kept ]
    mosixctl restore --cut-files saved 2>said </dev/null &
    await grep 'truncated to their saved size' said
    grep 'an older checkpoint is used' said
    grows out
    kill -USR1 $pid
    exits 7 wait $!
    counted out
}

deleted() {
    deleted_in /tmp
    deleted_in /dev/shm
}

deleted_in() {
    local dir=$(as mktemp -d -p "$1")
    cd "$dir"
    as touch 1.order 2.order
    local job=$(as mosixctl run --detach perl -e 'sleep 1 until -e "go"; print <*.order>')
    cd /
    as mosixctl park $job
    rm "$dir/2.order"
    as mosixctl resume $job
    [ "$(ls "$dir")" = 1.order ]
    as mosixctl park $job
    rm -r "$dir"
    refused 'resume --force' as mosixctl resume $job
    exits 1 test -e "$dir"
    as mosixctl resume --force $job
    touch "$dir/go"
    as mosixctl wait $job
    [ "$(as mosixctl logs $job)" = 1.order ]
    rm -r "$dir"
}

interrupted() {
    as env --default-signal python3 -c "
import os, pty, re, subprocess, time
def ctl(*words): return subprocess.run(['mosixctl', *map(str, words)], stdout=subprocess.PIPE, text=True)
def count(pattern): return len(subprocess.run(['pgrep', '-u', '4242', '-f', pattern], stdout=subprocess.PIPE).stdout.split())
def until(is_true):
    while not is_true(): time.sleep(0.05)
shell, terminal = pty.fork()
if shell == 0: os.execvp('bash', ['bash', '--norc'])
for round in range(6):
    os.write(terminal, b'sleep 600 | tee log\n')
    until(lambda: count('^(sleep 600|tee log)') == 2)
    job = re.search(r'job (\S+-\d+)', ctl('park', os.tcgetpgrp(terminal)).stdout)[1]
    ctl('resume', job).check_returncode()
    until(lambda: count('^[^ ]*mosixctl .*--watchdog') == 2)
    os.write(terminal, b'\x03') if round % 2 else os.killpg(os.tcgetpgrp(terminal), 2)
    status = ctl('wait', job).returncode
    until(lambda: os.tcgetpgrp(terminal) == shell)
    os.write(terminal, b'echo statuses \${PIPESTATUS[@]}.\n')
    shown = ''
    while not (statuses := re.search(r'statuses ([\d ]+)\.', shown)): shown += os.read(terminal, 4096).decode()
    assert (status, statuses[1]) == (130, '130 130') and 'has not ended' not in shown, (status, shown)
    until(lambda: count('^[^ ]*mosixctl .*--watchdog') == 0)"
}

# The script would ignore the loss of its child.
crashes() {
    local script='perl -e "open F, q(>>starts); print F qq(\$\$\n); close F; sleep 1 until -e q(end)"; echo "ended with $?"'
    local job=$(as mosixctl run --detach --retry 2 sh -c "$script")
    await test -s starts
    move "$(cat starts)" node2
    move "$(cat starts)" home
    move "$(cat starts)" node2
    [ "$(wc -l <starts)" = 1 ]
    await grep 'TracerPid:.[1-9]' "/proc/$(cat starts)/task/$(cat starts)/status"
    kill -KILL "$(awk '/TracerPid/ { print $2 }' "/proc/$(cat starts)/task/$(cat starts)/status")"
    await longer starts 1
    local second=$(tail -n 1 starts)
    kill -KILL "$(ps -o ppid= -p "$(pid_of $job)")"
    await longer starts 2
    await exits 1 kill -0 $second
    touch end
    as mosixctl wait $job
    [ "$(as mosixctl logs $job 2>err | tail -n 1)" = 'ended with 0' ]
    grep 'its keeper was killed, so the job starts again; retries left: 0' err
}

# Each job leaves 400 KiB, and the user may keep 1 MiB.
ended() {
    for round in $(seq 6); do
        as mosixctl wait "$(as mosixctl run --detach head -c 400K /dev/zero)"
        await exits 1 pgrep mosix-keeper
    done
    listed node1-6
    exits 1 listed node1-1
    as mosixctl events | grep 'node1-1 is removed'
}

# The saved PID is among the next that the kernel gives out, as it may be after a reboot.
next_pids() {
    local cursor=/proc/sys/kernel/ns_last_pid
    echo 20000 >$cursor
    pid=$(setsid "${user[@]}" sh -c 'echo $$; exec perl -e "$0" >out 2>&1 </dev/null' "$counter" &)
    grows out
    mosixctl checkpoint $pid "$here.saved"
    for distance in 2 3 4 6 8 12; do
        mosixctl park $pid
        echo $((pid - distance)) >$cursor
        mosixctl resume node1-1
        grows out
        pid=$(pid_of node1-1)
    done
    mosixctl kill -USR1 node1-1
    exits 7 mosixctl wait node1-1
    pid=$(mosixctl --json inspect "$here.saved" | sed -n 's/.*"pid": \([0-9]*\).*/\1/p')
    for distance in 2 3 4 6 8 12; do
        echo $((pid - distance)) >$cursor
        mosixctl restore --cut-files --own-pids "$here.saved" 2>said-$distance </dev/null &
        # Builtins use up no PID.
        until [ -s said-$distance ]; do :; done
        kill -USR1 $!
        exits 7 wait $!
        counted out
    done
}
