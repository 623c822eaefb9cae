"""A lab of two nodes, each with its own /srv, /tmp, /var/tmp, /home, /opt and /dev/shm."""

import json
import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from packages import output_of

HOME, AWAY = "node1", "node2"
USER = 1000
MOVE_TIMEOUT_S = 150


@dataclass(frozen=True)
class Lab:
    """All PIDs are those of the home node."""

    programs: Path
    id: str

    def command(self, *arguments: str) -> list[str]:
        return [str(self.programs / "mosix-lab"), "--id", self.id, *arguments]

    def mosixctl(self, *arguments: str, node: str = HOME) -> list[str]:
        return self.command("exec", node, str(self.programs / "mosixctl"), *arguments)

    def as_user(self, *arguments: str) -> list[str]:
        """A command that runs at home, as an ordinary user and in a new session."""
        return self.command("exec", HOME, "setpriv", f"--reuid={USER}", f"--regid={USER}", "--clear-groups", "setsid", "--wait", *arguments)

    @contextmanager
    def running(self) -> Iterator[None]:
        """Brings the lab up and down. Balancing is off, so that tests run where they are put."""
        os.environ.pop("MOSIX_LAB_SHARED", None)
        try:
            output_of(self.programs / "pvm-bench", "up", "--id", self.id, "--nodes", "2")
            output_of(*self.command("quota", "off"))
            for node in (HOME, AWAY):
                output_of(*self.mosixctl("balance", "off", node=node))
            yield
        finally:
            # The new session keeps a second Ctrl-C away.
            subprocess.run(self.command("down"), stdout=subprocess.DEVNULL, start_new_session=True, check=False)

    def migrate(self, pid: int, node: str) -> str | None:
        """Moves a process with its descendants, or returns why it did not move."""
        command = self.mosixctl("migrate", str(pid), node)
        try:
            done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=MOVE_TIMEOUT_S, check=False)
        except subprocess.TimeoutExpired:
            return f"no answer within {MOVE_TIMEOUT_S} s"
        return " ".join(done.stderr.split()) if done.returncode else None

    def events(self, pid: int, since: float) -> list[dict[str, Any]]:
        """Home's events about a process. Earlier ones can be about another process with that PID."""
        events = json.loads(output_of(*self.mosixctl("--json", "events", "--pid", str(pid), "--lines", "1000")))
        return [event for event in events if event["time_ms"] >= since * 1000]

    def kill_session(self, leader: int) -> None:
        command = self.as_user("pkill", "-KILL", "--session", str(leader))
        subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, check=False)
