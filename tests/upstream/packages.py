"""Installs Debian's packages, and fetches the sources of the installed versions."""

import os
import shutil
import subprocess
import tempfile
from pathlib import Path

TOOLS = Path(__file__).resolve().parents[2] / ".tools" / "upstream"


def output_of(*command: str | Path, cwd: Path | None = None) -> str:
    """Runs a command that has to succeed."""
    environment = os.environ | {"DEBIAN_FRONTEND": "noninteractive", "LC_ALL": "C"}
    done = subprocess.run(command, cwd=cwd, env=environment, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=True)
    return done.stdout


def field(package: str, name: str) -> str:
    """A field of dpkg's database; empty if the package is unknown."""
    return subprocess.run(["dpkg-query", "-Wf", "${%s}" % name, package], capture_output=True, text=True, check=False).stdout


def install(packages: list[str]) -> None:
    """Installs those that are missing."""
    missing = [package for package in packages if field(package, "db:Status-Status") != "installed"]
    if missing:
        print("installing", *missing, flush=True)
        output_of("apt-get", "update")
        output_of("apt-get", "-o", "DPkg::Lock::Timeout=600", "install", "--yes", "--no-install-recommends", *missing)


def programs(package: str) -> list[Path]:
    """The commands that a package has installed."""
    files = map(Path, output_of("dpkg-query", "--listfiles", package).splitlines())
    return [file for file in files if file.is_absolute() and file.parent.name in ("bin", "sbin")]


def source(package: str) -> Path:
    """The source tree of an installed package, with Debian's patches applied."""
    name, version = field(package, "source:Package"), field(package, "source:Version")
    tree = TOOLS / "sources" / f"{name}-{version.rpartition(':')[2]}"
    if not tree.exists():
        print("fetching the source of", name, version, flush=True)
        install(["dpkg-dev"])
        tree.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=TOOLS) as temporary:
            state = Path(temporary)
            output_of(*private_apt(state), "source", "--download-only", "--only-source", f"{name}={version}", cwd=state)
            output_of("dpkg-source", "--extract", next(state.glob("*.dsc")), state / "tree")
            shutil.move(state / "tree", tree)
    return tree


def private_apt(state: Path) -> list[str]:
    """An apt-get that knows the source packages on the system's mirrors, and writes only below `state`."""
    if not source_lines():
        output_of("apt-get", "update")
    (state / "sources.list").write_text(source_lines())
    for directory in ("lists/partial", "cache/archives/partial"):
        (state / directory).mkdir(parents=True)
    command = [
        "apt-get",
        f"-oDir::Etc::sourcelist={state}/sources.list",
        "-oDir::Etc::sourceparts=/dev/null",
        f"-oDir::State::lists={state}/lists",
        f"-oDir::Cache={state}/cache",
        "-oAPT::Sandbox::User=root",  # The user _apt cannot write there.
    ]
    output_of(*command, "update")
    return command


def source_lines() -> str:
    """A sources.list for the system's Debian suites; empty before the first `apt-get update`."""
    line = "deb-src $(REPO_URI) $(RELEASE) main"
    lines = output_of("apt-get", "indextargets", "--format", line, "Created-By: Packages", "Origin: Debian")
    return "".join(sorted(set(lines.splitlines(keepends=True))))
