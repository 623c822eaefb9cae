"""One pool of equal tasks: pool.py INTERFACE START_METHOD WORKERS TASK_SECONDS TASKS. Prints a checksum of the results."""
import concurrent.futures
import multiprocessing
import random
import sys
import time
import zlib
from multiprocessing import shared_memory

SLICES, SLICE_BYTES = 128, 256 << 10


def task(number, seconds=float(sys.argv[4])):
    end = time.process_time() + seconds
    while time.process_time() < end:
        sum(range(2000))
    return number * number % 1_000_003


def pool(context, workers, numbers):
    with context.Pool(workers) as started:
        return started.map(task, numbers, 1)


def futures(context, workers, numbers):
    with concurrent.futures.ProcessPoolExecutor(workers, context) as started:
        return list(started.map(task, numbers))


def read_slice(name, number):
    memory = shared_memory.SharedMemory(name)
    start = number % SLICES * SLICE_BYTES
    return zlib.crc32(memory.buf[start:start + SLICE_BYTES]) + task(number)


def array(context, workers, numbers):
    memory = shared_memory.SharedMemory(create=True, size=SLICES * SLICE_BYTES)
    memory.buf[:] = random.Random(1).randbytes(memory.size)
    with context.Pool(workers) as started:
        results = started.starmap(read_slice, [(memory.name, number) for number in numbers], 1)
    memory.unlink()
    return results


def work(tasks, results):
    for number in iter(tasks.get, None):
        results.put((number, task(number)))


def queue(context, workers, numbers):
    tasks, results = context.Queue(), context.Queue()
    started = [context.Process(target=work, args=(tasks, results)) for _ in range(workers)]
    for worker in started:
        worker.start()
    for number in [*numbers, *[None] * workers]:
        tasks.put(number)
    done = sorted(results.get() for _ in numbers)
    for worker in started:
        worker.join()
    return [result for _, result in done]


if __name__ == "__main__":
    run = globals()[sys.argv[1]]
    print(hash(tuple(run(multiprocessing.get_context(sys.argv[2]), int(sys.argv[3]), range(int(sys.argv[5]))))))
