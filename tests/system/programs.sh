ends() { wait $pid || { cat guest.out; false; }; }
is_home() { runs_on $pid node1 && ! mosixctl explain $pid | grep 'being moved'; }

first_socket() {
    for expected in node1 node2; do
        rm -rf done end
        guest 'import socket; socket.socket().close(); os.mkdir("done"); step("end")'
        creates done
        await runs_on $pid $expected
        exits 1 grep 'had to come home' < <(mosixctl explain $pid)
        touch end
        ends
    done
}

started_away() {
    cat >tool.c <<'END'
#include <errno.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/personality.h>
#include <sys/stat.h>
int main(int count, char **words) {
    struct stat found;
    sigset_t blocked;
    char name[32];
    sigprocmask(SIG_BLOCK, 0, &blocked);
    printf("%s %x %d %s", getenv("KEPT"), personality(-1), sigismember(&blocked, SIGTERM), fgets(name, 32, fopen("/proc/self/comm", "r")));
    for (int i = 0; i < count; i++)
        if (lstat(words[i], &found)) printf("%s: %d\n", words[i], errno);
        else printf("%s: %lx %lx\n", words[i], found.st_dev, found.st_ino);
}
END
    musl-gcc -o dynamic tool.c
    musl-gcc -static -o static tool.c
    gcc -static-pie -o pie tool.c
    echo "#!$here/dynamic option" >script && chmod 755 script
    mkdir -m 700 closed
    local all='[subprocess.check_output([f"./{name}", "/", "tool.c", "none", "closed/a", ""], env={"KEPT": "1"}) for name in ["dynamic", "static", "pie", "script"]]'
    guest "assert $all == at_home, ($all, at_home); os.mkdir('done'); step('end')" "at_home = $all"
    creates done
    runs_on $pid node2
    touch end
    ends
}

# No patch reaches the library, which is mapped only after the program has started.
clocks_in_libraries() {
    musl-gcc -shared -fPIC -o libtimed.so -x c - <<<'long clock(void); long timed(void) { return clock(); }'
    local wait='int mkdir(), access(), usleep(); void wait(void) { for (mkdir("done", 0777); access("end", 0);) usleep(10000); }'
    musl-gcc -w -o linked -x c - -L. -ltimed -Wl,-rpath,"$here" <<<"$wait int main(void) { wait(); return timed() < 0; }"
    musl-gcc -w -o loading -x c - <<<"$wait void *dlopen(); int main(void) { wait(); return !dlopen(\"./libtimed.so\", 1); }"
    for program in linked loading; do
        rm -rf done end
        guest "os.execl('$program', '$program')"
        creates done
        await runs_on $pid node1
        touch end
        ends
    done
}

# What PyTorch does, without its size. The name of the mapped file marks it as a training.
loader='
import mmap, multiprocessing, multiprocessing.reduction, os, sys, time
def step(name):
    os.mkdir(f"at-{name}")
    while not os.path.exists(name): time.sleep(0.01)
def work(queue, taken):
    for number in range(5):
        name = f"/dev/shm/torch_{os.getpid()}_{number}"
        fd = os.open(name, os.O_RDWR | os.O_CREAT)
        os.ftruncate(fd, 4096), os.unlink(name)
        mmap.mmap(fd, 4096)[0] = number
        queue.put(multiprocessing.reduction.DupFd(fd))
    taken.wait()
def begin():
    queue, taken = context.Queue(), context.Event()
    worker = context.Process(target=work, args=(queue, taken))
    worker.start()
    return queue, taken, worker, mmap.mmap(queue.get().detach(), 4096)
def finish(queue, taken, worker, first):
    assert [first[0]] + [mmap.mmap(queue.get().detach(), 4096)[0] for _ in range(4)] == list(range(5))
    taken.set(), worker.join()
if __name__ == "__main__":
    library = mmap.mmap(os.open("libtorch_python.so", os.O_RDONLY), 0, mmap.MAP_PRIVATE, mmap.PROT_READ)
    context = multiprocessing.get_context(sys.argv[1])
    for number in range(4):
        epoch = begin()
        step(str(number))
        finish(*epoch)
'

