"""What the runner needs to know about a test suite."""

from abc import ABC, abstractmethod
from collections.abc import Iterable
from pathlib import Path

PASSED, SKIPPED, FAILED = "passed", "skipped", "failed"


class Suite(ABC):
    """`name` is the Debian package under test, and `tree` a directory that only home has."""

    name: str
    needs: tuple[str, ...] = ()
    parallel = True

    def __init__(self, work: Path) -> None:
        self.tree = work / self.name

    @abstractmethod
    def prepare(self) -> list[str]:
        """Fills `tree` with the files that all tests read, and returns the names of the tests."""

    @abstractmethod
    def command(self, test: str, directory: Path) -> str:
        """Fills the empty working directory of one run, and returns its shell command."""

    @abstractmethod
    def judge(self, status: int, output: str) -> tuple[str, list[str]]:
        """The verdict, and the lines of the output that have to be equal in all runs."""


def link_into(directory: Path, targets: Iterable[Path]) -> None:
    """Creates a symbolic link to each target, under its own name."""
    directory.mkdir(parents=True, exist_ok=True)
    for target in targets:
        (directory / target.name).symlink_to(target)
