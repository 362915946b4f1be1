"""The results of one run of a gate: a file with a line of JSON for each test."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Collection
from dataclasses import asdict, dataclass
from pathlib import Path

COSTLIEST_SHOWN = 10


@dataclass(slots=True)
class Result:
    """The outcome and the cost of one test, with its fixtures."""

    stage: str
    test: str
    outcome: str = "passed"
    seconds: float = 0.0
    cpu_s: float = 0.0  # with that of the child processes that it has waited for
    skip_reason: str = ""


def append(journal: Path, result: Result) -> None:
    """Add the result in a single write, because several processes share the file."""
    with journal.open("ab", buffering=0) as file:
        file.write(json.dumps(asdict(result)).encode() + b"\n")


def read(journal: Path) -> list[Result]:
    """Return the results so far, without a line that is still being written."""
    *lines, _ = journal.read_text().split("\n")
    return [Result(**json.loads(line)) for line in lines]


def tally(results: Collection[Result]) -> str:
    outcomes = Counter(result.outcome for result in results)
    return ", ".join(f"{outcomes[name]} {name}" for name in ("passed", "failed", "skipped"))


def summary(results: Collection[Result]) -> str:
    files: Counter[str] = Counter()
    for result in results:
        files[result.test.partition("::")[0]] += result.cpu_s
    skips = Counter(result.skip_reason for result in results if result.outcome == "skipped")
    lines = [
        *(f"{cpu_s:6.1f} s of CPU: {file}" for file, cpu_s in files.most_common(COSTLIEST_SHOWN)),
        *(f"{number:6} skipped: {reason}" for reason, number in skips.most_common()),
        *(f"FAILED {result.test}" for result in results if result.outcome == "failed"),
        tally(results),
    ]
    return "\n".join(lines)
