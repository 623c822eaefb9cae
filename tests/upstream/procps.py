"""The DejaGnu tests of procps. Each file counts as one test, and all of its results are compared."""

import re
import shutil
from pathlib import Path

import packages
from suite import FAILED, PASSED, SKIPPED, Suite, link_into

# Small programs that the tests look at, with their further source files. Most tests fail without them.
HELPERS = {"test_process": [], "test_shm": [], "test_fileutils": ["local/fileutils.c"], "test_strutils": ["local/strutils.c"]}
FEATURES = """
    _GNU_SOURCE HAVE_ERROR_H HAVE_PROGRAM_INVOCATION_NAME HAVE_PROGRAM_INVOCATION_SHORT_NAME
    HAVE_SIGINFO_T_SI_INT HAVE_STDIO_EXT_H HAVE___FPENDING
"""


class Procps(Suite):
    name = "procps"
    needs = ("dejagnu", "gcc", "libc6-dev")
    parallel = False  # The tests find their processes by name.

    def prepare(self) -> list[str]:
        source = packages.source(self.name)
        shutil.copytree(source / "testsuite", self.tree / "testsuite")
        src = self.tree / "src"
        link_into(src, packages.programs(self.name))
        ps = (src / "ps").rename(src / "pscommand")
        link_into(src / "ps", [ps])
        (src / "tests").mkdir()
        config = self.tree / "config.h"
        config.write_text("".join(f"#define {feature} 1\n" for feature in FEATURES.split()))
        for helper, files in HELPERS.items():
            options = ["-include", str(config), f"-I{self.tree}", "-Ilocal", "-o", f"{src}/tests/{helper}"]
            packages.output_of("gcc", *options, f"src/tests/{helper}.c", *files, cwd=source)
        return sorted(f"{file.parent.stem}/{file.name}" for file in self.tree.glob("testsuite/*.test/*.exp"))

    def command(self, test: str, directory: Path) -> str:
        link_into(directory, [self.tree / "src"])
        shutil.copytree(self.tree / "testsuite", directory / "testsuite")
        tool, file = test.split("/")
        return f"cd testsuite && runtest --all --tool {tool} --objdir $PWD --srcdir $PWD {file} || {{ sed 's/^/log: /' {tool}.log; false; }}"

    def judge(self, status: int, output: str) -> tuple[str, list[str]]:
        results = re.findall(r"^(?:X?PASS|X?FAIL|UNRESOLVED|UNSUPPORTED|UNTESTED): .*", output, re.MULTILINE)
        if status:
            return FAILED, results
        return PASSED if any(result.startswith("PASS") for result in results) else SKIPPED, results
