"""Parallel programs whose workers are moved meanwhile: pools.py CASE START_METHOD DIRECTORY.

Each case writes the PIDs to move into `workers`, works until `stop` exists, and checks its results.
"""
import concurrent.futures
import ctypes
import itertools
import mmap
import multiprocessing
import os
import signal
import sys
import time
import zlib
from multiprocessing import shared_memory


def publish(pids):
    with open("workers.new", "w") as file:
        print(*pids, file=file)
    os.rename("workers.new", "workers")


def rounds():
    """Counts until `stop` exists, and once more."""
    for number in itertools.count():
        is_last = os.path.exists("stop")
        yield number
        if is_last:
            return


def running(context, count, target, *args):
    barrier = context.Semaphore(0)
    workers = [context.Process(target=begin, args=(barrier, target, args)) for _ in range(count)]
    for worker in workers:
        worker.start()
    for _ in workers:
        barrier.acquire()
    return workers


def started(context, count, target, *args):
    """Starts workers that the test is to move."""
    workers = running(context, count, target, *args)
    publish(worker.pid for worker in workers)
    return workers


def begin(barrier, target, args):
    barrier.release()
    target(*args)


def joined(workers):
    for worker in workers:
        worker.join()
    assert [worker.exitcode for worker in workers] == [0] * len(workers), [worker.exitcode for worker in workers]


def answer(number):
    # Every eighth result is larger than a pipe, so only the lock keeps it whole.
    return bytes([number % 256]) * (200_000 if number % 8 == 0 else 10)


def own_pid(_):
    time.sleep(0.05)
    return os.getpid()


def use_pool(run):
    pids = set()
    while len(pids) < 3:
        pids.update(run(own_pid, range(6)))
    publish(pids)
    for _ in rounds():
        assert list(run(answer, range(24))) == [answer(number) for number in range(24)]
        time.sleep(0.02)


def pool(context):
    with context.Pool(3) as workers:
        use_pool(lambda function, items: workers.map(function, items, 1))


def late(context):
    """Creates its pool after it has moved."""
    publish([os.getpid()])
    while os.path.exists("workers"):
        time.sleep(0.02)
    # A fork at home can take the PID of the next stub (docs/reference/limitations.md), and a worker without a stub cannot be moved by hand.
    start = context.Process.start
    context.Process.start = lambda process: (time.sleep(1), start(process))
    workers = context.Pool(3)
    use_pool(lambda function, items: workers.map(function, items, 1))
    workers.close()
    workers.join()


def futures(context):
    with concurrent.futures.ProcessPoolExecutor(3, context) as workers:
        use_pool(workers.map)


def count(counter, halves, totals):
    own = 0
    for _ in rounds():
        with counter.get_lock():
            counter.value += 1
            halves[own % 3] += 0.5
            # The lock orders files, too.
            with open("count", "r+") as file:
                assert int(file.read()) == counter.value - 1
                file.seek(0)
                file.write(str(counter.value))
        own += 1
    totals.put(own)


def counter(context):
    value, halves, totals = context.Value("q", 0), context.RawArray("d", 3), context.Queue()
    with open("count", "w") as file:
        file.write("0")
    workers = started(context, 3, count, value, halves, totals)
    total = sum(totals.get() for _ in workers)
    joined(workers)
    assert value.value == total == 2 * sum(halves), (value.value, total, halves[:])


def wait_for_move():
    publish([os.getpid()])
    while not os.path.exists("stop"):
        time.sleep(0.02)


class Gate:
    """Delays a new worker while it reads its arguments."""

    def __reduce__(self):
        return wait_for_move, ()


def add(_, value):
    with value.get_lock():
        value.value += 1


def early(context):
    """Its worker moves before it has mapped the value and opened the lock."""
    value = context.Value("q", 41)
    worker = context.Process(target=add, args=(Gate(), value))
    worker.start()
    joined([worker])
    assert value.value == 42, value.value


class Interrupted(Exception):
    pass


def interrupt(*_):
    raise Interrupted


def wait(never, orders, pipe):
    signal.signal(signal.SIGUSR1, interrupt)
    while orders.get():
        assert not never.acquire(False) and not never.acquire(timeout=0.02)
        # A child has the semaphore, too.
        if os.fork() == 0:
            never.release()
            os._exit(0)
        assert never.acquire() and os.wait()[1] == 0 and never.get_value() == 0
        pipe.send("posts")
        never.release()
        orders.get()
        try:
            open("waiting", "w").close()
            never.acquire()
            raise AssertionError("nobody has posted")
        except Interrupted:
            pipe.send("interrupted")


def waits(context):
    never, orders, (ours, theirs) = context.Semaphore(0), context.SimpleQueue(), context.Pipe(False)
    workers = started(context, 1, wait, never, orders, theirs)
    for _ in rounds():
        orders.put(True)
        assert ours.recv() == "posts" and never.acquire()
        orders.put(True)
        while not os.path.exists("waiting"):
            time.sleep(0.02)
        os.unlink("waiting")
        time.sleep(0.3)
        # A signal that comes just before the wait does not end it, at home either.
        while not ours.poll(0):
            os.kill(workers[0].pid, signal.SIGUSR1)
            ours.poll(5)
        assert ours.recv() == "interrupted"
    orders.put(False)
    joined(workers)


