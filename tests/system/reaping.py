"""A parent that signals its child and waits for it. For each case on standard input it prints the child's PID, waits for a line, and prints the result."""
import fcntl, os, pathlib, select, signal, socket, subprocess, sys, time

os.chdir(sys.argv[1])
NUMBERS = "import itertools\nfor n in itertools.count(): os.write(1, b'%999d\\n' % n)"


def moved(setup, work, **files):
    """Starts a child that does its work when it has been moved."""
    start = "signal.pthread_sigmask(0, [10]); os.kill(os.getppid(), 10); signal.sigwait([10])"
    program = f"import fcntl, os, signal, socket, time\n{setup}\n{start}\n{work}"
    streams = dict.fromkeys(["stdin", "stdout", "stderr"], subprocess.DEVNULL) | files
    child = subprocess.Popen([sys.executable, "-c", program], bufsize=0, **streams)
    if "stdout" in files:
        os.close(files["stdout"])
    signal.sigwait([signal.SIGUSR1])
    print(child.pid, flush=True)
    sys.stdin.readline()
    child.send_signal(signal.SIGUSR1)
    time.sleep(0.3)
    return child


def input_is_closed():
    child = moved("", "os.read(0, 1)", stdin=subprocess.PIPE)
    child.kill(), child.wait()
    try:
        return child.stdin.write(b"x")
    except BrokenPipeError:
        return True


def stays_empty(name):
    os.truncate(name, 0)
    time.sleep(0.3)
    return os.path.getsize(name) == 0


def writes_no_more():
    child = moved("log = open('log', 'ab', 0)", "while True: log.write(b'x')")
    child.kill(), child.wait()
    return stays_empty("log")


def keeps_its_lock_while_it_writes():
    child = moved("log = open('locked', 'ab', 0); fcntl.lockf(log, fcntl.LOCK_EX)", "while True: log.write(b'x')")
    with open("locked", "ab") as log:
        child.kill()
        fcntl.lockf(log, fcntl.LOCK_EX)
        return stays_empty("locked") and child.wait() == -signal.SIGKILL


def signal_precedes_end_of_file():
    child = moved("", "os.read(0, 1), os._exit(0)", stdin=subprocess.PIPE)
    child.terminate(), child.communicate()
    return child.returncode == -signal.SIGTERM or child.returncode


def signal_precedes_input():
    work = "while os.read(0, 1): os.write(1, b'+' if signal.sigtimedwait([10], 0) else b'-')"
    reader, writer = os.pipe()
    with moved("", work, stdin=subprocess.PIPE, stdout=writer) as child:
        answers = [(child.send_signal(signal.SIGUSR1), child.stdin.write(b"?"), os.read(reader, 1))[2] for _ in range(50)]
    return b"-" not in answers or answers


def sees_that_its_reader_has_closed():
    reader, writer = os.pipe()
    wait = "import select; output = select.poll(); output.register(1, 0); output.poll()"
    child = moved("signal.signal(signal.SIGPIPE, signal.SIG_DFL)", f"{wait}; os.write(1, b'x')", stdout=writer)
    os.close(reader)
    return child.wait(30) == -signal.SIGPIPE


def group_ends(signo):
    """The shell forks until the signal comes, so its last children have no stubs. A survivor keeps the pipe open."""
    script = "sleep 99 | (read line; echo end-of-file) & echo; while :; do sleep 99 & sleep 0.01; done"
    reader, writer = os.pipe()
    child = moved("", f"os.execlp('sh', 'sh', '-c', {script!r})", stdout=writer, process_group=0)
    os.read(reader, 1)
    os.killpg(child.pid, signo), child.wait()
    return bool(select.select([reader], [], [], 30)[0]) and os.read(reader, 99) == b""


def group_is_terminated():
    return group_ends(signal.SIGTERM)


def group_is_killed():
    return group_ends(signal.SIGKILL)


def pid_file_names_a_process():
    script = "while read name; do sleep 99 & echo $! >$name; wait; done"
    with moved("", f"os.execlp('sh', 'sh', '-c', {script!r})", stdin=subprocess.PIPE) as child:
        for name in map(pathlib.Path, "abcde"):
            child.stdin.write(bytes(name) + b"\n")
            while not (name.exists() and name.read_text()):
                time.sleep(0.001)
            try:
                os.kill(int(name.read_text()), signal.SIGTERM)
            except ProcessLookupError:
                return child.kill()
    return True


