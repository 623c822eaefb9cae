# The scenarios of `home_view.rs`. `scenario.sh` has the helpers.
trap 'tail ./*.out' ERR
set -E

# Starts Python code of the user as $pid in a session of its own, and moves it to node2. `step(NAME)` waits for that file.
guest() {
    rm -rf ready go
    filed guest.out setsid python3 -c "
import os, signal, subprocess, time
def step(name):
    while not os.path.exists(name): time.sleep(0.01)
os.mkdir('ready'), step('go')
$1" </dev/null
    pid=$!
    await test -e ready
    move $pid node2
    touch go
}

# Waits for a file that $pid creates.
creates() { until [ -e "$1" ]; do kill -0 $pid; sleep 0.05; done; }

other_process() {
    "${stranger[@]}" sleep 1000 &
    local other=$!
    mkdir disk
    mount -t tmpfs tmpfs disk
    for test in "os.path.isdir('/proc/$other')" "'$other' in os.listdir('/proc')" "os.system('ps -p $other') == 0" \
        "os.system('mountpoint $here/disk') == 0" "os.chdir('/proc/$$') or open('comm').read() == 'bash\n'"; do
        guest "assert $test"
        wait $pid
    done
    umount disk
    kill $other
}

local_files() {
    guest "
child = subprocess.Popen('sleep 0.1; nproc; ls -l /; free; realpath /proc/self/exe', shell=True)
for path in f'{child.pid}/status', 'cpuinfo', 'self/cgroup', 'self/mountinfo': open('/proc/' + path).read()
assert child.wait() == 0 and not os.path.exists(f'/proc/{child.pid}/stat')
os.mkdir('read'), step('end')"
    creates read
    runs_on $pid node2
    touch end
    wait $pid
}

used_files() {
    install -o 4242 /bin/sleep solver
    guest "
os.mkdir('inner')
with open('result', 'w') as result: child = subprocess.Popen(['../solver', '1000'], cwd='inner', stdout=result)
with open('log', 'w'): step('close')
step('end'), child.kill(), child.wait()
open('solver', 'w')"
    is_used_by() { [ "$(echo $("${user[@]}" fuser "$1"))" = "$2" ]; }
    await pgrep -P $pid solver
    for file in solver result inner; do await is_used_by $file "$(pgrep -P $pid solver)"; done
    await is_used_by log $pid
    move $pid node3
    refused 'Text file busy' env LC_ALL=C cp /bin/true solver
    touch close
    await is_used_by log ''
    touch end
    wait $pid
}

# The guest forks after a quiet time, so home has no stub of the child at first.
forking_guest() {
    guest "
time.sleep(1)
if os.fork(): time.sleep(1000)
os.mkdir('forked'), step('end'), os.mkdir('survived')"
    { until [ -e forked ]; do sleep 0.002; done; } 2>/dev/null
}

group_signal() {
    forking_guest
    kill -- -$pid
    exits 143 wait $pid
    touch end
    await exits 1 pgrep -s $pid
    [ ! -e survived ]
}

leader_killed() {
    forking_guest
    kill -KILL $pid
    exits 137 wait $pid
    touch end
    await test -e survived
}

deleted_program() {
    local pids=() moves=()
    install -o 4242 /bin/sleep solver
    for copy in 1 2 3; do
        filed $copy.out ./solver 1000 </dev/null
        pids+=($!)
        await grep solver /proc/$!/comm
        move $! node2
    done
    rm solver
    local changed=$(stat -c %y .)
    for pid in "${pids[@]}"; do
        move $pid home | grep '"rebuilt": true' &
        moves+=($!)
    done
    for move in "${moves[@]}"; do wait $move; done
    [ "$(stat -c %y .)" = "$changed" ]
    for pid in "${pids[@]}"; do kill $pid; exits 143 wait $pid; done
}

unsafe_programs() {
    explained() { mosixctl --json explain "$(pgrep -u 4242 -x "$1")" | grep "$2"; }
    gcc -static -o static -x c - <<<'int pause(void); int main(void) { pause(); }'
    filed static.out ./static </dev/null
    await explained static 'is linked statically'
    kill $!
    cp /usr/bin/time stopwatch
    filed time.out ./stopwatch sh -c 'sleep 1000; exit' </dev/null
    await explained sleep 'stopwatch .* measures the CPU time'
    pkill -u 4242 -x sleep
}

other_library() {
    install -D -t libc "$1"/{libc.so.6,ld-linux-x86-64.so.2}
    gcc -o program "$2" -Wl,--dynamic-linker="$here/libc/ld-linux-x86-64.so.2",-rpath="$here/libc"
    "${stranger[@]}" sleep 1000 &
    local other=$!
    filed program.out ./program /proc/$other/stat </dev/null
    pid=$!
    creates ready
    move $pid node2
    move $pid node3
    touch go
    creates started
    runs_on $pid node3
    touch look
    wait $pid
    kill $other
}
