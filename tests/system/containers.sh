# Starts Python code in a container as $pid, with further options of bwrap. The code calls `step(NAME)` to wait for a file.
contained() {
    rm -rf job/* && install -d -o 4242 job job/below
    printf '%s\n' 'import os, time' 'def step(name):' '    os.mkdir(f"/job/at-{name}")' \
        '    while not os.path.exists(f"/job/{name}"): time.sleep(0.01)' "$1" >job/job.py
    filed job.out setsid bwrap --ro-bind /usr /usr --symlink usr/lib /lib --symlink usr/lib64 /lib64 --proc /proc --dev /dev --tmpfs /tmp \
        --bind job /job --chdir /job "${@:2}" /usr/bin/python3 /job/job.py </dev/null
    outer=$!
    reaches 0
    pid=$(pgrep -P $outer)
}

reaches() { until [ -e "job/at-$1" ]; do kill -0 $outer || { cat job.out; false; }; sleep 0.05; done; }
ends() { wait $outer || { cat job.out; false; }; }

view() {
    contained '
import errno, socket, subprocess, tempfile, threading
def error(work, *arguments):
    try: work(*arguments)
    except OSError as error: return errno.errorcode[error.errno]
def look():
    os.stat("/twice/below/.."), os.chdir("/job"), os.listdir("/twice")
    status = [line for line in open("/proc/self/status") if line.startswith(("Uid", "Gid", "Groups", "Cap", "NoNew"))]
    owners = [os.stat("/usr").st_uid, os.stat("job.py").st_uid, os.stat("below").st_gid, os.fstat(deleted.fileno()).st_uid]
    child = subprocess.check_output(["/usr/bin/id", "-u"])
    names = [sorted(os.listdir(path)) for path in ["/", "/tmp", ".."]] + [os.path.exists("/etc/passwd"), os.getcwd()]
    ours.send(b"x"), deleted.seek(0)
    errors = [error(open, "/usr/new", "w"), error(os.mkdir, "/fixed/new"), error(os.setuid, 1)]
    return status, owners, child, names, errors, theirs.recv(1), deleted.read(), thread.is_alive(), sorted(os.listdir("/proc/self/task"))
deleted = tempfile.TemporaryFile()
deleted.write(b"kept")
listener = socket.create_server(("127.0.0.1", 0))
ours = socket.create_connection(listener.getsockname())
theirs = listener.accept()[0]
thread = threading.Thread(target=threading.Event().wait, daemon=True)
thread.start()
at_home = look()
assert os.getuid() == 0 and at_home[4] == ["EROFS", "EROFS", "EINVAL"], at_home
for number in range(5):
    step(number)
    assert look() == at_home, (look(), at_home)
step(5)
assert subprocess.run(["/usr/bin/unshare", "--user", "/usr/bin/true"]).returncode != 0
' --bind job /twice --tmpfs /fixed --remount-ro /fixed --unshare-user --uid 0 --gid 7 --disable-userns
    local number=0
    for node in node2 node3 node1 node2 node3; do
        move $pid $node
        touch job/$number
        reaches $((++number))
        runs_on $pid $node
    done
    touch job/5
    ends
}

pool() {
    contained '
import multiprocessing
with multiprocessing.Pool(2) as pool:
    for number in range(3):
        step(number)
        assert pool.map(abs, range(-50, 0), 1) == list(range(50, 0, -1))
'
    local worker=$(pgrep -P $pid | head -n 1)
    move $worker node2
    touch job/0
    reaches 1
    move $worker home
    move $pid node3
    touch job/1
    reaches 2
    runs_on $pid node3
    move $pid home
    touch job/2
    ends
}

session() {
    contained '
step(0)
assert os.listdir("/tmp/apptainer") == ["mnt"]
open("/job/new", "w").close()
step(1)
assert not os.access("/tmp/apptainer/mnt/session/rootfs/new", os.W_OK)
step(2)
' --tmpfs /tmp/apptainer/mnt/session --ro-bind job /tmp/apptainer/mnt/session/rootfs
    move $pid node2
    touch job/0
    reaches 1
    runs_on $pid node2
    touch job/1
    reaches 2
    runs_on $pid node1
    touch job/2
    ends
}

refusals() {
    stays() { refused "$1" mosixctl migrate $pid node2; touch job/0; ends; }
    contained 'step(0)' --tmpfs /proc/sys
    stays 'hides /proc/sys'
    contained 'step(0)' --ro-bind job /twice
    stays 'with other mounts or options'
    contained 'step(0)' --unshare-net
    stays 'namespaces of its own (net)'
    contained 'step(0)' --unshare-user --cap-add CAP_CHOWN
    stays 'has privileges'
    contained '
import ctypes
call, execute = ctypes.CDLL(None).syscall, ctypes.c_uint64(1)
rules = call(444, ctypes.byref(execute), 8, 0)
if rules >= 0 and call(446, rules, 0) == 0: os.mkdir("/job/landlocked")
step(0)'
    if [ -e job/landlocked ]; then stays Landlock; else touch job/0 && ends; fi
    contained 'step(0)'
    refused 'not saved' mosixctl checkpoint $pid "$here/saved"
    refused 'none can be saved' mosixctl park $pid
    touch job/0
    ends
}
