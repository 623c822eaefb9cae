# The scenarios of `environments.rs`. `scenario.sh` has the helpers.
trap 'tail ./*.out' ERR
set -E

# Starts Python code of the user in this session, with its PID in the variable $1, and moves it to node2. `step(NAME)` waits for a file, and
# `reach(NAME)` creates one.
sibling() {
    filed "$1.out" python3 -c "
import errno, fcntl, mmap, os, select, signal, struct, time
def step(name):
    while not os.path.exists(name): time.sleep(0.01)
def reach(name): os.mkdir(name)
def is_locked(lock, *arguments):
    try: lock(*arguments)
    except BlockingIOError: return True
reach('$1.ready'), step('$1.go')
$2" <&0
    pid=$!
    printf -v "$1" %s $pid
    creates "$1.ready"
    move $pid node2
    touch "$1.go"
}

# Lets the test count the environments.
counted_by_test() { touch together; await test -e counted; }

# The witness uses the files that its siblings have opened first.
endings() {
    mount --mkdir -t tmpfs -o size=1m,mode=777 tmpfs disk
    seq 300000 >data
    mkfifo -m 666 fifo
    "${user[@]}" cp data deleted
    local opens="files = [open(name) for name in ['data', 'deleted']]"
    sibling killed "$opens; log = open('killed.log', 'w', 1); reach('killed.opened')
while True: print('line', file=log); time.sleep(0.001)"
    sibling recalled "$opens; reach('recalled.opened'), step('recall'), open('fifo', 'w').write(files[1].read())"
    sibling full "$opens; reach('full.opened'), step('fill')
try: open('disk/large', 'wb', 0).writelines([bytes(100_000)] * 20)
except OSError as error: assert error.errno == errno.ENOSPC
else: assert False"
    sibling hopping "$opens; reach('hopping.opened'), step('hopped'); assert files[0].read() == files[1].read()"
    sibling witness "$opens; log = open('witness.log', 'w', 1); reach('witness.opened'); count = 0
while not os.path.exists('end'):
    count += 1
    print(count, file=log), os.fstat(files[1].fileno()), os.getcwd(), time.sleep(0.01)
assert files[0].read() == files[1].read() != '' and open('killed.log').read().count('line\n') == int(open('end').read())
print(count, file=log), log.close()"
    for name in killed recalled full hopping witness; do creates $name.opened; done
    counted_by_test
    rm deleted
    grows killed.log
    kill -KILL $killed
    exits 137 wait $killed
    local lines=$(wc -l <killed.log)
    touch recall
    cmp fifo data
    wait $recalled
    touch fill
    wait $full
    # Another guest has the deleted file open, so it can only go home.
    refused deleted mosixctl migrate $hopping node3
    move $hopping node1
    touch hopped
    wait $hopping
    grows witness.log
    runs_on $witness node2
    echo $lines >lines && mv lines end
    wait $witness
    counted witness.log
    umount --lazy disk
}

locks() {
    "${user[@]}" sh -c 'echo text | tee whole record'
    local opens="whole, record = open('whole'), open('record', 'r+')"
    local takes="fcntl.flock(whole, fcntl.LOCK_EX), fcntl.lockf(record, fcntl.LOCK_EX)"
    local refuses="assert is_locked(fcntl.flock, whole, fcntl.LOCK_SH | fcntl.LOCK_NB)
assert is_locked(fcntl.lockf, record, fcntl.LOCK_SH | fcntl.LOCK_NB)"
    sibling killed "$opens; $takes; reach('first'), time.sleep(1000)"
    creates first
    sibling returning "$opens
$refuses
reach('waits'); $takes; reach('second'), step('release')"
    creates waits
    sibling witness "$opens; reach('opened'), step('at_home')
$refuses
holder = struct.unpack('hhqqi', fcntl.fcntl(record, fcntl.F_GETLK, struct.pack('hhqqi', fcntl.F_WRLCK, 0, 0, 0, 0)))
assert holder[0] == fcntl.F_WRLCK
reach('release'); $takes; reach('third'), step('end')"
    sibling idle "$opens; reach('idle.opened'), step('end')"
    creates opened && creates idle.opened
    counted_by_test
    # A sibling's lock on a file does not keep a job from moving on.
    move $idle node3
    [ ! -e second ]
    kill -KILL $killed
    pid=$returning creates second
    exits 1 flock --nonblock whole true
    until move $returning node1; do sleep 0.1; done
    touch at_home
    pid=$witness creates third
    wait $returning
    runs_on $witness node2
    touch end
    wait $witness
    wait $idle
}

