"""Types into a moved shell, before and while a large process follows it. Arguments: mosixctl, MiB."""
import os, pty, select, subprocess, sys, time

mosixctl, mib = sys.argv[1:]
os.chdir("/")
HOG = f"import os, time; memory = os.urandom(1 << 20) * {mib}; print(flush=True); time.sleep(86400)"


def migrate(pid):
    return subprocess.Popen([mosixctl, "--json", "migrate", str(pid), "node2"], stdout=subprocess.DEVNULL)


def echo_ms(key):
    while select.select([terminal], [], [], 0.02)[0]:
        os.read(terminal, 4096)
    began = time.monotonic()
    os.write(terminal, key)
    os.read(terminal, 4096)
    return (time.monotonic() - began) * 1000


def report(name, is_over):
    times = []
    while not times or not is_over(times):
        times += [echo_ms(b"x"), echo_ms(b"\x7f")]
    times.sort()
    median, p99 = (times[len(times) * part // 100] for part in (50, 99))
    print(f"{name}: {len(times)} keys, median {median:.1f} ms, 99 % {p99:.1f} ms, worst {times[-1]:.1f} ms")


shell, terminal = pty.fork()
if shell == 0:
    os.execvp("bash", ["bash", "--norc"])
os.read(terminal, 4096)
hog = subprocess.Popen([sys.executable, "-c", HOG], stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
try:
    hog.stdout.readline()
    if migrate(shell).wait():
        sys.exit("the shell did not move")
    report("idle link", lambda times: len(times) >= 100)
    began, move = time.monotonic(), migrate(hog.pid)
    report("during the copy", lambda _: move.poll() is not None)
    print(f"{mib} MiB moved in {time.monotonic() - began:.1f} s")
    sys.exit(move.returncode)
finally:
    hog.kill()
