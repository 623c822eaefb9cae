"""Jobs for drains.sh. Each creates NAME.up, waits for the file `end`, checks its result, and creates NAME.done.

An exception is written to NAME.failed before that.
"""

import multiprocessing
import os
import socket
import sqlite3
import subprocess
import sys
import time
import traceback

NAME = "-".join(sys.argv[1:])
ADDRESSES = {"tcp": (socket.AF_INET, ("127.0.0.1", 7001)), "unix": (socket.AF_UNIX, "socket")}
# More than the queues of a connection hold, which can take 4 MiB more after each restore.
DATA = b"".join(number.to_bytes(4, "big") * 256 for number in range(24 << 10))


def mark(state):
    open(f"{NAME}.{state}", "w").close()


def ticks():
    mark("up")
    while not os.path.exists("end"):
        yield
        time.sleep(0.2)


def reader(kind):
    if kind == "fifo":
        os.mkfifo("fifo")
        mark("listens")
        source = open("fifo", "rb")
    else:
        family, address = ADDRESSES[kind]
        listener = socket.create_server(address, family=family)
        mark("listens")
        source = listener.accept()[0].makefile("rb")
    list(ticks())
    assert source.read() == DATA


def writer(kind):
    if kind == "fifo":
        sink = open("fifo", "wb")
    else:
        family, address = ADDRESSES[kind]
        connection = socket.socket(family)
        connection.connect(address)
        sink = connection.makefile("wb")
    mark("up")
    sink.write(DATA)
    sink.flush()


def notebook():
    listener = socket.create_server(("127.0.0.1", 7002))
    child = subprocess.Popen(["bash", "-c", "exec cat 3<>/dev/tcp/127.0.0.1/7002 <&3 >&3"], start_new_session=True)
    with listener.accept()[0] as kernel:
        for _ in ticks():
            kernel.send(b"?")
            assert kernel.recv(2) == b"?"
    assert child.wait() == 0


def database(name):
    db = sqlite3.connect("db", isolation_level=None, timeout=600)
    db.executescript("pragma journal_mode=wal; create table if not exists rows(name)")
    inserted = sum(db.execute("insert into rows values(?)", [name]).rowcount for _ in ticks())
    assert db.execute("select count(*) from rows where name = ?", [name]).fetchone() == (inserted,)
    assert db.execute("pragma integrity_check").fetchone() == ("ok",)
    # It keeps a lock on the database, and one on the index that it has mapped.
    assert open("/proc/locks").read().count(f" READ {os.getpid()} ") == 2


def pool():
    with multiprocessing.get_context("forkserver").Pool(2) as workers:
        for _ in ticks():
            assert workers.map(abs, [-1, -2]) == [1, 2]
        assert workers.map(abs, range(-50, 0), 1) == list(range(50, 0, -1))


if __name__ == "__main__":
    try:
        globals()[sys.argv[1]](*sys.argv[2:])
    except Exception:
        with open(f"{NAME}.failed", "w") as report:
            traceback.print_exc(file=report)
    mark("done")
