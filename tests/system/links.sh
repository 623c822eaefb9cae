# Starts a job with $2 MiB that runs the statement $3 until SIGUSR1, and then checks its memory.
large() {
    piped "$1" python3 -c "import os, signal, time, zlib
memory = os.urandom($2 << 20)
signal.signal(signal.SIGUSR1, lambda *_, sum=zlib.crc32(memory): os._exit(7 if zlib.crc32(memory) == sum else 1))
print('ready', flush=True)
while True: $3"
    await test -s "$1.out"
}
intact() { kill -USR1 "$1"; exits 7 wait "$1"; }
recorded() { mosixctl events | grep -E "$1"; }

slow() {
    { mosixctl doctor NODE2 || true; } | grep -E 'to node2 [0-9.]+ Mbit/s'
    large job 28 'time.sleep(1)'
    mosixctl migrate $! Node2
    intact $!
}

priority() {
    raised() { ps -e -L -o ni=,comm= | grep -- "^ *-15 ${1-}"; }
    large job 8 'time.sleep(1)'
    local job=$!
    mosixctl migrate $job node2 &
    await raised mosix-shim
    wait $!
    await exits 1 raised
    mosixctl migrate $job home
    await exits 1 raised
    [ "$(ps -o ni= -p $job)" -eq "$(nice)" ]
    intact $job
}

leaving() {
    large job 8 'time.sleep(1)'
    local job=$!
    mosixctl migrate $job node2 2>progress &
    await grep copying progress
    mosixctl bring
    wait $!
    await exits 1 listed node2
    intact $job
}

# Two busy processes, of which only the job may leave.
crowd() {
    piped rival perl -e '1 while 1'
    rival=$!
    large job "$1" pass
    job=$!
    mosixctl stay $rival
    mosixctl balance on
}

futile() {
    crowd 40
    moving() { mosixctl ps | grep moving; }
    await moving
    kill $rival
    # Polling would be the next rival on a busy machine.
    grep -m 1 -E 'given up|moved' <(mosixctl events --follow) | grep 'given up'
    mosixctl ps | grep -E "^ *$job .* node1 "
    intact $job
}

gain() {
    crowd 1
    await recorded 'its move has (gained|lost) .* was predicted'
    kill $rival
    intact $job
}
