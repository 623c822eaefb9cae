"""The tests of coreutils, in the environment that tests/local.mk gives them."""

import re
import shlex
import shutil
from pathlib import Path

import packages
from suite import FAILED, PASSED, SKIPPED, Suite, link_into

# What configure finds on Debian, as far as the tests ask.
FEATURES = "HAVE_CAP HAVE_GETMNTENT HAVE_INOTIFY HAVE_LINKAT HAVE_MNTENT_H HAVE_OPENAT HAVE_PTHREAD_T HAVE_UTIMENSAT USE_ACL USE_XATTR"

# The types of x86-64.
SIGNED = {8: "CHAR SCHAR", 16: "SHRT", 32: "INT PID_T", 64: "LONG SSIZE TIME_T OFF_T INTMAX"}
UNSIGNED = {8: "UCHAR", 32: "UINT UID_T GID_T", 64: "ULONG SIZE UINTMAX"}
FLOATS = {
    "FLT": ("1.1754944e-38", "3.4028235e+38"),
    "DBL": ("2.2250738585072014e-308", "1.7976931348623157e+308"),
    "LDBL": ("3.3621031431120935063e-4932", "1.189731495357231765e+4932"),
}


def getlimits() -> str:
    """A script in place of src/getlimits, which Debian does not ship. Tests fail without it."""
    lines = []
    for bits, names in SIGNED.items():
        end = 2 ** (bits - 1)
        lines += [f"{name}_MAX={end - 1} {name}_OFLOW={end} {name}_MIN={-end} {name}_UFLOW={-end - 1}" for name in names.split()]
    for bits, names in UNSIGNED.items():
        lines += [f"{name}_MAX={2**bits - 1} {name}_OFLOW={2**bits}" for name in names.split()]
    lines += [f"{name}_MIN={low} {name}_MAX={high}" for name, (low, high) in FLOATS.items()]
    return f"#!/bin/sh\nprintf '%s\\n' {' '.join(lines)}\n"


class Coreutils(Suite):
    name = "coreutils"
    needs = ("perl", "acl", "attr", "strace")
    environment: dict[str, str]

    def prepare(self) -> list[str]:
        source = packages.source(self.name)
        for directory in ("tests", "build-aux"):
            shutil.copytree(source / directory, self.tree / directory)
        shutil.copy(source / "init.cfg", self.tree)
        defines = "".join(f"#define {feature} 1\n" for feature in FEATURES.split())
        (self.tree / "config.h").write_text(defines + "#define LINK_FOLLOWS_SYMLINKS 0\n")

        src = self.tree / "src"
        link_into(src, (program for program in packages.programs(self.name) if not program.suffix))
        (src / "install").rename(src / "ginstall")
        version = (source / ".tarball-version").read_text().strip()
        self.environment = {
            "built_programs": " ".join(sorted(program.name for program in src.iterdir())),
            **dict.fromkeys(("srcdir", "top_srcdir"), "."),
            **dict.fromkeys(("abs_srcdir", "abs_top_srcdir", "abs_top_builddir"), str(self.tree)),
            **dict.fromkeys(("VERSION", "PACKAGE_VERSION"), version),
            **dict.fromkeys(("LOCALE_FR", "LOCALE_FR_UTF8"), "none"),
            "CONFIG_HEADER": str(self.tree / "config.h"),
            "CC": "false",  # Tests that build a helper skip.
            "AWK": "awk",
            "EGREP": "grep -E",
            "MAKE": "make",
            "PERL": "perl",
            "VERBOSE": "yes",
            "fail": "0",
            "host_os": "linux-gnu",
            "host_triplet": "x86_64-pc-linux-gnu",
        }
        shutil.copy(source / "src/dircolors.hin", src)
        (src / "getlimits").write_text(getlimits())
        (src / "getlimits").chmod(0o755)

        makefile = (source / "tests/local.mk").read_text().replace("\\\n", " ")
        lists = " ".join(re.findall(r"^all_(?:root_)?tests =(.*)", makefile, re.MULTILINE))
        return sorted(set(re.findall(r"tests/(\S+)", lists)))

    def command(self, test: str, directory: Path) -> str:
        link_into(directory, self.tree.iterdir())
        perl = f"perl -w -I./tests -MCuSkip -MCoreutils -M'CuTmpdir qw({Path(test).name})'"
        interpreter = {".sh": "sh", ".pl": perl, ".xpl": f"{perl} -T"}[Path(test).suffix]
        variables = " ".join(f"{name}={shlex.quote(value)}" for name, value in self.environment.items())
        return f"{variables} PATH={self.tree}/src:$PATH {interpreter} ./tests/{test} 9>&2"

    def judge(self, status: int, output: str) -> tuple[str, list[str]]:
        # The Perl tests name each case that fails.
        cases = re.findall(r"^\S+: (test \S+(?: failed|: \w+ mismatch))", output, re.MULTILINE)
        return {0: PASSED, 77: SKIPPED}.get(status, FAILED), cases
