# Keeps six jobs running until the file `stop` exists. Each must report what the same variant has reported alone at home.
# The file `order`, if it appears, is passed on to the next six jobs.
import ctypes, fcntl, itertools, os, pty, resource, signal, sys, termios, time
libc, program, base = ctypes.CDLL(None), sys.argv[2], sys.argv[1]
if sys.argv[3] != "script":
    os.chmod(os.path.dirname(base), 0o755), os.chown(base, 4242, 4242)
    os.setgroups([4243]), os.setgid(4242), os.setuid(4242), libc.prctl(4, 1)
os.chdir(base), os.mkdir("other")
with open("data", "w") as file: file.write("0123456789")
if sys.argv[3] == "script":
    with open("job", "w") as file: file.write(f"#!{program} one argument\n")
    os.chmod(program := f"{base}/job", 0o755)
log, (source, sink) = os.open("log", os.O_WRONLY | os.O_CREAT | os.O_APPEND), os.pipe()

def plain(): pass
def limits(): os.umask(0o27), os.nice(3), resource.setrlimit(resource.RLIMIT_NOFILE, (77, 88)), resource.setrlimit(resource.RLIMIT_STACK, (1 << 20, 1 << 22))
def signals(): signal.signal(signal.SIGHUP, signal.SIG_IGN), signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTRAP, 40]), os.setpgid(0, 0)
def files():
    os.dup2(fd := os.open("data", os.O_RDONLY | os.O_NONBLOCK), 20), os.dup2(fd, 21), os.read(fd, 3), os.dup2(os.open("data", os.O_RDONLY), 22)
    os.close(0), os.dup2(sink, 30), os.chdir("other")
def attributes(): libc.prctl(29, 12345), libc.syscall(251, 1, 0, 2 << 13 | 7), libc.prctl(38, 1, 0, 0, 0)
# CRIU must move these.
def timers(): signal.alarm(1000), libc.prctl(1, signal.SIGWINCH)
def personality(): libc.personality(1 << 18)
def pending(): signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1]), signal.raise_signal(signal.SIGUSR1)
def zombie(): os.waitid(os.P_PID, os.fork() or os._exit(3), os.WEXITED | os.WNOWAIT)
def reaped():
    if os.fork(): return os.wait()
    while time.process_time() < 0.08: pass
    os._exit(0)
VARIANTS = [plain, limits, signals, files, attributes] * 2 + [timers, zombie, plain, personality, reaped, files, pending]

def start(slot, variant, line):
    # The same file is rewritten just before each job, so a stale cache shows.
    with open(slot := f"{base}/slot{slot}", "w") as file: file.write(line)
    if os.path.exists(slot + ".out"): os.unlink(slot + ".out")
    if pid := os.fork(): return pid
    os.dup2(log, 1), variant()
    os.execve(program, ["name", "", "two words", slot], {"VARIANT": variant.__name__, "EMPTY": ""})

def report(slot, pid, line):
    head, rest = open(f"slot{slot}.out").read().split("\n", 1)
    assert head == f"{pid} {os.getpid()} {os.getsid(0)} {line}", (head, pid, line)
    with open(f"slot{slot}") as file: fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    return rest

def run():
    expected, running, lines, orders = {}, {}, [], []
    for variant in set(VARIANTS):
        lines.append("alone"), os.waitpid(pid := start(0, variant, "alone"), 0)
        expected[variant] = report(0, pid, "alone")
    for number in itertools.count():
        if os.path.exists("order"): orders = [open("order").read()] * 6; os.unlink("order")
        stops, free = os.path.exists("stop"), set(range(6)) - {slot for slot, _, _ in running.values()}
        if free and not stops:
            job = free.pop(), VARIANTS[len(lines) % len(VARIANTS)], f"{number} {orders.pop() if orders else ''}"
            running[start(*job)] = job
            lines.append(job[2])
            continue
        if not running: break
        pid, status = os.waitpid(-1, os.WNOHANG)
        if pid == 0:
            [os.kill(pid, signal.SIGKILL) for pid, job in running.items() if "wait" in job[2] and size(f"slot{job[0]}.out")], time.sleep(0.01)
            continue
        slot, variant, line = running.pop(pid)
        assert os.waitstatus_to_exitcode(status) == (-9 if "wait" in line else 7), (status, line)
        assert (found := report(slot, pid, line)) == expected[variant], f"{found}\nand not\n{expected[variant]}"
    assert sorted(open("log").read().split("\n")[:-1]) == sorted(line for line in lines if "wait" not in line)

def size(path): return os.path.exists(path) and os.path.getsize(path)

if sys.argv[3] != "terminal": sys.exit(run())
errors = os.dup(2)
pid, master = pty.fork()
if pid == 0:
    modes = termios.tcgetattr(0)
    modes[3] &= ~termios.ECHO
    termios.tcsetattr(0, termios.TCSANOW, modes)
    sys.stderr = os.fdopen(errors, "w")
    sys.exit(run())
sys.exit(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
