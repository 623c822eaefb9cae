"""A child prints its PID, and runs the cases that standard input names. Each begins an operation and prints its descriptor. After a further
line it lets the operation end, and prints whether the result is complete. The parent stays at home, and passes descriptors.
"""
import ctypes, os, socket, struct, sys, termios, tty
from concurrent.futures import ThreadPoolExecutor

libc = ctypes.CDLL(None)
MSG_ZEROCOPY, BYTES = 0x4000000, 4 << 20
link, parents = socket.socketpair()
if os.fork():
    link.close(), os.close(0), os.close(1)
    while order := parents.recv(1):
        if order == b"s":
            socket.send_fds(parents, [b"."], [os.open("/dev/null", os.O_RDONLY)])
        else:
            parents.send(b"%03d" % parents.fileno())
            parents.send(b"%d" % len(socket.recv_fds(parents, 1, 1)[1]))
    os._exit(0)
parents.close()
begin = ThreadPoolExecutor(1).submit


def receive_descriptor():
    fds = socket.recv_fds(link, 1, 1)[1]
    return len(fds) == 1 and os.close(fds[0]) is None


def queued_descriptor():
    link.send(b"s"), link.recv(1, socket.MSG_PEEK)
    yield link.fileno()
    yield receive_descriptor()


def awaited_descriptor():
    call = begin(receive_descriptor)
    yield link.fileno()
    link.send(b"s")
    yield call.result()


def awaiting_peer():
    link.send(b"r")
    yield int(link.recv(3))
    socket.send_fds(link, [b"."], [2])
    yield link.recv(1) == b"1"


def messages(call, fd, count):
    data = ctypes.create_string_buffer(10_000)
    vector = ctypes.create_string_buffer(struct.pack("2Q", ctypes.addressof(data), len(data)))
    return call(fd, ctypes.create_string_buffer(struct.pack("8Q", 0, 0, ctypes.addressof(vector), 1, 0, 0, 0, 0) * count), count, 0, None)


def pair(kind=socket.SOCK_STREAM):
    return socket.socketpair(socket.AF_UNIX, kind)


def sendmmsg():
    one, other = pair(socket.SOCK_SEQPACKET)
    call = begin(lambda: (messages(libc.sendmmsg, one.fileno(), 500), one.close()))
    yield one.fileno()
    yield sum(1 for _ in iter(lambda: other.recv(1), b"")) == call.result()[0] == 500


def recvmmsg():
    one, other = pair(socket.SOCK_SEQPACKET)
    other.send(b"a")
    call = begin(messages, libc.recvmmsg, one.fileno(), 2)
    yield one.fileno()
    other.send(b"b")
    yield call.result() == 2


def in_two_parts(fd, peer, read):
    os.write(peer, b"a")
    call = begin(read)
    yield fd
    os.write(peer, b"b")
    yield call.result() == b"ab"


def control_buffer():
    one, other = pair()
    yield from in_two_parts(one.fileno(), other.fileno(), lambda: one.recvmsg(2, 100, socket.MSG_WAITALL)[0])


def low_water_mark():
    one, other = pair()
    one.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, 2)
    yield from in_two_parts(one.fileno(), other.fileno(), lambda: os.read(one.fileno(), 10))


def terminal_minimum():
    master, slave = os.openpty()
    tty.setraw(slave)
    modes = termios.tcgetattr(slave)
    modes[6][termios.VMIN] = 2
    termios.tcsetattr(slave, termios.TCSANOW, modes)
    yield from in_two_parts(slave, master, lambda: os.read(slave, 10))
    os.close(slave), os.close(master)


def socket_timeout():
    one, other = pair()
    one.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, struct.pack("2q", 999, 0))
    call = begin(os.read, one.fileno(), 1)
    yield one.fileno()
    other.send(b"a")
    yield call.result() == b"a"


def zero_copy():
    one, other = pair()
    call = begin(lambda: (one.send(bytes(BYTES), MSG_ZEROCOPY), one.close()))
    yield one.fileno()
    yield len(other.recv(BYTES, socket.MSG_WAITALL)) == call.result()[0] == BYTES


print(os.getpid(), flush=True)
while case := sys.stdin.readline().strip():
    steps = globals()[case]()
    print(next(steps), flush=True)
    sys.stdin.readline()
    print(*steps, flush=True)
