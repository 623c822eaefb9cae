"""paging.py DIRECTORY MIB: holds memory whose pages all differ. Runs the function that the file `order` names, and then deletes that file."""
import ctypes
import mmap
import os
import sys
import threading
import time
import zlib

MIB, PAGE = 1 << 20, 4096
MADV_WIPEONFORK = 18
os.chdir(sys.argv[1])
size, noise = int(sys.argv[2]), bytearray(os.urandom(MIB))
memory, sums = None, [0] * size


def new(mib):
    return mmap.mmap(-1, mib * MIB, mmap.MAP_PRIVATE)


def piece():
    for offset in range(8):
        noise[offset::PAGE] = os.urandom(MIB // PAGE)
    return noise


def fill():
    global memory
    memory = memory or new(size)
    for index in range(size):
        memory[index * MIB : (index + 1) * MIB] = piece()
        sums[index] = zlib.crc32(noise)


def check(indices=range(size)):
    with memoryview(memory) as view:
        for index in indices:
            if zlib.crc32(view[index * MIB : (index + 1) * MIB]) != sums[index]:
                os._exit(1)


def threads():
    both = [threading.Thread(target=check, args=(range(first, size, 2),)) for first in (0, 1)]
    [thread.start() for thread in both]
    [thread.join() for thread in both]


def system_calls():
    """The kernel reads far pages, and writes others."""
    with open("copy", "w+b", buffering=0) as file, memoryview(memory) as view:
        assert file.write(view[:MIB]) == MIB and file.seek(0) == 0 and file.readinto(view[8 * MIB : 9 * MIB]) == MIB
    sums[8] = sums[0]


def reshape():
    memory.madvise(mmap.MADV_DONTNEED, 16 * MIB, MIB)
    sums[16] = zlib.crc32(bytes(MIB))
    memory.resize(4 * size * MIB)
    assert memory[-1] == 0


def fork():
    """The child needs more than the node has, too. Its flags are set when the pages are far."""
    memory.madvise(MADV_WIPEONFORK, 24 * MIB, MIB)
    if os.fork() == 0:
        sums[24] = zlib.crc32(bytes(MIB))
        check()
        os._exit(0)
    assert os.wait()[1] == 0
    assert open(f"/proc/self/task/{os.getpid()}/children").read() == ""


def small_objects():
    """The heap grows in steps, none of which is registered before it is filled."""
    objects = [(text := bytes(piece()[: 64 << 10]), zlib.crc32(text)) for _ in range(16 * size)]
    assert all(zlib.crc32(text) == wanted for text, wanted in objects)


def busy_allocator():
    """Memory is used again after MADV_FREE, while another thread keeps dropping a page."""
    scratch, done, libc = new(1), False, ctypes.CDLL(None)
    address = ctypes.byref(ctypes.c_char.from_buffer(scratch))

    def drop():
        while not done:
            libc.madvise(address, PAGE, mmap.MADV_DONTNEED)

    (thread := threading.Thread(target=drop)).start()
    for index in range(size):
        memory[index * MIB : (index + 1) * MIB] = piece()
        memory.madvise(mmap.MADV_FREE, index * MIB, MIB)
        memory[index * MIB : (index + 1) * MIB] = noise
        sums[index] = zlib.crc32(noise)
    check()
    done = True
    thread.join()


def grow_slowly():
    held = []
    for _ in range(size):
        held.append((bytes(piece()), zlib.crc32(noise)))
        time.sleep(0.03)
    assert all(zlib.crc32(text) == wanted for text, wanted in held)


def end():
    sys.exit()


while True:
    while not os.path.lexists("order"):
        time.sleep(0.02)
    globals()[os.readlink("order")]()
    os.unlink("order")
