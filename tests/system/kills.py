"""A process group of a parent, a guest and its siblings. The guest prints its PID, and runs the cases that standard input names.

Real-time signals are queued, so a duplicate shows.
"""
import ctypes, os, signal, sys, threading, time

SIGNAL, REPORT = signal.SIGRTMIN, signal.SIGRTMIN + 1
os.setpgid(0, 0)
# No zombie keeps its PID.
signal.signal(signal.SIGCHLD, signal.SIG_IGN)
signal.pthread_sigmask(signal.SIG_BLOCK, [SIGNAL, REPORT])


def counter():
    """Returns a function that counts the signals at a reporting process since its last call, and the end to which that process writes."""
    reader, writer = os.pipe()

    def count(pid):
        os.kill(pid, REPORT)
        return int(os.read(reader, 100))

    return count, writer


def report_to(writer):
    os.close(0), os.close(1)
    count = 0
    while True:
        if signal.sigwaitinfo([SIGNAL, REPORT]).si_signo == SIGNAL:
            count += 1
        else:
            os.write(writer, b"%d" % count)
            count = 0


count, reports = counter()
parent = os.getpid()
sibling = os.fork() or report_to(reports)
if (sleeper := os.fork()) == 0:
    os.close(0), os.close(1), time.sleep(1000)
# Another user's process has no proxy.
if (stranger := os.fork()) == 0:
    os.setuid(1000), report_to(reports)
if os.fork():
    report_to(reports)
os.close(reports)
sent, is_over = [], threading.Event()


def send():
    while not is_over.wait(0.001):
        os.kill(stranger, SIGNAL), sent.append(1)


senders = [threading.Thread(target=send) for _ in range(2)]


def own_group():
    os.kill(0, SIGNAL)
    is_own_there = signal.sigtimedwait([SIGNAL], 0) is not None
    time.sleep(0.3)
    found = [is_own_there, signal.sigtimedwait([SIGNAL], 0), count(parent), count(sibling), count(stranger)]
    return found == [True, None, 1, 1, 1] or found


def queued():
    return ctypes.CDLL(None).sigqueue(stranger, SIGNAL, ctypes.c_void_p(7)) == 0 and count(stranger) == 1


def start_sending():
    return not any(sender.start() for sender in senders)


def each_was_sent_once():
    are_alive = all(sender.is_alive() for sender in senders)
    is_over.set(), [sender.join() for sender in senders]
    found = count(stranger)
    return are_alive and found == len(sent) > 0 or (are_alive, found, len(sent))


def pidfd():
    signal.pidfd_send_signal(os.pidfd_open(sleeper), signal.SIGKILL)
    # Its proxy comes back for as long as it lives at home.
    absent, deadline = 0, time.monotonic() + 20
    while absent < 30 and time.monotonic() < deadline:
        absent = 0 if os.path.exists(f"/proc/{sleeper}") else absent + 1
        time.sleep(0.01)
    return absent == 30


def dropped_privileges():
    os.setresuid(1000, 1000, 0)
    try:
        os.kill(stranger, 0)
        try:
            os.kill(sibling, signal.SIGKILL)
        except PermissionError:
            return True
    finally:
        os.setresuid(0, 0, 0)


def kill_own_group():
    os.kill(0, signal.SIGKILL)


print(os.getpid(), flush=True)
for line in sys.stdin:
    print(globals()[line.strip()](), flush=True)