def terminated_at_a_full_terminal():
    master, slave = os.openpty()
    child = moved("import termios; fcntl.ioctl(1, termios.TIOCSCTTY, 0)", NUMBERS, stdout=slave, start_new_session=True)
    child.terminate()
    with open(master):
        return child.wait(30) == -signal.SIGTERM


def restarts(setup, work, family, address):
    child = moved(setup, f"{work}\nos.kill(os.getppid(), 10), signal.pause()")
    signal.sigwait([signal.SIGUSR1])
    child.terminate(), child.wait()
    with socket.create_server(address, family=family) as server, socket.socket(family) as client:
        client.connect(address), server.accept()
    return True


def port_is_free():
    return restarts("server = socket.create_server(('', 7171))", "", socket.AF_INET, ("127.0.0.1", 7171))


def port_bound_away_is_free():
    return restarts("other = socket.create_server(('', 0))", "server = socket.create_server(('', 7172))", socket.AF_INET, ("127.0.0.1", 7172))


def soon(condition):
    return any(condition() or time.sleep(0.05) for _ in range(600))


def serves(port):
    try:
        with socket.create_server(("", port)) as server, socket.create_connection(("127.0.0.1", port), 1):
            return bool(select.select([server], [], [], 1)[0])
    except OSError:
        return False


def port_is_free_while_a_connection_lasts():
    """As in a graceful restart. The old server then takes its port back."""
    listen = "socket.create_server(('', 7173))"
    work = f"""client = server.accept()[0]; server.close(); client.send(client.recv(1))
while server.fileno() < 0:
    try: server = {listen}
    except OSError: time.sleep(0.05)
client.close(); server.accept()[0].send(b'again')"""
    child = moved(f"server = {listen}", work)
    with socket.create_connection(("127.0.0.1", 7173), 30) as old:
        found = soon(lambda: can_bind(7173)) and serves(7173), old.send(b"x"), old.recv(1), old.recv(1)
    with socket.create_connection(("127.0.0.1", 7173), 30) as new:
        found += new.recv(9), child.wait(30)
    return found == (True, 1, b"x", b"", b"again", 0) or found


def can_bind(port):
    try:
        return not socket.create_server(("", port)).close()
    except OSError:
        return False


def port_follows_a_daemon():
    """The server's child keeps the socket, and later closes it."""
    work = "os.fork() and os._exit(0); os.read(0, 1); server.close(); os.read(0, 1)"
    with moved("server = socket.create_server(('', 7174))", work, stdin=subprocess.PIPE) as child:
        found = child.wait(30), soon(lambda: not can_bind(7174)), child.stdin.write(b"x"), soon(lambda: serves(7174))
    return found == (0, True, 1, True) or found


def abstract_name_is_free():
    return restarts("server = socket.create_server('\\0name', family=socket.AF_UNIX)", "", socket.AF_UNIX, "\0name")


def unread(ends, signo, status, setup=""):
    child = moved(setup, NUMBERS, stdout=ends[1])
    child.send_signal(signo)
    found = child.wait(30)
    with open(ends[0]) as output:
        numbers = [int(line) for line in output]
    return found == status and numbers == list(range(len(numbers))) or (found, numbers)


def killed_at_a_full_pipe():
    return unread(os.pipe(), signal.SIGKILL, -signal.SIGKILL)


def terminated_at_a_full_pipe():
    return unread(os.pipe(), signal.SIGTERM, -signal.SIGTERM)


def exits_at_a_full_pipe():
    return unread(os.pipe(), signal.SIGTERM, 3, "signal.signal(signal.SIGTERM, lambda *_: os._exit(3))")


def terminated_at_a_full_socket():
    return unread([end.detach() for end in socket.socketpair()], signal.SIGTERM, -signal.SIGTERM)


signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
print(os.getpid(), flush=True)
while case := sys.stdin.readline().strip():
    try:
        print(globals()[case](), flush=True)
    except (subprocess.TimeoutExpired, OSError) as error:
        print(error, flush=True)
