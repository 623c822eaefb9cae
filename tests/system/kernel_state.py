# Each case builds state that the kernel holds for a process, yields while the process moves, and returns what it then observes.
import errno, select, socket, tty
cases = []
case = cases.append

def attempt(call, *arguments):
    try: return call(*arguments)
    except OSError as error: return errno.errorcode[error.errno]

def reads(fd, count=None):
    """The results of reads that do not wait, up to the first error."""
    os.set_blocking(fd, False)
    found = []
    while len(found) != count and not (found and isinstance(found[-1], str)): found.append(attempt(os.read, fd, 1 << 20))
    return found

def drain(fd):
    *data, end = reads(fd)
    return b"".join(data), end

def fill(fd, piece):
    os.set_blocking(fd, False)
    data = b""
    while select.select([], [fd], [], 0.05)[1] and isinstance(count := attempt(os.write, fd, piece), int): data += piece[:count]
    return data

@case
def terminal_lines():
    master, slave = os.openpty()
    os.write(slave, b"out\n"), os.write(master, b"one\n\4two\4\x16\3\x16\n\nunfinished"), select.select([slave], [], [])
    yield
    os.write(master, b"\x7f\n")
    return reads(slave), drain(master)

@case
def terminal_long_input():
    master, slave = os.openpty()
    os.write(master, b"".join(b"%d\n" % number for number in range(1200))), select.select([slave], [], [])
    yield
    return reads(slave), drain(master)

@case
def terminal_full():
    master, slave = os.openpty()
    tty.setraw(slave)
    written = [fill(fd, b"\r\n\3\4abc") for fd in (master, slave)]
    yield
    return [drain(fd)[0] for fd in (slave, master)] == written

@case
def terminal_hung_up():
    ends = [os.openpty() for _ in range(2)]
    os.write(ends[0][1], b"last words\n"), [os.close(slave) for _, slave in ends]
    yield
    return [drain(master) for master, _ in ends]

@case
def epoll_one_shot():
    (one, other), epoll = socket.socketpair(), select.epoll()
    epoll.register(one, select.EPOLLOUT | select.EPOLLONESHOT), epoll.poll(0)
    yield
    other.close()
    return len(epoll.poll(0)), epoll.modify(one, select.EPOLLIN), len(epoll.poll(0))

@case
def pipe_without_a_reader():
    reader, writer = os.pipe()
    os.close(reader)
    yield
    (errors := select.poll()).register(writer, 0)
    return len(errors.poll(20_000)), attempt(os.write, writer, b"x")

@case
def empty_packets():
    pairs = [socket.socketpair(type=kind) for kind in (socket.SOCK_DGRAM, socket.SOCK_SEQPACKET, socket.SOCK_SEQPACKET)]
    for sender, _ in pairs: sender.send(b"a"), sender.send(b""), sender.send(b"b")
    sender.close()
    yield
    return [reads(receiver.fileno(), 5) for _, receiver in pairs]

def connected():
    with socket.create_server(("127.0.0.1", 0)) as server: return socket.create_connection(server.getsockname()), server.accept()[0]

@case
def socket_options():
    IP_RECVERR, UDP_SEGMENT = 11, 103
    (tcp, peer), udp = connected(), socket.socket(type=socket.SOCK_DGRAM)
    options = [(tcp, socket.SOL_TCP, socket.TCP_USER_TIMEOUT), (udp, socket.SOL_IP, IP_RECVERR), (udp, socket.SOL_UDP, UDP_SEGMENT)]
    for end, *name in options: end.setsockopt(*name, 9000)
    yield
    return [end.getsockopt(*name) for end, *name in options]

@case
def connection_reset():
    client, server = connected()
    server.send(b"truncated"), server.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0)), server.close()
    yield
    return reads(client.fileno(), 3), attempt(client.send, b"x")

@case
def connection_refused():
    client = socket.socket()
    client.setblocking(False), client.connect_ex(("127.0.0.1", 1))
    yield
    return client.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)

def finish(started):
    try: next(started)
    except StopIteration as end: return end.value

def observe(between):
    started = [case() for case in cases]
    list(map(next, started)), between()
    return list(map(finish, started))

moved, unmoved = observe(lambda: step("ready")), observe(lambda: time.sleep(0.1))
wrong = [f"{case.__name__}: {found!r:.300} instead of {expected!r:.300}" for case, found, expected in zip(cases, moved, unmoved) if found != expected]
sys.exit("\n".join(wrong) or 0)
