"""Runs one test in one mode, and stores its result and output."""

import json
import os
import subprocess
import tempfile
import time
from dataclasses import asdict, dataclass, field
from pathlib import Path
from subprocess import PIPE, STDOUT

from lab import AWAY, HOME, USER, Lab
from suite import FAILED, Suite

ENVIRONMENT = ("PATH=/usr/bin:/bin:/usr/sbin:/sbin", "LC_ALL=C", "SHELL=/bin/sh", "TERM=dumb", "TMPDIR=/tmp")

# The shell prints its PID, and waits for a line. Most tests are shorter than a move, so it repeats the test while the
# file `repeat` exists. It starts no other program, so that a move hits the test.
SCRIPT = """
echo $$; exec >../shell 2>&1; read go || exit; exec </dev/null
round=0
while :; do
    ({command}) >../output.$round 2>&1
    echo $? >>../statuses
    [ -e ../repeat ] || exit 0
    round=$((round + 1))
done
"""

# The pause grows after each attempt to move, so that a long test does not spend its time frozen.
FIRST_PAUSE_S, PAUSE_GROWTH = 0.1, 3
# After so many refusals, the test is not repeated any more.
MAX_REFUSALS = 3


@dataclass
class Result:
    verdict: str = FAILED
    details: list[str] = field(default_factory=list)
    seconds: float = 0
    destinations: list[str] = field(default_factory=list)
    recalls: list[str] = field(default_factory=list)
    refusals: list[str] = field(default_factory=list)

    def same_as(self, other: "Result") -> bool:
        return (self.verdict, self.details) == (other.verdict, other.details)


def has_exited(process: subprocess.Popen[bytes], within_s: float) -> bool:
    try:
        process.wait(max(within_s, 0))
    except subprocess.TimeoutExpired:
        return False
    return True


@dataclass(frozen=True)
class Runner:
    lab: Lab
    suite: Suite
    store: Path
    timeout_s: float
    reuse: list[str]

    def result(self, test: str, mode: str, repetition: int = 0) -> Result:
        """The stored result if it may be reused, else a new one."""
        stored = self.store / test / f"{mode}{repetition or ''}.json"
        if mode in self.reuse and stored.exists():
            return Result(**json.loads(stored.read_text()))
        stored.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=self.suite.tree.parent, ignore_cleanup_errors=True) as temporary:
            result = self.run(test, mode, Path(temporary))
            outputs = [*sorted(Path(temporary).glob("output.*")), Path(temporary, "shell")]
            stored.with_suffix(".log").write_bytes(b"".join(f"==> {file.name} <==\n".encode() + file.read_bytes() for file in outputs))
        stored.write_text(json.dumps(asdict(result), indent=1))
        return result

    def run(self, test: str, mode: str, top: Path) -> Result:
        directory = top / "run"
        directory.mkdir()
        script = SCRIPT.format(command=self.suite.command(test, directory))
        (top / "shell").touch()
        os.chown(top / "shell", USER, USER)
        if mode == "moved":
            (top / "repeat").touch()
        for path, _, _ in os.walk(top):
            os.chown(path, USER, USER)
        command = self.lab.as_user("env", "-i", f"--chdir={directory}", f"HOME={top}", *ENVIRONMENT, "sh", "-c", script)

        result, created = Result(), time.time()
        # In a new session, the test is not hit by Ctrl-C, which would be stored as its failure.
        shell = subprocess.Popen(command, bufsize=0, stdin=PIPE, stdout=PIPE, stderr=STDOUT, start_new_session=True)
        assert shell.stdin and shell.stdout
        with shell.stdin, shell.stdout:
            line = shell.stdout.readline().decode(errors="replace").strip()
            if not line.isdigit():
                raise OSError(f"cannot start {test}: {line}")
            pid = int(line)
            if mode == "guest" and (refusal := self.lab.migrate(pid, AWAY)) is not None:
                self.lab.events(pid, created)  # Raises an error if the lab has gone.
                return Result(details=[f"the shell did not move: {refusal}"])
            shell.stdin.write(b"\n")

        started = time.monotonic()
        deadline = started + self.timeout_s
        if mode == "moved":
            result.refusals = self.keep_moving(shell, pid, top / "repeat", deadline)
        if not has_exited(shell, deadline - time.monotonic()):
            result.details = ["timed out"]
        elif shell.returncode:
            result.details = [f"the shell ended with status {shell.returncode}"]
        else:
            result.verdict, result.details = self.judge(top)
        result.seconds = round(time.monotonic() - started, 2)

        # This raises an error if the lab has gone, so that no such result is stored.
        events = self.lab.events(pid, created)
        result.destinations = [event["to"] for event in events if event["event"] == "moved"]
        result.recalls = [event["text"] for event in events if event.get("rule") == "recall"]
        if result.verdict == FAILED:
            self.lab.kill_session(pid)
        return result

    def judge(self, top: Path) -> tuple[str, list[str]]:
        """The verdict and details that all rounds have in common."""
        rounds = []
        for number, status in enumerate((top / "statuses").read_text().split()):
            verdict, details = self.suite.judge(int(status), (top / f"output.{number}").read_text(errors="replace"))
            rounds.append((verdict, [f"exit status {status}", *details]))
        for number, other in enumerate(rounds):
            if other != rounds[0]:
                return FAILED, [f"rounds 0 and {number} differ", *rounds[0][1], *other[1]]
        return rounds[0]

    def keep_moving(self, shell: subprocess.Popen[bytes], pid: int, repeat: Path, deadline: float) -> list[str]:
        """Moves the test out and home until it ends, and returns the refusals."""
        refusals = []
        node, pause_s = AWAY, FIRST_PAUSE_S
        while True:
            refusal = self.lab.migrate(pid, node)
            if refusal is None or "is at home" in refusal:  # A recall can come first.
                if node == HOME:
                    repeat.unlink(missing_ok=True)
                node = HOME if node == AWAY else AWAY
            else:
                refusals.append(refusal)
                if len(refusals) >= MAX_REFUSALS:
                    repeat.unlink(missing_ok=True)
            if time.monotonic() + pause_s > deadline or has_exited(shell, pause_s):
                return refusals
            pause_s *= PAUSE_GROWTH
