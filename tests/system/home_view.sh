# The scenarios of `home_view.rs`. `scenario.sh` has the helpers.
trap 'tail ./*.out' ERR
set -E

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

# psutil takes a process whose start time has changed for another one.
psutil_started_away() {
    "${stranger[@]}" sleep 1000 &
    local other=$!
    guest "subprocess.check_call(['python3', '-c', '''
import psutil
own = psutil.Process()
assert $other in psutil.pids() and own.is_running()'''])"
    wait $pid
    kill $other
}

# The parent cannot map the ledger for the usage of its child.
full_address_space() {
    waiting "
import time
reader, writer = os.pipe()
if not os.fork():
    while time.process_time() < 0.1: pass
    os.write(writer, b'.'), signal.pause()
os.read(reader, 1)
resource.setrlimit(resource.RLIMIT_AS, (1 << 20, -1))"
    refused 'was not moved and runs on' mosixctl migrate $pid node2
    kill $(pgrep -P $pid) $pid
    exits 143 wait $pid
}

open_while_written() {
    guest "
import threading
def read(path):
    for _ in range(3): open(path).close()
for number in range(300):
    with open(str(number), 'wb', 0) as file:
        readers = [threading.Thread(target=read, args=[file.name]) for _ in range(3)]
        for reader in readers: reader.start(), file.write(b'.')
        for reader in readers: reader.join()
        assert (os.stat(file.name).st_size, open(file.name).read()) == (3, '...'), number
os.mkdir('read'), step('end')"
    creates read
    runs_on $pid node2
    touch end
    wait $pid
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
    gcc -static -o static -x c - <<<'int pause(void), clock(void); int main(void) { return pause() + clock(); }'
    filed static.out ./static </dev/null
    await explained static 'may read its CPU time'
    refused 'may read its CPU time' mosixctl migrate $! node2
    kill $!
    gcc -static -o harmless -x c - <<<'int pause(void); int main(void) { pause(); }'
    filed harmless.out ./harmless </dev/null
    await explained harmless '"movable": true'
    exits 1 explained harmless 'CPU time in'
    kill $!
    cp /bin/dash loop
    filed loop.out ./loop -c 'until [ -e loop.end ]; do seq 99999 | sort -n | md5sum; done'
    local loop=$!
    await eval "mosixctl --json explain $loop | grep 'done by short commands'"
    touch loop.end
    wait $loop
    cp /usr/bin/time stopwatch
    filed time.out ./stopwatch setsid sh -c 'sleep 1000; exit' </dev/null
    await explained sleep 'stopwatch .* measures the CPU time'
    pkill -u 4242 -x sleep
    filed time.out /usr/bin/time -v sleep 1000 </dev/null
    await explained sleep 'would miss the page faults'
    pkill -u 4242 -x sleep
}

# Starts Python code of the user as $pid, which then waits.
waiting() {
    rm -rf ready
    filed waiting.out python3 -c "
import ctypes, os, resource, signal, threading
libc = ctypes.CDLL(None)
$1
os.mkdir('ready'), signal.pause()" </dev/null
    pid=$!
    creates ready
}

inexact_state() {
    stays() {
        waiting "$2"
        mosixctl --json explain $pid | grep "$1"
        [ "$1" = 'is stopped' ] || refused "$1" mosixctl migrate $pid node2
        kill -KILL $(pgrep -P $pid) $pid
    }
    stays 'seccomp filter' "
import struct
code = ctypes.create_string_buffer(struct.pack('HBBI', 6, 0, 0, 0x7fff0000))
assert libc.prctl(38, 1, 0, 0, 0) == libc.prctl(22, 2, struct.pack('HP', 1, ctypes.addressof(code))) == 0"
    stays 'ulimit -t' 'resource.setrlimit(resource.RLIMIT_CPU, (999, 999))'
    stays 'timer on a CPU clock' 'libc.timer_create(2, None, ctypes.byref(ctypes.c_long()))'
    stays 'is stopped' 'os.fork() or signal.raise_signal(signal.SIGSTOP); os.waitpid(-1, os.WUNTRACED)'
    stays SEM_UNDO "
up = lambda: libc.semop(libc.semget(0x6d6f, 1, 0o1600), (ctypes.c_short * 3)(0, 1, 0x1000), 1)
up(), os.fork() or os._exit(up()), os.wait()"
    ipcrm -S 0x6d6f
    gcc -o strict -x c - <<<'int prctl(int, long), read(int, char *, long); int main(void) { char byte; prctl(22, 1); read(0, &byte, 1); }'
    stays 'strict mode' "
import subprocess
child = subprocess.Popen('./strict', stdin=subprocess.PIPE)
while 'Seccomp:\t1' not in open(f'/proc/{child.pid}/status').read(): pass"
}

# The program has changed the instruction of times(2) that the patch of the CPU clocks replaces.
foreign_hook() {
    waiting "
memory, start = os.open('/proc/self/mem', os.O_RDWR), ctypes.cast(libc.times, ctypes.c_void_p).value
os.pwrite(memory, b'\x90' * 6, start + os.pread(memory, 32, start).index(b'\x0f\x05') + 2)
os.close(memory)"
    refused 'cannot restore the CPU clocks' mosixctl migrate $pid node2
    kill $pid
    exits 143 wait $pid
}

unopened_slave() {
    waiting "
master = os.open('/dev/ptmx', os.O_RDWR | os.O_NOCTTY)
libc.unlockpt(master)
libc.ptsname.restype = ctypes.c_char_p
signal.signal(signal.SIGUSR1, lambda *_: os._exit(os.open(libc.ptsname(master), os.O_RDWR) < 0))"
    for node in node2 home; do move $pid $node; done
    kill -USR1 $pid
    wait $pid
}

# Nothing in /proc shows this setting. Its selector lets all calls run.
own_system_calls() {
    waiting "
selector, zero = ctypes.c_char(), ctypes.c_long()
assert libc.prctl(59, ctypes.c_long(1), zero, zero, ctypes.byref(selector)) == 0"
    refused PR_SET_SYSCALL_USER_DISPATCH mosixctl migrate $pid node2
    kill $pid
    exits 143 wait $pid
}

# Each word is a node on which the job then computes. Two programs that stay at home measure it.
measured() {
    cat >job.py <<'END'
import mmap, os, resource, sys, time
page = mmap.mmap(-1, 1, mmap.MAP_PRIVATE)
for _ in range(20_000): page[0] = 1; page.madvise(mmap.MADV_DONTNEED)
for step in range(int(sys.argv[1]) + 1):
    while not os.path.exists(f"go{step}"): time.sleep(0.01)
    until = time.process_time() + 0.4
    b"x" * (100 << 20 if step == 1 else 1)
    while time.process_time() < until: pass
    os.mkdir(f"done{step}")
print(time.process_time(), resource.getrusage(resource.RUSAGE_SELF).ru_minflt)
END
    filed job.out setsid bash -c "TIMEFORMAT='%U %S'; export TIME='%U %S %M %R'; time /usr/bin/time timeout 999 python3 job.py $#" </dev/null
    local step=0 shell=$!
    pid=$shell
    touch go0
    for node; do
        creates done$((step++))
        pid=$(pgrep -s $shell python3)
        ! mosixctl --json explain $pid | grep measures || exit
        move $pid $node
        touch go$step
    done
    wait $shell
    awk 'NR == 1 { own = $1 } NR > 1 && ($1 + $2) / own > 0.9 && ($1 + $2) / own < 1.2 && (NF == 2 || $3 > 102400) { right++ } END { exit right != 2 }' job.out
    awk 'NR == 1 { faults = $2 } NR == 2 { exit $4 < 0.9 * faults }' job.out
}

# The third program of a process finds the CPU time and the peak memory of the first, also after a further move.
usage_after_exec() {
    cat >last.py <<'END'
import os, resource, time
def check():
    assert min(time.process_time(), time.thread_time(), sum(os.times()[2:4])) > 0.45
    assert resource.getrusage(resource.RUSAGE_SELF).ru_maxrss > 100 << 10
check(), os.mkdir("checked")
while not os.path.exists("end"): time.sleep(0.01)
check()
END
    guest "os.execlp('env', 'env', 'python3', 'last.py')" "
child = os.fork()
len(b'x' * (100 << 20))
while time.process_time() < 0.5: pass
os.wait() if child else os._exit(0)"
    creates checked
    runs_on $pid node2
    move $pid node3
    touch end
    wait $pid
}

# The parent leaves and is rebuilt twice, while its child is away.
measured_by_moving_parent() {
    waiting "
import time
signal.signal(signal.SIGUSR1, lambda *_: None)
if os.fork():
    usage = os.wait3(0)[2]
    print(usage, flush=True), os._exit(not 0.9 < sum(usage[:2]) < 1.8)
while time.process_time() < 1: pass"
    local child=$(pgrep -P $pid)
    move $child node3
    for node in node2 home node2 home; do move $pid $node; done
    kill -USR1 $child
    wait $pid
}

senders() {
    cat >parent.py <<'END'
import os, signal, subprocess, time
def step(name):
    while not os.path.exists(name): time.sleep(0.01)
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1, signal.SIGRTMIN])
reader, writer = os.pipe()
if not (child := os.fork()):
    os.close(reader), os.mkdir("ready")
    while info := signal.sigwaitinfo([signal.SIGUSR1, signal.SIGRTMIN]):
        os.write(writer, repr((info.si_pid, info.si_uid, info.si_code)).encode())
def expect(sender, code=0):
    assert (found := os.read(reader, 99).decode()) == repr((sender, 4242, code)), (found, sender)
os.close(writer)
old = subprocess.Popen(["sh", "-c", f"read line; kill -USR1 {child}; read line"], stdin=subprocess.PIPE, bufsize=0)
step("go")
os.kill(child, signal.SIGRTMIN), expect(os.getpid())
old.stdin.write(b"\n"), expect(old.pid)
expect(subprocess.Popen(["kill", "-USR1", str(child)]).pid)
expect(subprocess.Popen(["kill", "-USR1", "-q", "7", str(child)]).pid, -1)
os.killpg(0, signal.SIGUSR1), signal.sigwait([signal.SIGUSR1]), expect(os.getpid())
assert not signal.sigtimedwait([signal.SIGUSR1], 0.5), "the signal has come back"
os.kill(child, signal.SIGTERM), os.waitpid(child, 0)
END
    filed parent.out setsid python3 parent.py </dev/null
    pid=$!
    creates ready
    move "$(pgrep -o -P $pid python3)" node2
    touch go
    wait $pid
}

# The kernel sends the keys of a terminal. Init sends a flood itself.
senders_in_handlers() {
    gcc -o handler -x c - <<'END'
#include <signal.h>
#include <stdio.h>
#include <unistd.h>
void note(int signal, siginfo_t *info, void *context) { dprintf(9, "%d %d\n", info->si_code, info->si_pid); }
int main(int count, char **arguments) {
    siginfo_t info = {0};
    sigset_t set = {1 << (SIGINT - 1)};
    if (arguments[1][0] == 'w' && !sigprocmask(SIG_BLOCK, &set, 0))
        do note(0, &info, 0);
        while (sigwaitinfo(&set, &info) > 0);
    sigaction(SIGINT, &(struct sigaction){.sa_sigaction = note, .sa_flags = SA_SIGINFO}, 0);
    for (note(0, &(siginfo_t){0}, 0);;) pause();
}
END
    for way in handles waits; do hears_senders; done
}

hears_senders() {
    python_job "
import pty
reader, writer = os.pipe()
child, terminal = pty.fork()
child or (os.close(reader), os.dup2(writer, 9), os.execl('handler', 'handler', '$way'))
heard = os.fdopen(reader).readline
heard()" "
os.write(terminal, b'\3')
assert (found := heard()) == '128 0\n', found
for _ in range(1000):
    os.kill(child, signal.SIGINT)
    assert (found := heard()) == f'0 {os.getpid()}\n', found
os.kill(child, signal.SIGKILL), os.wait()"
    move "$(pgrep -P $pid handler)" node2
    touch go
    wait $pid
}

cores() {
    # Only the machine's own namespace has a `core_pattern`.
    [ "$(cat /proc/sys/kernel/core_pattern)" = core ] || { echo 'skipped: kernel.core_pattern is not "core"'; return; }
    for crash in 'os.abort()' 'ctypes.string_at(8)' 'ctypes.string_at(1 << 62)' 'os.mkdir("waits"), time.sleep(999)'; do
        python_job "
import ctypes, resource, threading
resource.setrlimit(resource.RLIMIT_CORE, (-1, -1))
if not (child := os.fork()):
    threading.Thread(target=time.sleep, args=[999]).start(), step('go'), $crash" "
if 'waits' in '''$crash''': step('waits'), os.kill(child, signal.SIGXCPU)
assert os.WCOREDUMP(status := os.waitpid(child, 0)[1]), status"
        move "$(pgrep -P $pid)" node2
        touch go
        wait $pid
        rm core*
    done
}

main_thread_exits() {
    guest "
import ctypes, threading
def survive():
    while 'zombie' not in open('/proc/self/status').read(): time.sleep(0.01)
    os.mkfifo('fifo'), os._exit(0)
threading.Thread(target=survive).start(), ctypes.CDLL(None).syscall(60, 0)"
    wait $pid
    test -p fifo
}

duplicated_position() {
    python_job "
log = os.open('log', os.O_WRONLY | os.O_CREAT)
if not (child := os.fork()):
    step('written'), os._exit(os.lseek(os.dup2(log, 77), 0, os.SEEK_CUR))" "
os.write(log, b'home'), os.mkdir('written')
assert (status := os.waitpid(child, 0)[1]) == 4 << 8, status"
    move "$(pgrep -P $pid)" node2
    touch go
    wait $pid
}

direct_open() {
    gcc -static -o static -x c - <<<'int open(const char *, int); int main(int count, char **paths) { return open(paths[1], 0) < 0; }'
    "${stranger[@]}" sleep 1000 &
    local other=$!
    guest "
for path in 'static', '/proc/cpuinfo': subprocess.check_call(['./static', path])
os.mkdir('read'), step('look'), subprocess.check_call(['./static', '/proc/$other/stat'])"
    creates read
    runs_on $pid node2
    touch look
    wait $pid
    kill $other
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

# The shim has these files open, too, and carries the parent.
users_killed() {
    guest "
for child in [subprocess.Popen(['sleep', '1000'], stdout=open('result', 'w')), server]: assert child.wait() == -9" "
import socket
with socket.create_server(('127.0.0.1', 4711)) as port: server = subprocess.Popen(['sleep', '1000'], stdin=port)"
    await "${user[@]}" fuser result
    for name in result guest.out 4711/tcp; do [ "$(ps -o uid= $(fuser $name) | sort -u)" -eq 4242 ]; done
    await eval '! fuser result | grep -w $pid'
    fuser -k result 4711/tcp
    wait $pid
}

terminal_options() {
    mount -t devpts -o newinstance,ptmxmode=666,mode=660,gid=77 devpts /dev/pts
    guest "
step('open')
slave = os.fstat(os.openpty()[1])
assert (slave.st_gid, slave.st_mode & 0o777) == (77, 0o660), slave"
    umount -l /dev/pts
    move $pid node3
    touch open
    wait $pid
}

continued_child() {
    guest "child.send_signal(signal.SIGCONT), os.mkdir('continued'), exit(child.wait() != -15)" "
child = subprocess.Popen(['sleep', '1000'])
child.send_signal(signal.SIGSTOP), os.waitpid(child.pid, os.WUNTRACED)"
    creates continued
    pkill -P $pid
    wait $pid
}

# prctl 65 is PR_SET_MDWE. The process sets it at home or away.
mdwe() {
    local set='import ctypes; prctl = ctypes.CDLL(None).prctl; prctl(65, 1, 0, 0, 0); flags = prctl(66, 0, 0, 0, 0)'
    local check="
for node in 'node3', 'home':
    os.mkdir('to-' + node), step('on-' + node)
    assert prctl(66, 0, 0, 0, 0) == flags"
    for where in home away; do
        if [ $where = home ]; then guest "$check" "$set"; else guest "$set$check"; fi
        for node in node3 home; do creates to-$node; move $pid $node; touch on-$node; done
        wait $pid
        rm -r to-* on-*
    done
}

file_system_status() {
    mkdir disk
    mount -t tmpfs -o noexec tmpfs disk
    guest "assert describe() == at_home, (describe(), at_home); os.mkdir('same'), step('end'); assert describe() == at_home" "
import fcntl
locked = open('disk/locked', 'w+'); fcntl.flock(locked, fcntl.LOCK_EX)
files = '.', 'disk', os.open('disk', os.O_RDONLY), locked.fileno()
describe = lambda: [(os.statvfs(file).f_fsid, os.statvfs(file).f_flag, os.pathconf(file, 'PC_FILESIZEBITS')) for file in files] + [subprocess.getoutput('stat -f -c %T,%i . disk absent')]
at_home = describe()"
    creates same
    runs_on $pid node2
    move $pid home
    touch end
    wait $pid
    umount --lazy disk
}

# A program that is started away knows a file that is served as a descriptor by its name.
shared_file_identity() {
    install -o 4242 /dev/null data
    echo contents >data
    { guest "
assert subprocess.call(['cp', '/dev/stdin', 'data'], stdin=7) == 1
assert subprocess.check_output(['stat', '-Lc', '%d:%i', '/dev/stdin'], stdin=7, text=True) == '$(stat -c %d:%i data)\n'"; wait $pid; } 7<data
    [ "$(cat data)" = contents ]
}

# Each write that home cannot do fails itself, to a new file as to a shared output. There is room for the first ones.
full_disk() {
    mount --mkdir -t tmpfs -o size=24m,mode=777 tmpfs disk
    { guest "
for name in 'disk/new', None:
    fd, done = os.open(name, os.O_WRONLY | os.O_CREAT) if name else 7, 0
    try:
        while True: done += os.write(fd, bytes(100_000))
    except OSError as error: assert error.errno == 28, error
    assert done == os.fstat(fd).st_size == 24 << 20, done
    assert os.system('echo new >disk/other') and os.system('echo new >&7')
    os.ftruncate(fd, 0), os.close(fd)
small, large = (os.open(name, os.O_WRONLY | os.O_CREAT) for name in ['disk/small', 'disk/large'])
os.write(small, b'1'), os.posix_fallocate(large, 0, (24 << 20) - 4096)
assert os.write(small, bytes(100_000)) == 4095"; wait $pid; } 7>disk/shared
    umount --lazy disk
}

# The limit counts from home's end of the file, or from home's position.
shared_size_limit() {
    head -c 1000 /dev/zero >appended
    { head -c 1000 /dev/zero >&8; guest "
import resource
resource.setrlimit(resource.RLIMIT_FSIZE, (1024, 1024))
for fd in 7, 8:
    assert os.write(fd, bytes(100)) == 24
    assert subprocess.call(['echo'], stdout=fd) == -25"; wait $pid; } 7>>appended 8>continued
    [ "$(cat appended continued | wc -c)" = 2048 ]
}

# Home moves the guest's working directory, and gives its name to another one.
renamed_directory() {
    mkdir -p old/job/below && mkdir -m 777 new
    echo old >old/name
    echo new >new/name
    guest "
import time
os.chdir('old/job/below')
open('$here/new/ready', 'w').close()
while open('../../name').read() != 'new\n': time.sleep(0.01)
assert os.getcwd() == '$here/new/job/below', os.getcwd()"
    creates new/ready
    mv old/job new
    mkdir old/job
    wait $pid
}

# The guest has cached the directory below the mount. A signal tells it of each change.
new_mount() {
    mkdir disk
    touch disk/below
    guest "
for step, name in enumerate(['below', 'above', 'below']):
    assert os.listdir('disk') == [name] and os.path.exists('disk/below') == (name == 'below')
    os.mkdir(f'seen{step}')
    if step < 2: signal.sigwait([signal.SIGUSR1])" "signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])"
    creates seen0
    mount -t tmpfs tmpfs disk
    touch disk/above
    kill -USR1 $pid
    creates seen1
    umount --lazy disk
    kill -USR1 $pid
    wait $pid
}

stopped_states() {
    states() { [ "$(ps -o s= $pid)$(ps -o s= $child)" = "$1" ]; }
    guest "exit(child.wait() != -15)" "child = subprocess.Popen(['sleep', '1000'])"
    local child=$(pgrep -P $pid)
    kill -STOP $child
    await states ST
    kill -CONT $child
    kill -STOP $pid
    await states TS
    kill -STOP $child
    for node in node3 home; do await states TT; move $pid $node; done
    await states TT
    kill -CONT $pid $child
    await states SS
    kill $child
    wait $pid
}

# The pseudo-terminal prevents a rebuild. A mapping of the served file would keep its stores until an unlock.
shared_mapping() {
    guest "ends = os.openpty(); os.mkdir('opened'), step('map'); data = mmap.mmap(file.fileno(), 0); data[:] = b'new'; os.mkdir('stored'), step('end')" "
import fcntl, mmap
file = open('data', 'wb+', buffering=0); file.write(b'old'), fcntl.flock(file, fcntl.LOCK_EX)"
    creates opened
    move $pid home | grep 'pseudo-terminal'
    touch map
    creates stored
    if grep -q fuse_passthrough_mmap /proc/kallsyms; then grep -x new data; fi
    touch end
    wait $pid
    grep -x new data
}

# Only sockets of one user can.
shared_port() {
    guest "socket.create_server(first.getsockname(), reuse_port=True)" "
import socket
first = socket.create_server(('127.0.0.1', 0), reuse_port=True)
second = socket.create_server(first.getsockname(), reuse_port=True)"
    wait $pid
}

# The program makes one call after its start, because the first may recall it.
direct_lookups() {
    "${stranger[@]}" sleep 1000 &
    local other=$!
    gcc -static -o direct -DOTHER="\"/proc/$other/cwd\"" -x c - <<'END'
#include <fcntl.h>
#include <stdio.h>
#include <sys/vfs.h>
#include <unistd.h>
int main(int count, char **arguments) {
    struct statfs found = {0};
    char link[4096];
    switch (*arguments[1]) {
    case 's': statfs(".", &found); break;
    case 'f': fstatfs(open(".", O_RDONLY), &found); break;
    case 'r': found.f_type = readlinkat(AT_FDCWD, OTHER, link, sizeof link); break;
    case 'a': found.f_type = faccessat(AT_FDCWD, OTHER, F_OK, AT_SYMLINK_NOFOLLOW);
    }
    return printf("%lx", found.f_type) < 0;
}
END
    for call in statfs fstatfs readlinkat access; do
        guest "assert run() == at_home, at_home" "run = lambda: subprocess.check_output(['./direct', '$call']); at_home = run()"
        wait $pid
    done
    kill $other
}

io_counters() {
    guest "assert psutil.net_io_counters(pernic=True).keys() == devices; os.mkdir('measured'), step('exit')" \
        "import psutil; devices = psutil.net_io_counters(pernic=True).keys()"
    creates measured
    await runs_on $pid node1
    touch exit
    wait $pid
    guest "
own = psutil.Process()
psutil.net_io_counters(), psutil.disk_io_counters(), psutil.cpu_count(), own.cpu_percent(), own.memory_info(), own.num_fds()
os.mkdir('polled'), step('cat'), os.system('cat /proc/diskstats'), os.mkdir('printed'), step('end')" "import msgpack, psutil, tornado.util"
    creates polled
    runs_on $pid node2
    touch cat
    creates printed
    await runs_on $pid node1
    touch end
    wait $pid
}

many_file_systems() {
    for disk in {1..7}; do mount --mkdir -t tmpfs tmpfs $disk; done
    python_job "
import fcntl
files = [open(f'{disk}/lock', 'w') for disk in range(1, 8)]
for file in files: fcntl.flock(file, fcntl.LOCK_EX)
devices = lambda: [os.fstat(file.fileno()).st_dev for file in files]" "
files.pop().close(), files.pop().close()
at_home = devices()
os.mkdir('closed'), step('end')
assert devices() == at_home"
    mosixctl --json explain $pid | grep 'more than 6 file systems'
    refused 'more than 6 file systems' mosixctl migrate $pid node2
    touch go
    creates closed
    move $pid node2
    touch end
    wait $pid
    umount --lazy {1..7}
}

# $1 is `file_order.py`, and $2 one of its ways. The writer runs on the node $3.
file_order() {
    cp "$1" order.py
    install -d -o 4242 files
    python_job "" "os.chdir('files'), os.execlp('python3', 'python3', '../order.py', 'write', '$2', '0')"
    local writer=$pid
    [ $3 = node1 ] || move $pid $3
    touch go
    creates files/written
    guest "subprocess.check_call(['python3', '../order.py', 'read', '$2', '200'], cwd='files'), os.mkdir('read'), step('end')"
    creates read
    runs_on $pid node2
    [ $3 = node1 ] || runs_on $writer $3
    touch end
    wait $pid
    kill $writer
    exits 143 wait $writer
}

# One guest maps the file `4`. Another reads the files before it, so that it is read ahead, and then one after it.
read_ahead_of_mapping() {
    install -d -o 4242 files
    for name in 1 2 3 4 5; do "${user[@]}" sh -c "echo $name >files/$name"; done
    guest "import mmap; memory = mmap.mmap(os.open('files/4', os.O_RDWR), 0); os.mkdir('mapped'), step('end')"
    local mapper=$pid
    creates mapped
    guest "os.listdir('files'); assert [open('files/' + name).read() for name in '1235'] == ['1\\n', '2\\n', '3\\n', '5\\n']; time.sleep(2)"
    wait $pid
    runs_on $mapper node2
    touch end
    wait $mapper
}

# The guest answers each line with the contents of a cached file, which home changes for some lines. $1 is the code of a second thread.
input_after_change() {
    echo 0 >state
    mkfifo answers
    sleep 1000 &
    local other=$!
    ask() {
        set +x
        await test -e go
        for round in $(seq 0 499); do
            ((round % 5)) || echo $((round / 5)) 1<>state
            echo
            read -r answer
            [ "$answer" = $((round / 5)) ]
        done
        touch asked
        await test -e end
    }
    exec 8> >(cat >answers)
    ask <answers 8>&- | "${user[@]}" python3 -c "
import contextlib, os, sys, threading
def beside(other=$other):
    $1
os.mkdir('ready')
for count, _ in enumerate(sys.stdin):
    if count == 0: threading.Thread(target=beside, daemon=True).start()
    print(open('state').read(), end='', flush=True)" >&8 8>&- &
    exec 8>&-
    pid=$!
    creates ready
    move $pid node2
    touch go
    creates asked
    runs_on $pid node2
    touch end
    wait $pid
    kill $other
}
