"""Calls that only home can run. `recalls.py guest DIR` makes each one when it is told to; `recalls.py home DIR` is their partner at home.

Both read the names of cases from standard input, and answer each with a line. A timer without SA_RESTART fires all the time in the guest
while it is parked, so that a held call would end with EINTR if its thread handled signals.
"""
import ctypes, errno, fcntl, mmap, os, signal, socket, struct, sys, tempfile, threading, time

libc = ctypes.CDLL(None, use_errno=True)
libc.shmat.restype = ctypes.c_void_p
os.chdir(sys.argv[2])
KEY, CREATE, REMOVE = os.stat(".").st_ino % 2**30 + 1, 0o1600, 0
ABSTRACT = f"\0recalls-{KEY}"
kept = {}


def checked(result):
    if result == -1:
        raise OSError(ctypes.get_errno(), "C call")
    return result


def serve(name, family, address):
    server = socket.socket(family)
    server.bind(address)
    server.listen()
    threading.Thread(target=lambda: server.accept()[0].sendall(name.encode()), daemon=True).start()
    return server.getsockname()


def hear(family, address):
    with socket.socket(family) as client:
        client.connect(address)
        return client.recv(100).decode()


def record(name):
    receiver = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    receiver.bind(f"{ABSTRACT}-for-a-test-of-a-{name}")

    def receive():
        with open("received.new", "wb") as file:
            file.write(receiver.recv(100))
        os.rename("received.new", name)

    threading.Thread(target=receive, daemon=True).start()


def post(name, send):
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
        send(sender, name.encode(), f"{ABSTRACT}-for-a-test-of-a-{name}")
    while not os.path.exists(name):
        time.sleep(0.01)
    with open(name) as file:
        return file.read()


class Home:
    def system_v():
        kept["memory"] = checked(libc.shmget(KEY, 4096, CREATE))
        ctypes.memmove(libc.shmat(kept["memory"], None, 0), b"system_v", 8)

    def fifo():
        os.mkfifo("fifo")
        threading.Thread(target=lambda: open("fifo", "w").write("fifo"), daemon=True).start()

    def directory_lock():
        kept["directory"] = os.open(".", os.O_RDONLY)
        fcntl.flock(kept["directory"], fcntl.LOCK_EX)

    def mapping():
        with open("mapped", "w+b") as file:
            file.truncate(4096)
            kept["mapping"] = mmap.mmap(file.fileno(), 0)
        kept["mapping"][:7] = b"mapping"

    def unix_path():
        serve("unix_path", socket.AF_UNIX, "socket")

    def passed_pipe():
        server, (reader, kept["writer"]) = socket.socket(socket.AF_UNIX), os.pipe()
        server.bind("sharer"), server.listen()
        threading.Thread(target=lambda: socket.send_fds(server.accept()[0], [b"passed_pipe"], [reader]), daemon=True).start()

    def unix_abstract():
        serve("unix_abstract", socket.AF_UNIX, ABSTRACT)

    def datagram():
        record("datagram")

    def message():
        record("message")

    def messages():
        record("messages")

    def loopback():
        with open("port", "w") as file:
            file.write(str(serve("loopback", socket.AF_INET, ("127.0.0.1", 0))[1]))

    def inotify():
        def touch():
            while not os.path.exists("watching"):
                time.sleep(0.01)
            open("watched/inotify", "w").close()

        os.mkdir("watched")
        threading.Thread(target=touch, daemon=True).start()


