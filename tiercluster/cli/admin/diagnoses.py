"""The lines that `tiercluster doctor` prints, about a cluster or about a local cache."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import asdict, dataclass

from tiercluster.cli.exit_codes import Code
from tiercluster.cli.rendering import print_json, print_table

OK = "ok"
WARN = "warn"
FAIL = "fail"
LEVELS = (FAIL, WARN, OK)  # in the order of the output


@dataclass(frozen=True, slots=True)
class Diagnosis:
    """The result of one check of `tiercluster doctor`.

    Attributes:
        level: OK, WARN or FAIL.
        check: What was checked, such as "quorum".
        text: What was found.
        advice: What to do; empty if the level is OK.
    """

    level: str
    check: str
    text: str
    advice: str = ""


def report(diagnoses: Iterable[Diagnosis], *, as_json: bool) -> Code:
    """Print the results of `doctor`'s checks, the worst first, and return the exit code."""
    found = sorted(diagnoses, key=lambda line: LEVELS.index(line.level))
    if as_json:
        print_json([asdict(line) for line in found])
    else:
        rows = [(line.level, line.check, line.text, line.advice) for line in found]
        print_table(("result", "check", "found", "what to do"), rows)
    return Code.FAILED if any(line.level == FAIL for line in found) else Code.DONE