mappings() {
    "${user[@]}" sh -c 'echo 0 >shared'
    sibling reader "step('stored'); assert open('shared').read(1) == '1'
file = open('shared', 'rb', 0); reach('read'), step('again')
assert os.pread(file.fileno(), 1, 0) == b'2'
reach('done'), step('end')"
    sibling mapper "file = open('shared', 'r+'); memory = mmap.mmap(file.fileno(), 1); reach('mapped'), step('counted')
memory[0:1] = b'1'; reach('stored'), step('read')
memory[0:1] = b'2'; reach('again'), step('end')"
    creates mapped
    runs_on $mapper node2
    counted_by_test
    pid=$reader creates done
    runs_on $reader node2
    exits 1 runs_on $mapper node2
    touch end
    wait $reader
    wait $mapper
}

# The writer tells the reader of a round by a signal, and then by a change. The reader must never see the change first.
order() {
    "${user[@]}" sh -c 'echo 00000000 | tee content size mode cached'
    local rounds="rounds = enumerate(['content', 'size', 'mode', 'cached'] * 100, 1)"
    sibling reader "$rounds
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
early = os.open('content', os.O_RDONLY); reach('early'), step('opened'); late = os.open('cached', os.O_RDONLY)
def seen(way):
    if way == 'size': return os.stat(way).st_size - 100
    if way == 'mode': return os.stat(way).st_mtime
    return int(os.pread(early if way == 'content' else late, 8, 0))
for number, way in rounds:
    reach(f'round{number}')
    while seen(way) != number: pass
    assert signal.sigtimedwait([signal.SIGUSR1], 0), way"
    creates early
    sibling writer "$rounds
files = {name: os.open(name, os.O_WRONLY) for name in ['content', 'size', 'cached']}; step('counted'), reach('opened')
for number, way in rounds:
    while not os.path.exists(f'round{number}'): time.sleep(0.001)
    os.kill($reader, signal.SIGUSR1)
    if way == 'size': os.pwrite(files[way], b'.', 99 + number)
    elif way == 'mode': os.utime(way, (number, number))
    else: os.pwrite(files[way], b'%08d' % number, 0)"
    counted_by_test
    wait $reader
    wait $writer
}

replacing() {
    "${user[@]}" touch name
    for writer in first second; do
        sibling $writer "step('counted')
while not os.path.exists('end'): open('$writer', 'w').close(), os.rename('$writer', 'name')"
    done
    sibling user_of_name "step('counted')
for _ in range(500): os.utime('name'), open('name').close(), os.chmod('name', 0o644), open('name', 'a').close()"
    counted_by_test
    wait $user_of_name
    touch end
    wait $first
    wait $second
}

# The witness works on a file system of which it knows only through the cache of its sibling.
unmounting() {
    for disk in ended used; do
        mount --mkdir -t tmpfs -o mode=777 tmpfs $disk
        "${user[@]}" sh -c "mkdir $disk/dir && seq 100000 >$disk/dir/data && cp /bin/true $disk/dir"
    done
    sibling leaving "for disk in ['ended', 'used', 'ended']:
    open(disk + '/dir/data').read(), os.listdir(disk + '/dir'), os.system(disk + '/dir/true')
reach('warm'), step('counted')"
    creates warm
    sibling witness "os.chdir('used/dir'), reach('$here/entered'), step('$here/end'), open('result', 'w').close()"
    creates entered
    counted_by_test
    wait $leaving
    await umount ended
    mv used/dir used/renamed
    runs_on $witness node2
    touch end
    wait $witness
    [ -e used/renamed/result ]
    umount --lazy used
}

# The shim opens the mapped file before the move, which must not count as an open by a stranger.
following() {
    "${user[@]}" sh -c 'echo 0 >shared'
    sibling first "step('end')"
    sibling mapper "file = open('shared', 'r+'); memory = mmap.mmap(file.fileno(), 1); memory[0:1] = b'1'; reach('mapped'), step('end')"
    creates mapped
    counted_by_test
    move $first node3
    move $mapper node3
    runs_on $mapper node3
    touch end
    wait $first
    wait $mapper
    [ "$(cat shared)" = 1 ]
}

# For the first overlay on a stub, `mosixd` mounts two file systems at home.
overlays() {
    sibling busy "while time.process_time() < 1 and not os.path.exists('end'): pass
step('end')"
    await grep -q " /proc/$busy/stat " /proc/self/mountinfo
    sibling later "step('end')"
    counted_by_test
    touch end
    wait $busy
    wait $later
}