class Guest:
    def system_v():
        memory = checked(libc.shmget(KEY, 0, 0))
        address = libc.shmat(memory, None, 0)
        text = ctypes.string_at(address).decode()
        libc.shmdt(ctypes.c_void_p(address)), libc.shmctl(memory, REMOVE, None)
        return text

    def fifo():
        fd = checked(libc.open(b"fifo", os.O_RDWR))
        try:
            return os.read(fd, 100).decode()
        finally:
            os.close(fd)

    def directory_lock():
        fd = os.open(".", os.O_RDONLY)
        is_taken = libc.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB) == -1 and ctypes.get_errno() == errno.EWOULDBLOCK
        os.close(fd)
        return "directory_lock" if is_taken else "both have the lock"

    def mapping():
        with open("mapped", "r+b") as file, mmap.mmap(file.fileno(), 0) as memory:
            return memory[:7].decode()

    def unix_path():
        return hear(socket.AF_UNIX, "socket")

    def passed_pipe():
        with socket.socket(socket.AF_UNIX) as client:
            client.connect("sharer")
            text, [kept["reader"]], _, _ = socket.recv_fds(client, 100, 1)
        return text.decode()

    def close_pipe():
        os.close(kept["reader"])
        return "close_pipe"

    def unix_abstract():
        return hear(socket.AF_UNIX, ABSTRACT)

    def datagram():
        return post("datagram", socket.socket.sendto)

    def message():
        return post("message", lambda sender, text, name: sender.sendmsg([text], [], 0, name))

    def messages():
        def sendmmsg(sender, text, name):
            text, name = ctypes.create_string_buffer(text, len(text)), ctypes.create_string_buffer(b"\1\0" + name.encode(), 2 + len(name))
            part = ctypes.create_string_buffer(struct.pack("PN", ctypes.addressof(text), len(text)))
            header = struct.pack("PIPNPNiQ", ctypes.addressof(name), len(name), ctypes.addressof(part), 1, 0, 0, 0, 0)
            checked(libc.sendmmsg(sender.fileno(), ctypes.create_string_buffer(header), 1, 0))

        return post("messages", sendmmsg)

    def clone3():
        CLONE3, CLONE_NEWUTS = 435, 0x04000000
        arguments = struct.pack("8Q", CLONE_NEWUTS, 0, 0, 0, signal.SIGCHLD, 0, 0, 0)
        own = os.readlink("/proc/self/ns/uts")
        if (child := checked(libc.syscall(CLONE3, arguments, len(arguments)))) == 0:
            os._exit(os.readlink("/proc/self/ns/uts") == own)
        return "clone3" if os.waitpid(child, 0)[1] == 0 else "the child has no namespace of its own"

    def seccomp_listener():
        SECCOMP, SET_MODE_FILTER, NEW_LISTENER = 317, 1, 8
        allow = ctypes.create_string_buffer(struct.pack("HBBI", 6, 0, 0, 0x7FFF0000))
        os.close(checked(libc.syscall(SECCOMP, SET_MODE_FILTER, NEW_LISTENER, struct.pack("HP", 1, ctypes.addressof(allow)))))
        return "seccomp_listener"

    def new_thread():
        thread = threading.Thread(target=lambda: None)
        thread.start(), thread.join()
        return "new_thread"

    def loopback():
        with open("port") as file:
            return hear(socket.AF_INET, ("127.0.0.1", int(file.read())))

    def inotify():
        kept["watch"] = checked(libc.inotify_init1(0))
        checked(libc.inotify_add_watch(kept["watch"], b"watched", 0x100))
        open("watching", "w").close()
        return os.read(kept["watch"], 4096)[struct.calcsize("iIII"):].rstrip(b"\0").decode()

    def in_a_thread():
        found = []
        thread = threading.Thread(target=lambda: found.append(libc.msgget(KEY, 0) == -1 and ctypes.get_errno()))
        thread.start(), thread.join()
        return "in_a_thread" if found == [errno.ENOENT] else found

    def orphan():
        with open("log", "w"):
            return in_an_orphan(lambda: b"orphan" if finds_memory() and os.getppid() == 1 else b"not at home")

    def beside_an_orphan():
        done, busy = os.pipe()
        in_an_orphan(lambda: b"", then=lambda: (os.close(busy), os.read(done, 1)))
        os.close(done)
        try:
            is_found = finds_memory()
            has_child = libc.waitpid(-1, None, os.WNOHANG) != -1
            return "beside_an_orphan" if is_found and not has_child else (is_found, has_child)
        finally:
            os.close(busy)

    def large_deleted_file():
        with tempfile.TemporaryFile(dir=".") as file:
            file.write(b"x" * (65 << 20) + b"large_deleted_file"), file.flush()
            return os.pread(file.fileno(), 100, 65 << 20).decode() if finds_memory() else "not at home"

    def left_behind():
        """The first process ends, and one of its two children answers. They share a file position."""
        log, (done, busy) = open("log", "w"), os.pipe()
        if os.fork() == 0:
            os.close(busy), os.read(done, 1), os._exit(0)
        if os.fork():
            os._exit(0)
        while os.getppid() != 1:
            time.sleep(0.01)
        print("left_behind" if finds_memory() and os.getppid() == 1 and not log.closed else "not at home", flush=True)
        os._exit(0)

    def daemon():
        """The same for a grandchild in a session of its own."""
        if os.fork() or os.setsid() or os.fork():
            os._exit(0)
        time.sleep(0.5)
        print("daemon" if finds_memory() else "not at home", flush=True)
        os._exit(0)

    def lock_by_mapping():
        with open("only-mapped", "wb+", buffering=0) as file:
            file.write(b"."), fcntl.flock(file, fcntl.LOCK_EX)
            libc.mmap(None, 1, mmap.PROT_READ, mmap.MAP_PRIVATE, file.fileno(), 0)

    def stranded():
        """A process that holds a lock only by a mapping cannot come home: each call must fail, not hang or run on the holder."""
        signal.setitimer(signal.ITIMER_REAL, 0)
        return "stranded" if all(libc.shmget(KEY, 4096, CREATE) == -1 for _ in range(5)) else "the call has run"


def finds_memory():
    return libc.shmget(KEY, 0, 0) != -1


def in_an_orphan(work, then=lambda: None):
    reader, writer = os.pipe()
    if (child := os.fork()) == 0:
        if os.fork() == 0:
            os.close(0), os.close(reader)
            while os.getppid() != 1:
                time.sleep(0.01)
            os.write(writer, work() + b"\n")
            then()
        os._exit(0)
    os.close(writer), os.waitpid(child, 0)
    with open(reader) as lines:
        return lines.readline().strip()


def with_timer(case):
    signal.signal(signal.SIGALRM, lambda *_: None)
    signal.pthread_sigmask(signal.SIG_SETMASK, [signal.SIGUSR1])
    signal.setitimer(signal.ITIMER_REAL, 0.1, 0.01)
    try:
        result = case()
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
    blocked = signal.pthread_sigmask(signal.SIG_BLOCK, [])
    return result if blocked == {signal.SIGUSR1} else f"blocked signals: {blocked}"


for line in sys.stdin:
    try:
        if sys.argv[1] == "home":
            print(getattr(Home, line.strip(), lambda: None)(), flush=True)
        else:
            print(with_timer(getattr(Guest, line.strip(), lambda: "ready")), flush=True)
    except OSError as error:
        print(repr(error), flush=True)
