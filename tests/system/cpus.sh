# The scenarios of `cpus.rs`, in which one node lacks AVX2. `scenario.sh` has the helpers.
trap 'tail ./*.out' ERR
set -E

baseline() {
    local native='int main(void) { __asm__("vpaddd %ymm0, %ymm0, %ymm0"); }'
    gcc -o native -x c - <<<"$native"
    gcc -shared -o native.so -x c - <<<"$native"
    gcc -shared -fPIC -o asker.so -x c - <<<'int ask(void) { return __builtin_cpu_supports("avx2"); }'
    grep '1 of 2 directions.*in 2' <(mosixctl --json doctor node2)
    eval "$(mosixctl env --baseline)"
    for use in "subprocess.check_call('./native')" "ctypes.CDLL('./native.so')"; do
        guest "import ctypes; os.system('sleep 0'), os.mkdir('portable'), step('use'), $use, os.mkdir('used'), step('end')"
        creates portable
        runs_on $pid node2
        touch use
        creates used
        await runs_on $pid node1
        touch end
        wait $pid
        rm -r portable use used end
    done
    for reason in 'native.so uses avx2' 'asker.so asks the CPU'; do
        python_job "import ctypes; ctypes.CDLL('./${reason%% *}')" ''
        refused 'CPU lacks' mosixctl migrate $pid node2
        mosixctl --json explain $pid | grep "$reason"
        touch go
        wait $pid
    done
}

balanced() {
    filed plain.out perl -e '1 while 1' </dev/null
    local plain=$!
    eval "$(mosixctl env --baseline=x86-64-v2)"
    filed portable.out perl -e '1 while 1' </dev/null
    mosixctl balance on
    await runs_on $! node2
    kill $plain $!
}

started() {
    gcc -o features -x c - <<'END'
#include <sys/platform/x86.h>
#include <sys/stat.h>
#include <unistd.h>
int main(void) {
    for (mkdir("started", 0700); access("end", F_OK); usleep(10000));
    return CPU_FEATURE_ACTIVE(AVX2) || !CPU_FEATURE_ACTIVE(AVX);
}
END
    guest "subprocess.check_call('./features')"
    creates started
    move $pid home
    touch end
    wait $pid
}

# Home has AVX2 all the same, so a process that is there finds it.
hidden() {
    gcc -O -o asker asker.c
    filed guest.out setsid ./asker first hop saved back </dev/null
    pid=$!
    asks() { touch $1; await grep -q ^$1 guest.out; }
    await grep -q '^Threads:.2' /proc/$pid/status
    move $pid node2
    asks first
    move $pid node3
    asks hop
    mosixctl checkpoint $pid "$here/image"
    asks saved
    runs_on $pid node3
    move $pid home
    asks back
    wait $pid
    diff guest.out <(printf '%s\n' 'first 0' 'hop 0' 'saved 0' 'back 1')
    mosixctl restore --cut-files image
    diff guest.out <(printf '%s\n' 'first 0' 'hop 0' 'saved 1' 'back 1')
}

loaded() {
    gcc -O -o asker asker.c
    gcc -O -static -o static asker.c
    gcc -O -shared -fPIC -o asker.so asker.c
    gcc -o xsavec -x c - <<<$'#include <sys/platform/x86.h>\nint main(void) { return CPU_FEATURE_ACTIVE(XSAVEC); }'
    guest "import ctypes, hashlib
for program in './asker', './static', './xsavec': subprocess.check_call(program)
ask = ctypes.CDLL('./asker.so').has_avx2
away = ask()
os.mkdir('loaded'), step('end')
assert (away, ask()) == (0, 1)"
    creates loaded
    runs_on $pid node2
    move $pid home
    touch end
    wait $pid
}

recalled() {
    local call='int main(void) { int pid = 20; __asm__("int $0x80" : "+a"(pid)); return pid != getpid(); }'
    gcc -include unistd.h -o call -x c - <<<"$call"
    gcc -include unistd.h -shared -o call.so -x c - <<<"$call"
    gcc -o linked -x c - -x none -Wl,--no-as-needed ./call.so <<<''
    for use in "subprocess.check_call('./call')" "subprocess.check_call('./linked')" "assert ctypes.CDLL('./call.so').main() == 0" "mmap.mmap(-1, 4096, mmap.MAP_PRIVATE, 7)"; do
        guest "$use; os.mkdir('used'), step('end')" "import ctypes, mmap"
        creates used
        await runs_on $pid node1
        touch end
        wait $pid
        rm -r used end
    done
    python_job "import ctypes; ctypes.CDLL('./call.so')" ''
    refused 'CPUID instructions of .*call.so' mosixctl migrate $pid node2
    touch go
    wait $pid
}

# The code is not executable at the recall, which its second mprotect(2) causes.
protected() {
    gcc -O -shared -fPIC -o asker.so asker.c
    guest "page = ctypes.c_void_p(ctypes.cast(ask, ctypes.c_void_p).value & -4096)
away = ask()
assert [libc.mprotect(page, 4096, access) for access in (3, 5)] == [0, 0]
assert (away, ask()) == (0, 1)" "import ctypes; libc, ask = ctypes.CDLL(None), ctypes.CDLL('./asker.so').has_avx2"
    wait $pid
}

# Its filter kills it for any 32-bit call. libstdc++ asks the CPU for each source of random numbers.
filtered() {
    gcc -O -shared -fPIC -o asker.so asker.c
    guest "draw(), os.mkdir('drawn'), step('load')
assert ctypes.CDLL('./asker.so').has_avx2() == 1" "import ctypes, struct
libc, name = ctypes.CDLL(None), ctypes.create_string_buffer(b'default')
open_device = ctypes.CDLL('libstdc++.so.6')._ZNSt13random_device7_M_initERKNSt7__cxx1112basic_stringIcSt11char_traitsIcESaIcEEE
draw = lambda: open_device(ctypes.create_string_buffer(8192), struct.pack('PN16x', ctypes.addressof(name), 7))
rules = struct.pack('HBBI' * 4, 0x20, 0, 0, 4, 0x15, 1, 0, 0xc000003e, 6, 0, 0, 1 << 31, 6, 0, 0, 0x7fff0000)
assert libc.prctl(38, 1, 0, 0, 0) == libc.prctl(22, 2, struct.pack('HP', 4, ctypes.cast(rules, ctypes.c_void_p).value)) == 0"
    creates drawn
    runs_on $pid node2
    touch load
    wait $pid
}
