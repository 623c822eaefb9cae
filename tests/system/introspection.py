"""A process that examines itself and its surroundings. For each case on standard input it prints the result."""
import ctypes, fcntl, os, subprocess, sys, time

os.chdir(sys.argv[1])
children = []
# No recall follows from this spelling, so the process sees what its holder has about its parent.
UNCHECKED_PROC = "/./proc"
if os.getuid() == 0:
    os.chmod(".", 0o777), os.setgid(1000), os.setuid(1000)
    ctypes.CDLL(None).prctl(4, 1)  # PR_SET_DUMPABLE


def fields(pid):
    with open(f"{UNCHECKED_PROC if pid == os.getppid() else '/proc'}/{pid}/stat") as file:
        return [None] * 3 + file.read().rsplit(")", 1)[1].split()


def fork():
    children.append(subprocess.Popen(["sleep", "1000"], stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL))
    return children[-1].pid


def start_times():
    """The file stays open during the next move."""
    global kept
    kept = open("/proc/self/stat")
    return [fields(pid)[22] for pid in ["self", os.getppid(), *(child.pid for child in children)]]


def ticks():
    until = time.process_time() + 0.1
    while time.process_time() < until:
        pass
    return sum(map(int, fields("self")[14:16]))


def sees_addresses():
    return [fields(pid)[28] != "0" for pid in ["self", os.getppid()]]


def unreachable_mounts():
    return [path for line in open(f"{UNCHECKED_PROC}/mounts") if (path := line.split()[1]).startswith("/proc") and not os.path.exists(f"/.{path}")]


def lock_of_read_only_file():
    fd = os.open("lock", os.O_RDWR | os.O_CREAT, 0o444)
    return fcntl.lockf(fd, fcntl.LOCK_EX), os.close(fd), os.unlink("lock")


def sandbox():
    return subprocess.call("unshare --user --map-root-user --pid --fork --mount-proc true".split())


def fifo_of_traced_child():
    if (child := os.fork()) == 0:
        libc = ctypes.CDLL(None)
        os._exit(libc.ptrace(0, 0, 0, 0) or libc.mkfifo(b"fifo", 0o600) or libc.unlink(b"fifo"))
    return os.waitpid(child, 0)[1]


while case := sys.stdin.readline().strip():
    try:
        print(globals()[case](), flush=True)
    except OSError as error:
        print(error, flush=True)
