"""Passes file descriptors through Unix sockets. For each case on standard input it forks the guests and prints their PIDs; after one more line it
lets them begin, and prints the result."""
import os, socket, sys, traceback

BULK = bytes(range(256)) * 2000
ROUNDS = 3


def send(connection):
    """Plain data surrounds each descriptor. The first part exceeds the relay's windows."""
    for number in range(ROUNDS):
        reader, writer = os.pipe()
        if connection.type == socket.SOCK_STREAM and number == 0:
            connection.sendall(BULK)
        connection.send(b"head")
        socket.send_fds(connection, [b"message"], [reader, reader])
        connection.send(b"tail")
        os.write(writer, b"%d" % number), os.close(writer), os.close(reader)


def receive(connection):
    for number in range(ROUNDS):
        if connection.type == socket.SOCK_STREAM and number == 0:
            assert connection.recv(len(BULK), socket.MSG_WAITALL) == BULK
        assert connection.recv(4, socket.MSG_WAITALL) == b"head"
        message, fds, _, _ = socket.recv_fds(connection, 100, 4)
        assert (message, len(fds)) == (b"message", 2), (message, fds)
        assert (os.read(fds[0], 9), os.read(fds[1], 9)) == (b"%d" % number, b"")
        assert connection.recv(4, socket.MSG_WAITALL) == b"tail"


def both(first, second):
    return lambda connection: (first(connection), second(connection))


def run(ends, at_home, guests):
    """Each guest gets one of the sockets `ends`; `at_home` gets the next."""
    children = []
    for own, work in zip(ends, guests):
        wait, begin = os.pipe()
        if (pid := os.fork()) == 0:
            try:
                for fd in set(range(64)) - {2, wait, own.fileno()}:
                    os.closerange(fd, fd + 1)
                os.read(wait, 1), work(own), os._exit(0)
            except BaseException:
                traceback.print_exc(), os._exit(1)
        own.close(), os.close(wait), children.append((pid, begin))
    print(*(pid for pid, _ in children), flush=True)
    sys.stdin.readline()
    for _, begin in children:
        os.write(begin, b"."), os.close(begin)
    at_home(ends[-1])
    return [os.waitpid(pid, 0)[1] for pid, _ in children]


def to_guest():
    return run(socket.socketpair(), both(send, receive), [both(receive, send)])


def from_guest():
    """The sender exits at once."""
    return run(socket.socketpair(), receive, [send])


def between_guests():
    return run(socket.socketpair(type=socket.SOCK_SEQPACKET), lambda _: None, [both(send, receive), both(receive, send)])


def to_listener():
    server, name = socket.socket(socket.AF_UNIX), f"\0descriptors-{os.getpid()}"
    server.bind(name), server.listen()

    def call(_):
        with socket.socket(socket.AF_UNIX) as client:
            client.connect(name), send(client)

    return run([server], call, [lambda server: receive(server.accept()[0])])


for line in iter(sys.stdin.readline, ""):
    print(set(globals()[line.strip()]()), flush=True)