training() {
    echo library >libtorch_python.so
    echo "$loader" >train.py
    filed guest.out setsid env TMPDIR="$here" python3 train.py "$1" </dev/null
    pid=$!
    local number=0
    for node in node2 node3 home; do
        creates at-$number
        move $pid $node
        touch $number
        creates at-$((++number))
        runs_on $pid ${node/home/node1}
        [ $node != node2 ] || { await pgrep -P $pid && refused 'only as a whole\|only with' mosixctl migrate "$(pgrep -o -P $pid)" node3; }
    done
    touch 3
    ends
}
training_by_fork() { training fork; }
training_by_forkserver() { training forkserver; }

outsider() {
    echo library >libtorch_python.so
    guest '
os.mkdir("pymp-test")
listener = socket.socket(socket.AF_UNIX)
listener.bind(os.path.abspath("pymp-test/socket")), listener.listen(), os.mkdir("bound")
socket.send_fds(listener.accept()[0], [b"x"], [os.open("libtorch_python.so", os.O_RDONLY)])
step("end")' '
import mmap, socket
library = mmap.mmap(os.open("libtorch_python.so", os.O_RDONLY), 0, mmap.MAP_PRIVATE, mmap.PROT_READ)'
    creates bound
    runs_on $pid node2
    "${user[@]}" python3 -c '
import os, socket
client = socket.socket(socket.AF_UNIX)
client.connect("pymp-test/socket")
assert os.read(socket.recv_fds(client, 1, 1)[1][0], 9) == b"library\n"'
    await is_home
    touch end
    ends
}

script_loops() {
    echo 'until [ -e end ]; do seq 40000 | awk "{ print \$1 * 7919 % 10007 }" | sort -n | md5sum; done' >loop.sh
    local pids=()
    for name in one two; do
        filed $name.out setsid bash loop.sh </dev/null
        pids+=($!)
    done
    await eval "runs_on ${pids[0]} node2 || runs_on ${pids[1]} node2"
    grows one.out && grows two.out
    touch end
    for pid in "${pids[@]}"; do wait $pid; done
    [ "$(sort -u one.out two.out | wc -l)" = 1 ]
}

polled_ring() {
    gcc -o rings -x c - <<'END'
#include <linux/io_uring.h>
#include <stdio.h>
#include <sys/epoll.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>
#define WORD(offset) (*(volatile unsigned *)(queues + params.offset))
int main(void) {
    struct io_uring_params params = {.flags = IORING_SETUP_SQPOLL, .sq_thread_idle = 10}, plain = {0};
    int ring = syscall(SYS_io_uring_setup, 64, &params);
    mmap(0, 256 * 64, PROT_READ | PROT_WRITE, MAP_SHARED, syscall(SYS_io_uring_setup, 256, &plain), IORING_OFF_SQES);
    epoll_ctl(epoll_create1(0), EPOLL_CTL_ADD, ring, &(struct epoll_event){EPOLLIN});
    char *queues = mmap(0, 4096, PROT_READ | PROT_WRITE, MAP_SHARED, ring, IORING_OFF_SQ_RING);
    struct io_uring_sqe *entries = mmap(0, 4096, PROT_READ | PROT_WRITE, MAP_SHARED, ring, IORING_OFF_SQES);
    for (unsigned i = 0; i < 64; i++) WORD(sq_off.array + 4 * i) = i;
    mkdir("ready", 0755);
    while (access("go", F_OK)) usleep(10000);
    for (unsigned i = 0; i < 3; i++) {
        entries[i] = (struct io_uring_sqe){.opcode = IORING_OP_WRITE, .fd = 1, .off = -1, .addr = (long)"abc" + i, .len = 1};
        WORD(sq_off.tail) = i + 1;
        __sync_synchronize();
        if (WORD(sq_off.flags) & IORING_SQ_NEED_WAKEUP && syscall(SYS_io_uring_enter, ring, 0, 0, IORING_ENTER_SQ_WAKEUP, 0, 0)) return 1;
        while (WORD(cq_off.tail) <= i) usleep(1000);
    }
}
END
    for way in "node2 node3" "node2 home node3 home"; do
        rm -rf ready go
        filed guest.out setsid ./rings </dev/null
        pid=$!
        creates ready
        refused 'cannot be saved' mosixctl park $pid
        for node in $way; do
            move $pid $node
            exits 1 grep 'not_rebuilt": "' <(grep -v max_freeze_ms "$here.said")
        done
        touch go
        ends
        [ "$(cat guest.out)" = abc ]
    done
}
