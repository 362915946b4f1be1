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
    results = sorted(diagnoses, key=lambda result: LEVELS.index(result.level))
    if as_json:
        print_json([asdict(result) for result in results])
    else:
        rows = [(result.level, result.check, result.text, result.advice) for result in results]
        print_table(("result", "check", "found", "what to do"), rows)

    has_failure = any(result.level == FAIL for result in results)
    return Code.FAILED if has_failure else Code.DONE
