"""Compares results with those at home, and counts them."""

from collections import Counter
from dataclasses import dataclass

from lab import AWAY, HOME
from runner import Result
from suite import FAILED, PASSED, SKIPPED


@dataclass(frozen=True)
class Comparison:
    """The results of one test: those at home, and one for each other mode."""

    name: str
    home: list[Result]
    modes: dict[str, Result]

    def differs(self, mode: str) -> bool:
        return not self.modes[mode].same_as(self.home[0])

    def any_differs(self) -> bool:
        return any(map(self.differs, self.modes))

    def is_flaky(self) -> bool:
        return not all(result.same_as(self.home[0]) for result in self.home)

    def remarks(self) -> list[str]:
        home = self.home[0]
        lines = []
        if self.is_flaky():
            lines.append(f"flaky at home: {self.name}: {', '.join(result.verdict for result in self.home)}")
        elif home.verdict == FAILED:
            lines.append(f"fails at home: {self.name}: {home.details[0]}")
        for mode in filter(self.differs, self.modes):
            result = self.modes[mode]
            changes = [line for line in result.details if line not in home.details] or ["results are missing"]
            lines.append(f"DIFFERS ({mode}): {self.name}: {home.verdict} at home, now {result.verdict}: {'; '.join(changes[:5])}")
        return lines


def share(flags: list[bool]) -> str:
    return f"{sum(flags)} ({100 * sum(flags) / len(flags):.0f} %)"


def summary(title: str, tests: list[Comparison]) -> str:
    verdicts = Counter(test.home[0].verdict for test in tests)
    counts = ", ".join(f"{verdicts[verdict]} {verdict}" for verdict in (PASSED, SKIPPED, FAILED))
    lines = [f"{title}: {len(tests)} tests", f"  home:  {counts}; {sum(test.is_flaky() for test in tests)} found flaky"]
    for mode in tests[0].modes:
        results = [test.modes[mode] for test in tests]
        if mode == "guest":
            places = f"{share([result.destinations == [AWAY] and not result.recalls for result in results])} stayed away"
        else:
            out, home = (share([node in result.destinations for result in results]) for node in (AWAY, HOME))
            places = f"{out} moved out while they ran, {home} also home"
        different = sum(test.differs(mode) for test in tests)
        lines.append(f"  {mode}: {len(tests) - different} same, {different} different; {places}")
    return "\n".join(lines)
