"""The tests of GNU make. Each script counts as one test."""

import re
import shutil
from pathlib import Path

import packages
from suite import FAILED, PASSED, SKIPPED, Suite, link_into


class Make(Suite):
    name = "make"
    needs = ("perl", "gcc", "libc6-dev")

    def prepare(self) -> list[str]:
        source = packages.source(self.name)
        shutil.copytree(source / "tests", self.tree / "tests")
        (self.tree / "src").mkdir()
        shutil.copy(source / "src/gnumake.h", self.tree / "src")
        (self.tree / "tests/config-flags.pm").write_text("%CONFIG_FLAGS = (AR => 'ar', CC => 'gcc', USE_SYSTEM_GLOB => 'yes');\n")
        scripts = self.tree / "tests/scripts"
        return sorted(str(script.relative_to(scripts)) for script in scripts.glob("*/[!.]*"))

    def command(self, test: str, directory: Path) -> str:
        link_into(directory, [self.tree / "src"])
        link_into(directory / "tests", (self.tree / "tests").iterdir())
        # With a higher limit of open files, misc/fopen-fail overflows the stack of make.
        return f"ulimit -Sn 1024; cd tests && perl -I. run_make_tests.pl -make /usr/bin/make {test} || {{ cat work/*/*.diff*; false; }}"

    def judge(self, status: int, output: str) -> tuple[str, list[str]]:
        counts = [" ".join(line.split()) for line in re.findall(r"(?:ok|FAILED) +\(.*\)$|N/A$", output, re.MULTILINE)]
        if status or not counts:
            return FAILED, counts
        return SKIPPED if counts == ["N/A"] else PASSED, counts
