"""The tests of libuv, linked with Debian's library."""

import re
import shutil
from fnmatch import fnmatchcase
from pathlib import Path

import packages
from suite import FAILED, PASSED, SKIPPED, Suite

# These ask a name server, or use other addresses than those of loopback.
FOREIGN = """
    *getaddrinfo* *getnameinfo* threadpool_multiple_event_loops *multicast* tcp_connect_timeout tcp_close_while_connecting
    udp_connect udp_connect6 udp_send_hang_loop
""".split()
HELPERS = ("blackhole-server.c", "echo-server.c", "run-tests.c", "runner.c", "runner-unix.c")
SKIP_STATUS = 7


class Libuv(Suite):
    name = "libuv1"
    needs = ("gcc", "libc6-dev", "libuv1-dev")
    # Tests use the same ports and paths.
    parallel = False

    def prepare(self) -> list[str]:
        source = packages.source(self.name)
        shutil.copytree(source / "test/fixtures", self.tree / "fixtures")
        files = [*sorted((source / "test").glob("test-*.c")), *(source / "test" / helper for helper in HELPERS)]
        packages.output_of("gcc", "-w", "-D_GNU_SOURCE", f"-I{source}/src", *files, "-o", self.tree / "uv_run_tests", "-luv", "-pthread")
        listed = packages.output_of("env", "UV_RUN_AS_ROOT=1", self.tree / "uv_run_tests", "--list")
        tests = [line.split()[0] for line in listed.splitlines()]
        return [test for test in tests if not any(fnmatchcase(test, pattern) for pattern in FOREIGN)]

    def command(self, test: str, directory: Path) -> str:
        shutil.copytree(self.tree / "fixtures", directory / "test/fixtures")
        return f"{self.tree}/uv_run_tests {test}"

    def judge(self, status: int, output: str) -> tuple[str, list[str]]:
        return {0: PASSED, SKIP_STATUS: SKIPPED}.get(status, FAILED), re.findall(r"^Assertion failed in (\S+ on line \d+)", output, re.MULTILINE)
