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
