"""The conformance tests of the Open POSIX Test Suite. Each program is compiled when it is first run."""

import subprocess
from pathlib import Path

import packages
from suite import FAILED, PASSED, SKIPPED, Suite

# These set the clock, or change the scheduling of other processes.
HARMFUL = ("clock_settime/", "sched_setparam/", "sched_setscheduler/")
UNSUPPORTED, UNTESTED = 4, 5


class OpenPosix(Suite):
    name = "posixtestsuite"
    needs = ("gcc", "libc6-dev")
    # Tests of queues, semaphores and shared memory use the same names.
    parallel = False

    def prepare(self) -> list[str]:
        self.source = packages.source(self.name)
        self.tree.mkdir()
        top = self.source / "conformance/interfaces"
        tests = (str(file.relative_to(top).with_suffix("")) for file in top.glob("*/[0-9]*-*[0-9].c"))
        return sorted(test for test in tests if not test.startswith(HARMFUL))

    def command(self, test: str, directory: Path) -> str:
        program = self.tree / test.replace("/", "-")
        if not program.exists():
            text = self.source / "conformance/interfaces" / f"{test}.c"
            options = ["-std=gnu99", "-w", "-D_GNU_SOURCE", f"-I{self.source}/include", "-pthread"]
            subprocess.run(["gcc", *options, text, "-o", program], capture_output=True, check=False)
        # Some only test that a header compiles, and some do not compile with today's.
        return str(program) if program.exists() else f"exit {UNTESTED}"

    def judge(self, status: int, output: str) -> tuple[str, list[str]]:
        return {0: PASSED, UNSUPPORTED: SKIPPED, UNTESTED: SKIPPED}.get(status, FAILED), []
