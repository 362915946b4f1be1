"""Does in a test's own process what `tiercluster outdated` and `tiercluster keep` do."""

from __future__ import annotations

import sys
from typing import Any

from tests.harness.process import WAIT_TIMEOUT_S
from tests.harness.projects import Project
from tiercluster import Client
from tiercluster.client.setup import hit_reporter_of, runner_of
from tiercluster.memoize.catalog import kept
from tiercluster.memoize.keeping.bases import Bases
from tiercluster.memoize.keeping.review import Report, Review, Verdict


def run(function: Any, procedure: Any) -> Any:
    return function._runner.run(procedure)  # noqa: SLF001 - as the commands do


def review_calls(calls: Any, since: str | None = None) -> Any:
    (subject,) = yield from calls.find_subjects()
    return (yield from Review(subject, Bases(since)).run())


def review(function: Any, since: str | None = None) -> Report:
    return run(function, review_calls(function._runner.calls, since))  # noqa: SLF001


def outdated(function: Any) -> list[Verdict]:
    return review(function).verdicts


def keep(*functions: Any, since: str | None = None) -> list[Verdict]:
    """Keep the changes for which `outdated` would print a command."""
    accepted = []
    for function in functions:
        for verdict in review(function, since).verdicts:
            if verdict.keepable_change:
                run(function, kept.keep(verdict.subject.catalog, verdict.keepable_change))
                accepted.append(verdict)
    return accepted


def undo(function: Any, verdict: Verdict) -> None:
    run(function, kept.undo(verdict.subject.catalog, verdict.change.id))


def end_process(cache: Client) -> None:
    """Report the hits so far, as a process does at its exit."""
    runner_of(cache)(hit_reporter_of(cache).flush(WAIT_TIMEOUT_S))


def start_process(project: Project, *files: Any, **blanks: Any) -> Any:
    """Load new code. A late report of earlier hits would make their revision seem the latest."""
    end_process(sys.modules["caches"].cache)
    return project.load(*files, **blanks)
