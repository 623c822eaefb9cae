# Changes one kind of state without a pause and checks it, so that a move meets it in the middle of a change. CASE names the function.
import ctypes, itertools, resource, signal, tempfile, threading
libc = ctypes.CDLL(None)
def spin(): sum(range(20_000))
def same(found, expected): assert found == expected, (found, expected)

def attributes(turn):
    # By prctl(2): name, timer slack and parent-death signal. By number: ioprio_set(2) and ioprio_get(2).
    os.umask(turn % 64), resource.setrlimit(resource.RLIMIT_NOFILE, (500 + turn % 99, 1024))
    libc.prctl(15, b"%d" % turn), libc.prctl(29, 1000 + turn), libc.prctl(1, turn % 2 * 28)
    libc.personality(turn % 2 << 18), libc.syscall(251, 1, 0, 2 << 13 | turn % 8), os.setpriority(os.PRIO_PROCESS, 0, turn % 3)
    spin()
    libc.prctl(16, name := ctypes.create_string_buffer(16)), libc.prctl(2, ctypes.byref(death := ctypes.c_int()))
    same((os.umask(0), resource.getrlimit(resource.RLIMIT_NOFILE)[0], name.value), (turn % 64, 500 + turn % 99, b"%d" % turn))
    same((libc.prctl(30), death.value, libc.personality(-1)), (1000 + turn, turn % 2 * 28, turn % 2 << 18))
    same((libc.syscall(252, 1, 0) % 8, os.getpriority(os.PRIO_PROCESS, 0)), (turn % 8, turn % 3))

def names(turn):
    os.mkdir("new"), os.chdir("new"), os.write(fd := opened("a"), b"%d" % turn), os.link("a", "b"), os.rename("../new", "../old")
    os.rename("a", "c"), spin(), os.unlink("c"), os.write(fd, b"!")
    same((open("b").read(), os.getcwd()[-3:]), (f"{turn}!", "old"))
    os.unlink("b"), os.rmdir("../old"), spin()
    same((os.pread(fd, 99, 0), os.fstat(fd).st_nlink), (b"%d!" % turn, 0))
    os.close(fd), os.chdir(base)
    same(os.listdir(), [])

def mappings(turn):
    os.ftruncate(fd := opened("mapped"), 8192)
    for flags in mmap.MAP_SHARED, mmap.MAP_PRIVATE:
        with mmap.mmap(fd, 8192, flags) as file, mmap.mmap(-1, 1 << 20, flags) as plain:
            same((plain[5000], file[0]), (0, 0 if flags == mmap.MAP_SHARED else turn % 250 + mmap.MAP_SHARED))
            file[0] = plain[5000] = turn % 250 + flags
            spin()
            same((file[0], plain[5000]), (turn % 250 + flags,) * 2)
    same(os.pread(fd, 1, 0)[0], turn % 250 + mmap.MAP_SHARED)
    os.close(fd), os.unlink("mapped")

def locks(turn):
    with open("lock", "w") as holder, open("lock", "w") as rival:
        for take in lambda file: fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB), lambda file: ofd(file, fcntl.F_WRLCK):
            take(holder)
            assert not is_free(lambda: take(rival))
    time.sleep(0.01)

def threads(turn):
    done = []
    started = [threading.Thread(target=lambda: done.append(time.thread_time())) for _ in range(4)]
    before = time.process_time(), time.monotonic()
    [thread.start() for thread in started], [thread.join() for thread in started]
    assert len(done) == 4 and min(done) >= 0 and time.process_time() >= before[0] and time.monotonic() >= before[1]

def orphans(turn):
    os.waitpid(os.fork() or os._exit(0 if os.fork() else time.sleep(0.02) or 0), 0), time.sleep(0.04)

def signals(turn):
    signal.pthread_sigmask(signal.SIG_BLOCK, wanted := [signal.SIGRTMIN, signal.SIGALRM])
    os.kill(os.getpid(), signal.SIGRTMIN), signal.raise_signal(signal.SIGRTMIN), signal.setitimer(signal.ITIMER_REAL, 0.0003), spin()
    same(sorted(signal.sigwait(wanted) for _ in range(3)), [signal.SIGALRM, signal.SIGRTMIN, signal.SIGRTMIN])
    same(signal.sigpending(), set())

def listings(turn):
    if turn == 0: [os.close(opened(f"{number:0200}")) for number in range(400)]
    same(sorted(int(entry.name) for entry in os.scandir() if not spin()), list(range(400)))

def replacements(turn):
    with open("new", "a") as file: file.write(str(turn)), file.flush(), os.fchmod(file.fileno(), 0o444), os.utime("new", (1, turn)), spin()
    os.replace("new", "current"), kept.append((open("current"), os.stat("current"), turn))
    if turn < 2: return
    file, then, text = kept.pop(0)
    with file: same((file.read(), os.path.samestat(then, now := os.fstat(file.fileno())), now.st_mtime), (str(text), True, text))

def memory(turn):
    if turn == 0: kept.extend([mmap.mmap(-1, 1 << 20, mmap.MAP_PRIVATE), mmap.mmap(-1, 1 << 20)])
    kept[0].resize(turn % 7 + 1 << 20)
    for table, advice in zip(kept, [mmap.MADV_DONTNEED, mmap.MADV_REMOVE]):
        same(set(table[::4096]), {0})
        table[turn % 3 << 12::3 << 12] = marks = bytes([turn % 255 + 1]) * len(table[turn % 3 << 12::3 << 12])
        same((spin(), table[turn % 3 << 12::3 << 12]), (None, marks))
        table.madvise(advice)

def zombies(turn):
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGCHLD])
    child = os.fork() or os._exit(turn % 256)
    time.sleep(0.02)
    same(signal.sigwaitinfo([signal.SIGCHLD]).si_pid, child), time.sleep(0.02)
    same((signal.sigpending(), os.waitpid(child, 0)[1] >> 8), (set(), turn % 256))

def redirections(turn):
    for fd in outputs: os.dup2(fd, 50), os.write(50, b"%d %d\n" % (fd, turn)), os.close(50)
    spin()

os.chdir(base := tempfile.mkdtemp(dir="/srv/job"))
(source, sink), files, kept = os.pipe(), [tempfile.NamedTemporaryFile(mode, dir="..") for mode in ("w", "w+")], []
outputs = [sink, os.open(files[0].name, os.O_WRONLY), files[1].fileno()]
if (child := os.fork()) == 0:
    os.close(source)
    with open("../child", "w") as file: file.write(str(os.getpid()))
    print("ready", flush=True)
    for turn in itertools.count():
        globals()[CASE](turn)
        if turn % 8 == 0 and not os.path.exists("/srv/job/child"): os._exit(0)
os.close(sink)
lines = [os.fdopen(source).readlines()]
same(os.waitpid(child, 0)[1], 0)
for fd, found in zip(outputs, lines + [open(file.name).readlines() for file in files]):
    assert found == [f"{fd} {turn}\n" for turn in range(len(lines[0]))], fd
