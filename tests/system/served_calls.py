# Uses pipes and files that its parent shares, after each of its moves. Every check also holds without a move.
import select, stat, subprocess, termios

def is_a_pipe(source, sink):
    found = os.fstat(source)
    assert stat.S_ISFIFO(found.st_mode) and found.st_blocks == 0, found
    assert subprocess.check_output("test -p /dev/stdin && stat -c %F -", shell=True, stdin=source) == b"fifo\n"
    with open(f"/dev/fd/{sink}", "w") as reopened: reopened.write("x")
    assert fcntl.ioctl(source, termios.FIONREAD, bytes(4)) == struct.pack("i", 1)
    reader, writer = os.pipe()
    try: copied = os.splice(source, writer, 9)
    except OSError as error: copied = error.errno == 22 and os.write(writer, os.read(source, 9))
    assert copied == 1 and os.read(reader, 9) == b"x"

def gives_each_edge(source, sink):
    os.set_blocking(source, False)
    with select.epoll() as epoll:
        epoll.register(source, select.EPOLLIN | select.EPOLLET)
        for size in 1, 9, 1:
            os.write(sink, b"x")
            assert epoll.poll(30) and os.read(source, size) == b"x"
            assert size > 1 or not is_free(lambda: os.read(source, 1))

def appends_and_allocates(log):
    os.ftruncate(log, 0), os.pwrite(log, b"AAAA", 0), os.lseek(log, 0, 0)
    fcntl.fcntl(log, fcntl.F_SETFL, os.O_APPEND), os.write(log, b"B")
    os.posix_fallocate(log, 0, 8), fcntl.fcntl(log, fcntl.F_SETFL, 0)
    assert (found := os.pread(log, 99, 0)) == b"AAAAB\0\0\0", found
    assert os.fstatvfs(log).f_blocks == os.statvfs(".").f_blocks > 0

def has_a_size(source, sink):
    for wanted, size in (100_000, 131072), (65536, 65536):
        assert fcntl.fcntl(sink, fcntl.F_SETPIPE_SZ, wanted) == fcntl.fcntl(source, fcntl.F_GETPIPE_SZ) == size
        os.set_blocking(sink, False)
        assert os.write(sink, bytes(200_000)) == len(os.read(source, 200_000)) == size

def has_attributes(log):
    os.setxattr(log, "user.a", b"1")
    assert os.listxattr(log) == ["user.a"] and os.getxattr(log, "user.a") == os.getxattr("log", "user.a") == b"1"
    os.removexattr(log, "user.a")
    assert os.listxattr(log) == []

def reopens_with_more_access(fd, text):
    with open(f"/dev/fd/{fd}", "w") as file: file.write(text + "--"), file.truncate(len(text))
    with open(f"/dev/fd/{fd}", "a") as file: file.write("!")
    assert (found := subprocess.check_output(["cat", f"/dev/fd/{fd}"], pass_fds=[fd], text=True)) == text + "!", found

def respects_permissions(fd):
    os.fchmod(fd, 0o600), os.seteuid(1000)
    assert not is_free(lambda: open(f"/dev/fd/{fd}", "r+")) and not is_free(lambda: os.setxattr(fd, "user.a", b""))
    os.seteuid(0)

def unlocks_at_close(holder, waiter):
    take = lambda: fcntl.flock(waiter, fcntl.LOCK_EX | fcntl.LOCK_NB)
    assert not is_free(take)
    os.close(holder)
    assert is_free(take) and os.write(waiter, b"x") == os.fstat(waiter).st_size

def locked_twice(name, flags):
    holder, waiter = [os.open(f"{name}{flags}", os.O_CREAT | flags) for _ in range(2)]
    fcntl.flock(holder, fcntl.LOCK_EX)
    return holder, waiter

pipe, log = os.pipe(), opened("log")
one_way = [os.open(f"one-way{access}", os.O_CREAT | access) for access in (os.O_RDONLY, os.O_WRONLY)]
# tmpfs has them only with CONFIG_TMPFS_XATTR.
try: supports_attributes = has_attributes(log) or True
except OSError: supports_attributes = False
if os.fork():
    sys.exit(os.wait()[1] != 0)
with open("child", "w") as file: file.write(str(os.getpid()))
locks = {name: [locked_twice(name, flags) for flags in (os.O_RDWR, os.O_WRONLY | os.O_APPEND)] for name in ("unmoved", "node2", "node3", "node1")}
for name, pairs in locks.items():
    step(name)
    is_a_pipe(*pipe), gives_each_edge(*pipe), has_a_size(*pipe), appends_and_allocates(log)
    if supports_attributes: has_attributes(log)
    for fd in one_way: reopens_with_more_access(fd, name), respects_permissions(fd)
    for pair in pairs: unlocks_at_close(*pair)
