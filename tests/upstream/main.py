"""Runs the tests of coreutils, procps, GNU make, stress-ng, libuv and Open POSIX against Debian's installed programs.

Each test runs as an ordinary user in a lab, in three modes:

  home   nothing moves
  guest  a shell that was moved to another node starts the test
  moved  the test is moved out and home while it runs; a short one is repeated meanwhile, and each round is compared

A test that differs is repeated at home to show whether it is flaky; it still counts as different.
Run this as root. Exit status: 0 if no result differs, 1 if one does, 2 on errors.
"""

import argparse
import os
import signal
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from fnmatch import fnmatchcase
from pathlib import Path

import packages
from coreutils import Coreutils
from lab import Lab
from libuv import Libuv
from make import Make
from open_posix import OpenPosix
from procps import Procps
from report import Comparison, summary
from runner import Runner
from stress_ng import StressNg
from suite import Suite

SUITES: dict[str, type[Suite]] = {suite.name: suite for suite in (Coreutils, Procps, Make, StressNg, Libuv, OpenPosix)}
MODES = ["guest", "moved"]
REPETITIONS = 2


class UsageError(Exception):
    """The arguments or the user are wrong."""


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("names", nargs="*", default=list(SUITES), metavar="SUITE[/TEST]", help="such as make, stress-ng/pipe or 'coreutils/cp/*' (default: all)")
    add("--programs", type=Path, default="target/release", metavar="DIR", help="directory of MOSIX's programs (default: %(default)s)")
    add("--id", default="upstream", help="name of the lab (default: %(default)s)")
    add("-j", "--jobs", type=int, default=3, metavar="N", help="tests that run at once (default: %(default)s)")
    add("--mode", choices=MODES, help="compare only this mode with home")
    add("--reuse", action="append", choices=["home", *MODES], default=[], help="use the stored results of this mode; can be repeated")
    add("--results", type=Path, default=packages.TOOLS / "results", metavar="DIR", help="for results and logs (default: .tools/upstream/results)")
    add("--timeout", type=float, default=300, metavar="SECONDS", help="for each run of a test (default: %(default)s)")
    options = parser.parse_args()
    if options.jobs < 1 or options.timeout <= 0:
        parser.error("--jobs and --timeout must be positive")
    return options


def select(names: list[str], work: Path) -> dict[Suite, list[str]]:
    """Prepares the named suites, and returns their named tests."""
    patterns: dict[str, list[str]] = {}
    for name in names:
        package, _, pattern = name.partition("/")
        if package not in SUITES:
            raise UsageError(f"no suite is named {package}; there are {', '.join(SUITES)}")
        patterns.setdefault(package, []).append(pattern or "*")
    suites = [SUITES[package](work) for package in patterns]
    packages.install(sorted({"procps", *patterns, *(package for suite in suites for package in suite.needs)}))
    selected = {}
    for suite in suites:
        tests, wanted = suite.prepare(), set()
        for pattern in patterns[suite.name]:
            matches = {test for test in tests if fnmatchcase(test, pattern)}
            if not matches:
                raise UsageError(f"no test matches {suite.name}/{pattern}")
            wanted |= matches
        selected[suite] = sorted(wanted)
    return selected


def compare(runner: Runner, test: str, modes: list[str]) -> Comparison:
    home = runner.result(test, "home")
    comparison = Comparison(f"{runner.suite.name}/{test}", [home], {mode: runner.result(test, mode) for mode in modes})
    if comparison.any_differs():
        comparison.home.extend(runner.result(test, "home", repetition + 1) for repetition in range(REPETITIONS))
    for line in comparison.remarks():
        print(line, flush=True)
    return comparison


def compare_all(runner: Runner, tests: list[str], modes: list[str], jobs: int) -> list[Comparison]:
    pool = ThreadPoolExecutor(jobs if runner.suite.parallel else 1)
    try:
        return list(pool.map(lambda test: compare(runner, test, modes), tests))
    finally:
        # After Ctrl-C, the running tests end with the lab.
        pool.shutdown(wait=False, cancel_futures=True)


def run(options: argparse.Namespace) -> bool:
    """Returns whether a result differs."""
    lab = Lab(options.programs.absolute(), options.id)
    if os.geteuid() != 0:
        raise UsageError("a lab needs root")
    if not (lab.programs / "mosix-lab").exists():
        raise UsageError(f"{lab.programs} lacks mosix-lab; build it, or use --programs")
    started, differs = time.monotonic(), False
    os.umask(0o022)
    with tempfile.TemporaryDirectory(prefix="mosix-upstream.", dir="/srv", ignore_cleanup_errors=True) as work:
        os.chmod(work, 0o755)
        selected = select(options.names, Path(work))
        with lab.running():
            for suite, tests in selected.items():
                version = packages.field(suite.name, "Version")
                runner = Runner(lab, suite, options.results / f"{suite.name}_{version}", options.timeout, options.reuse)
                comparisons = compare_all(runner, tests, [options.mode] if options.mode else MODES, options.jobs)
                print(summary(f"{suite.name} {version}", comparisons), flush=True)
                differs |= any(comparison.any_differs() for comparison in comparisons)
    print(f"took {time.monotonic() - started:.0f} s; results and logs are in {options.results}")
    return differs


def main() -> int:
    for number in (signal.SIGHUP, signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.default_int_handler)
    try:
        return int(run(parse_options()))
    except KeyboardInterrupt:
        return 128 + signal.SIGINT
    except subprocess.CalledProcessError as error:
        print(f"{' '.join(map(str, error.cmd))} failed:\n{error.stderr}", file=sys.stderr)
    except (UsageError, OSError) as error:
        print(error, file=sys.stderr)
    return 2
