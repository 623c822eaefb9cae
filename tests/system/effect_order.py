"""Usage: out|in ROUNDS. Tests the order of each pair of effects from a guest (`out`) or to it (`in`).

The sender causes the first effect and then the second. When the receiver sees the second, it must find the first without waiting. This process stays
at home. Its grandchild is the other side, and `guest.pid` names the child that is to be moved with it.
"""

import collections
import fcntl
import itertools
import os
import signal
import socket
import struct
import sys
import termios
import time

direction, rounds = sys.argv[1], int(sys.argv[2])
WIDTH = 12
FLOCK = struct.Struct("hhqqi4x")


class Effect:
    """Each side calls `prepare` before the move. `cause` is called with 1, 2, ..., and `is_seen` with the last of these numbers."""

    def prepare(self, is_guest, sends):
        pass


class Stream(Effect):
    def __init__(self, reader, writer):
        self.reader, self.writer, self.count = reader, writer, 0

    def prepare(self, is_guest, sends):
        os.close(self.reader if sends else self.writer)
        if not sends:
            os.set_blocking(self.reader, False)

    def cause(self, number):
        os.write(self.writer, b".")

    def is_seen(self, number):
        try:
            self.count += len(os.read(self.reader, 1))
        except BlockingIOError:
            pass
        return self.count >= number


class Terminal(Stream):
    def prepare(self, is_guest, sends):
        super().prepare(is_guest, sends)
        if is_guest:
            os.setsid()
            fcntl.ioctl(self.writer, termios.TIOCSCTTY, 0)


class Signal(Effect):
    def __init__(self):
        self.count, self.receiver = 0, os.getpid()
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])

    def cause(self, number):
        os.kill(self.receiver, signal.SIGUSR1)

    def is_seen(self, number):
        self.count += signal.sigtimedwait([signal.SIGUSR1], 0) is not None
        return self.count >= number


class Name(Effect):
    def cause(self, number):
        os.mkdir(f"name{number}")

    def is_seen(self, number):
        return os.path.exists(f"name{number}")


class File(Effect):
    """Each side opens it by its name."""

    def __init__(self, name):
        self.name, self.fd = name, None
        with open(name, "wb") as file:
            file.write(b"%*d" % (WIDTH, 0))

    def descriptor(self, flags):
        if self.fd is None:
            self.fd = os.open(self.name, flags)
        return self.fd

    def cause(self, number):
        os.pwrite(self.descriptor(os.O_WRONLY), b"%*d" % (WIDTH, number), 0)

    def is_seen(self, number):
        return int(os.pread(self.descriptor(os.O_RDONLY), WIDTH, 0)) >= number


class SharedFile(File):
    """The guest shares its open file description with home."""

    def __init__(self, name):
        super().__init__(name)
        self.shared = os.open(name, os.O_WRONLY if direction == "out" else os.O_RDONLY)

    def prepare(self, is_guest, sends):
        self.fd = self.shared if is_guest else None


class LockedFile(File):
    """The guest has a lock on it when it leaves."""

    def lock(self):
        fcntl.lockf(self.descriptor(os.O_RDWR), fcntl.LOCK_SH)


class Lock(File):
    def cause(self, number):
        fcntl.lockf(self.descriptor(os.O_RDWR), fcntl.LOCK_EX, 1, number)

    def is_seen(self, number):
        wanted = FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, number, 1, 0)
        return FLOCK.unpack(fcntl.fcntl(self.descriptor(os.O_RDWR), fcntl.F_GETLK, wanted))[0] != fcntl.F_UNLCK


effects = {
    "pipe": Stream(*os.pipe()),
    "socket": Stream(*(end.detach() for end in socket.socketpair())),
    "signal": Signal(),
    "name": Name(),
    "file": File("file"),
    "shared file": SharedFile("shared"),
    "other shared file": SharedFile("other"),
    "locked file": LockedFile("locked"),
    "lock": Lock("lock"),
}
if direction == "out":
    effects["terminal"] = Terminal(*os.openpty())


def is_ordered(first, second):
    """The kernel does not show which of two streams was written first, nor whether input has preceded a signal."""
    return not (isinstance(first, Stream) and (isinstance(second, Stream) or direction == "in" and isinstance(second, Signal)))


pairs = [(first, second) for first, second in itertools.permutations(effects, 2) if is_ordered(effects[first], effects[second])]
home_end, guest_end = socket.socketpair()


def run(sends, peer):
    """Returns how often each pair was in the wrong order."""
    counts, wrong = collections.Counter(), collections.Counter()
    for first, second in pairs * rounds:
        counts.update([first, second])
        if sends:
            peer.recv(1)
            effects[first].cause(counts[first])
            effects[second].cause(counts[second])
            continue
        # This puts the old state into the cache.
        assert not any(effects[name].is_seen(counts[name]) for name in (first, second))
        peer.send(b".")
        while not effects[second].is_seen(counts[second]):
            os.sched_yield()
        if not effects[first].is_seen(counts[first]):
            wrong[first, second] += 1
            while not effects[first].is_seen(counts[first]):
                time.sleep(0.001)
    if sends:
        peer.recv(1)
    else:
        peer.send(b".")
        for (first, second), count in wrong.items():
            print(f"{second} overtook {first} in {count} of {rounds} rounds")
        print(f"{direction}: {wrong.total()} of {len(pairs) * rounds} pairs were in the wrong order", flush=True)
    return wrong.total()


def prepare(is_guest):
    (home_end if is_guest else guest_end).close()
    for effect in effects.values():
        effect.prepare(is_guest, is_guest == (direction == "out"))


if not (child := os.fork()):
    prepare(True)
    if not os.fork():
        effects["locked file"].lock()
        guest_end.send(b"%d" % os.getpid())
        guest_end.recv(1)
        wrong = run(direction == "out", guest_end)
        guest_end.recv(1)
        os._exit(bool(wrong))
    os._exit(bool(os.wait()[1]))

prepare(False)
grandchild = int(home_end.recv(WIDTH))
if direction == "in":
    effects["signal"].receiver = grandchild
with open("guest.pid", "w") as file:
    print(child, file=file)
while not os.path.exists("go"):
    time.sleep(0.01)
home_end.send(b".")
wrong = run(direction == "in", home_end)
os.mkdir("done")
while not os.path.exists("end"):
    time.sleep(0.01)
home_end.send(b".")
sys.exit(bool(os.wait()[1] or wrong))