def tell(posted, taken, pipe):
    for number in rounds():
        pipe.send(number)
        posted.release()
        taken.acquire()
    pipe.send(None)
    posted.release()


def order(context):
    posted, taken, (ours, theirs) = context.Semaphore(0), context.Semaphore(0), context.Pipe(False)
    workers = started(context, 1, tell, posted, taken, theirs)
    theirs.close()
    for number in itertools.count():
        posted.acquire()
        assert ours.poll(0), "the post has overtaken the message"
        if ours.recv() is None:
            break
        taken.release()
    joined(workers)


def copy(text, how):
    while not os.path.exists("stop"):
        time.sleep(0.02)
    if how == "slice":
        assert text.raw == b"x" * 200
    elif how == "getcwd":
        assert ctypes.CDLL(None).getcwd(text, 200) and text.raw.startswith(os.getcwdb())
    else:
        reader, writer = os.pipe()
        assert (os.write(writer, text) if how == "write" else os.writev(writer, [text])) == 200
        assert os.read(reader, 200) == b"x" * 200


def bulk(context):
    texts = [context.RawArray("c", b"x" * 200) for _ in range(4)]
    workers = [context.Process(target=copy, args=(text, how)) for text, how in zip(texts, ["slice", "write", "writev", "getcwd"])]
    for worker in workers:
        worker.start()
    publish(worker.pid for worker in workers)
    joined(workers)


def read(path):
    for _ in rounds():
        with open(path, "rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as data:
            time.sleep(0.1)
            assert data[:] == bytes(range(256)) * 4096


def inputs(context):
    path = f"/dev/shm/input-{os.getpid()}"
    with open(path, "wb") as file:
        file.write(bytes(range(256)) * 4096)
    try:
        joined(started(context, 2, read, path))
    finally:
        os.unlink(path)


def fill(memory, lock):
    for _ in rounds():
        with lock:
            memory.buf[:] = bytes([(memory.buf[0] + 1) % 256]) * memory.size
        note_round()
        time.sleep(0.01)


def whole(context):
    memory, lock = shared_memory.SharedMemory(create=True, size=1 << 20), context.Lock()
    workers = running(context, 2, fill, memory, lock)
    publish([os.getpid()])
    joined(workers)
    assert memory.buf[0] == memory.buf[-1]
    memory.close()
    memory.unlink()
    assert not os.path.exists(f"/dev/shm/{memory.name}")


ARRAY_BYTES = (1 << 20) + 1000


def sum_up(memory, heap, results, index, pipe):
    for name in iter(pipe.recv, None):
        extra = shared_memory.SharedMemory(name) if name else memory
        results.buf[index] = memory.buf[-1]
        sums = [zlib.crc32(data) for data in (memory.buf, heap, extra.buf)]
        del extra
        pipe.send(sums)


def arrays(context):
    """Each round changes the inputs of its workers, and adds a new one."""
    memory, results = (shared_memory.SharedMemory(create=True, size=size) for size in (ARRAY_BYTES, 2))
    heap, pipes = context.RawArray("B", ARRAY_BYTES), [(context.Pipe(False), context.Pipe(False)) for _ in range(2)]
    workers = [running(context, 1, sum_up, memory, heap, results, index, Ends(down[0], up[1]))[0] for index, (down, up) in enumerate(pipes)]
    publish(worker.pid for worker in workers)
    for number in rounds():
        extra = shared_memory.SharedMemory(create=True, size=100_000)
        extra.buf[:] = os.urandom(extra.size)
        memory.buf[-1] = memory.buf[number * 40_000 % ARRAY_BYTES] = heap[number * 70_000 % ARRAY_BYTES] = number % 256
        for index, (down, up) in enumerate(pipes):
            # A move is refused if the worker maps an array meanwhile.
            name, third = (extra.name, extra) if os.path.exists("settled") else ("", memory)
            down[1].send(name)
            assert up[0].recv() == [zlib.crc32(data) for data in (memory.buf, heap, third.buf)]
            assert results.buf[index] == number % 256
        extra.unlink()
        note_round()
        time.sleep(0.1)
    for down, _ in pipes:
        down[1].send(None)
    joined(workers)
    memory.unlink()
    results.unlink()


class Ends:
    """Two one-way pipes."""

    def __init__(self, reader, writer):
        self.recv, self.send = reader.recv, writer.send


def note_round():
    with open("rounds", "a") as file:
        file.write(".")


def follow(words):
    while (flag := words[-1]) >= 0:
        assert words[0] >= flag, "the flag has overtaken the data"
        if words[1] != flag:
            words[1] = flag
    # Both run at home.
    ctypes.memset(words, 1, 200_000)
    assert os.write(os.memfd_create("copy"), words) == ctypes.sizeof(words)


def flags(context):
    """Synchronises only through an array."""
    words = context.RawArray("q", ARRAY_BYTES // 8)
    workers = started(context, 1, follow, words)
    for number in rounds():
        words[0] = words[-1] = number
        while words[1] != number and workers[0].is_alive():
            time.sleep(0.005)
        note_round()
    words[-1] = -1
    joined(workers)
    assert bytes(words)[:200_001] == b"\1" * 200_000 + b"\0"


if __name__ == "__main__":
    os.chdir(sys.argv[3])
    globals()[sys.argv[1]](multiprocessing.get_context(sys.argv[2]))
    print("right")
